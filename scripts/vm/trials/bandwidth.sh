# The node has priority under systemd, and sandboxes stay within the operator's disk and network limits.
# shellcheck shell=bash disable=SC2154
for unit in node runner; do
  [ "$(cat "/sys/fs/cgroup/system.slice/atoll-$unit.service/cpu.weight")" = 400 ] || fail "atoll-$unit has the default weight"
done
node=$(systemctl show --property=MainPID --value atoll-node)
# priority NAME: the nice value and I/O class of the node's first thread whose name starts with NAME.
priority() {
  local thread
  thread=$(grep -l "^$1" /proc/"$node"/task/*/comm | head -1 | cut -d/ -f5)
  echo "$(sed 's/.*) //' "/proc/$node/task/$thread/stat" | cut -d' ' -f17) $(ionice -p "$thread" | cut -d: -f1)"
}
[ "$(priority mesh)" = '-5 realtime' ] || fail "Raft has the priority $(priority mesh)"
[[ $(priority tokio) = '0 '[nb]* ]] || fail "the main runtime has the priority $(priority tokio)"
note "the node has priority"

# The restart would interrupt the unpacking of the default snapshot, which takes minutes under emulation.
id=$(create)
ask -X DELETE "$api/api/sandbox/$id" >/dev/null
cp /etc/atoll/node.toml /root/node.toml
sed -i 's/^\[runtime\]$/&\ndisk_mib_per_s = 1\nnetwork_mbit_per_s = 8/' /etc/atoll/node.toml
systemctl restart atoll-runner
# The node refuses the volume until it has reconnected to the runner.
until_prints 120 200 ask -o /root/volume.json -w '%{http_code}' "$api/api/volumes" -d '{"name": "limited"}'
volume=$(jq -r .id /root/volume.json)
until_prints 120 ready eval "ask $api/api/volumes/$volume | jq -r .state"
# A checkpoint would lift the limit while it freezes the sandbox.
id=$(create "{\"labels\": {\"atoll/checkpoint-interval\": \"0\"}, \"volumes\": [{\"volumeId\": \"$volume\", \"mountPath\": \"/volume\"}]}")

# takes_long COMMAND: the command transfers 12 MB, which must take at least 10 seconds.
takes_long() {
  local got
  got=$(run "$id" "start=\$(date +%s); $1 && echo \$((\$(date +%s) - start))")
  [[ $got =~ ^[0-9]+$ && $got -ge 10 ]] || fail "$1 printed: $got; expected at least 10 (seconds)"
  note "$got s: $1"
}
write='dd if=/dev/zero bs=1M count=12 status=none'
takes_long "$write of=file conv=fsync"
takes_long "$write of=/volume/file oflag=direct"
takes_long 'dd if=file of=/dev/null bs=1M iflag=direct status=none'

# The network of a link is the only one in which a sandbox can reach a server of this trial.
server=$(create "{\"linkedSandbox\": \"$id\", \"autoDeleteInterval\": 0}")
run "$server" 'head -c 12000000 /dev/zero >/dev/shm/file; setsid python3 -m http.server -d /dev/shm 8000 >/dev/null 2>&1 &'
until_prints 120 200 run "$id" "curl -s -o /dev/null -w '%{http_code}' http://$server:8000/"
takes_long "curl -sSf -o /dev/null http://$server:8000/file"

# At the limit, this write would keep the sandbox from freezing for more than a minute.
run "$id" 'setsid dd if=/dev/zero of=large bs=80M count=1 oflag=direct >/dev/null 2>&1 &'
until_prints 60 writing run "$id" "grep -q '^State:.D' /proc/\$(pgrep -x dd)/status && echo writing"
ask -X POST "$api/api/sandbox/$id/pause" >/dev/null
until_prints 45 paused field "$id" .state
ask -X POST "$api/api/sandbox/$id/start" >/dev/null
until_prints 60 up run "$id" 'echo up'
takes_long "$write of=file oflag=direct"
note "a throttled sandbox pauses, and is limited again afterwards"

for sandbox in "$server" "$id"; do ask -X DELETE "$api/api/sandbox/$sandbox" >/dev/null; done
until_prints 120 200 ask -X DELETE -o /dev/null -w '%{http_code}' "$api/api/volumes/$volume"
cp /root/node.toml /etc/atoll/node.toml
systemctl restart atoll-runner
