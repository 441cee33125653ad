id=$(cat /root/sandbox)
if [ "$(cat /root/isolation)" = gvisor ]; then
  until_prints 400 1 run "$id" "pgrep -cfx 'sleep 8888'"
  note "its processes continue"
else
  until_prints 200 node_restarted field "$id" .lastTermination.reason
fi
until_prints 120 kept run "$id" 'cat /home/daytona/note'
note "started again with its files"
