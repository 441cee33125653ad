id=$(cat /root/sandbox)
if [ "$(cat /root/isolation)" = gvisor ]; then
  until_prints 400 1 run "$id" "pgrep -cfx 'sleep 8888'"
  note "its processes continue"
else
  until_prints 200 stopped field "$id" .state
  field "$id" .errorReason | grep -q 'restarted' || fail "the reason is: $(field "$id" .errorReason)"
  note "the sandbox was stopped by the reboot"
  ask -X POST "$api/api/sandbox/$id/start" >/dev/null
fi
until_prints 120 kept run "$id" 'cat /home/daytona/note'
note "started again with its files"
