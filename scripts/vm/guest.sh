# What every trial in the guest begins with. Sent before it by scripts/vm/test.sh.
# shellcheck shell=bash
set -eu
# The kernel patches its scheduler when the first CPU quota comes and when the last one goes, and the emulator's other processor may
# then run into the half-made change (an int3 in pick_task_fair). So one quota is always there.
systemctl set-property --runtime user.slice CPUQuota=10000%
mkdir -p /var/cache/atoll && ln -sfn /srv/atoll/base /var/cache/atoll/base
api=http://127.0.0.1:9100 key_file=/root/key
note() { echo "   [$(cut -d. -f1 /proc/uptime) s up] $*"; }
# Ends a trial that cannot run on this machine. scripts/vm/test.sh counts exit code 77 as skipped.
skip() { echo "SKIPPED: $*"; exit 77; }
fail() {
  echo "FAILED: $*"
  systemctl status --no-pager --lines=0 atoll-sandboxes atoll-runner atoll-node || true
  journalctl --no-pager --lines=60 -u 'atoll-*' || true
  exit 1
}
ask() { curl -sS -m 90 -H "Authorization: Bearer $(cat "$key_file")" -H 'Content-Type: application/json' "$@"; }
# run SANDBOX COMMAND: what it prints, or the message of the refusal.
run() { ask "$api/toolbox/$1/process/execute" -d "$(jq -n --arg command "$2" '{$command}')" | jq -r '.result // .message' | sed '$ { /^$/d }'; }
field() { ask "$api/api/sandbox/$1" | jq -r "$2"; }
on_gvisor() { [ "$(field "$1" .isolation)" = gvisor ]; }
# until SECONDS EXPECTED COMMAND…: runs it until it prints that.
until_prints() {
  local deadline=$(($(date +%s) + $1)) expected=$2 got
  shift 2
  while got=$("$@" 2>&1 || true); [ "$got" != "$expected" ]; do
    [ "$(date +%s)" -lt "$deadline" ] || fail "$* printed: $got; expected: $expected"
    sleep 1
  done
}
create() {
  local id
  id=$(ask "$api/api/sandbox" -d "${1:-{\}}" | jq -r '.id // .message')
  until_prints 600 up run "$id" 'echo up' >&2
  echo "$id"
}
# The sandbox that the trials share. The first that needs it makes it.
shared_sandbox() {
  [ -s /root/sandbox ] || create >/root/sandbox
  cat /root/sandbox
}
# Creates the network namespace `outside`, with a web server at 203.0.113.2. Its route makes the link an uplink.
start_outside() {
  ip netns add outside
  trap 'ip netns pids outside | xargs -r kill; ip link delete uplink0; ip netns delete outside' EXIT
  ip link add uplink0 type veth peer name eth0 netns outside
  ip address add 203.0.113.1/24 dev uplink0 && ip link set uplink0 up
  ip -n outside address add 203.0.113.2/24 dev eth0 && ip -n outside link set eth0 up && ip -n outside link set lo up
  ip route add 198.51.100.0/24 via 203.0.113.2
  ip netns exec outside python3 -m http.server 80 --directory /etc/atoll >/dev/null 2>&1 &
}
# install_from FOLDER: docs/get-started/install.md, with what is built already.
install_from() {
  cd "$1"
  install target/release/atoll /usr/local/bin/
  install -m 644 deploy/systemd/*.service /etc/systemd/system/
  install -D -m 644 deploy/systemd/atoll.sysusers.conf /etc/sysusers.d/atoll.conf && systemd-sysusers
  install -m 644 deploy/systemd/atoll.tmpfiles.conf /etc/tmpfiles.d/atoll.conf && systemd-tmpfiles --create
  install -m 644 deploy/systemd/node.toml /etc/atoll/node.toml
  atoll cluster init --enable --isolation shared-kernel --region eu >/root/key || fail "cluster init --enable"
  note "installed"
}
