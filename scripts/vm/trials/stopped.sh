# Stopped sandboxes hold no mounts or loop devices, and slow a create under systemd by at most 10 %.
# shellcheck shell=bash disable=SC2154
count=${ATOLL_VM_STOPPED:-2000}
held() { cat /proc/1/mountinfo /sys/block/loop*/loop/backing_file | grep -c '/sandboxes/'; }
# Prints the median time of 21 creates, in seconds.
create_time() {
  for _ in {1..21}; do
    ask --fail -o /root/created -w '%{time_total}\n' "$api/api/sandbox" -d '{}'
    ask --fail -X DELETE "$api/api/sandbox/$(jq -r .id /root/created)" >/dev/null
    sleep 2
  done | sort -n | jq -se 'select(length == 21)[10]'
}

printf '\n[capacity]\ndisk_gib = 100000\n' >>/etc/atoll/node.toml
systemctl restart atoll-node
until_prints 120 200 curl -s -o /dev/null -w '%{http_code}' "$api/api/health/ready"
first=$(create)
run "$first" 'echo kept >file'
# The new mount namespace of the service gets a copy of this sandbox's mount.
systemctl restart atoll-node
until_prints 120 kept run "$first" 'cat file'
for id in $(ask "$api/api/sandbox" | jq -r '.items[].id'); do ask --fail -X POST "$api/api/sandbox/$id/stop" >/dev/null; done
before=$(create_time)

for _ in $(seq 2 "$count"); do ask --fail -X POST "$api/api/sandbox/$(create)/stop" >/dev/null; done
until_prints 600 0 held
after=$(create_time)
note "a create takes $before s at first, and $after s beside $count stopped sandboxes"
jq -ne "$after <= $before * 1.1" >/dev/null || fail "creates are more than 10 % slower"

ask --fail -X POST "$api/api/sandbox/$first/start" >/dev/null
until_prints 120 kept run "$first" 'cat file'
