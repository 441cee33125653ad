#!/usr/bin/env bash
# Stands in for systemctl on a test machine, and runs each unit's ExecStart. The vm suite uses real systemd.
set -euo pipefail

start() {
  local file=/etc/systemd/system/$1.service command
  read -ra command < <(sed -n 's/ --cgroup-parent .*//; s,^ExecStart=/usr/local/bin/,,p' "$file")
  exec 9>"/run/$1.lock"
  flock --nonblock 9 || return 0
  # Only this wrapper holds the lock, which it releases when the service exits.
  (
    env -i PATH="$PATH" "${command[@]}" 9>&- &
    echo $! >"/run/$1.pid"
    wait
  ) </dev/null >>/var/lib/journal 2>&1 &
}

stop() {
  flock --nonblock "/run/$1.lock" true || kill "$(cat "/run/$1.pid")"
  flock "/run/$1.lock" true
}

for unit in atoll-node atoll-runner; do
  [[ " $* " = *" $unit "* ]] || continue
  case $1 in
    cat) cat "/etc/systemd/system/$unit.service" ;;
    is-active) if flock --nonblock "/run/$unit.lock" true; then echo inactive; else echo active; fi ;;
    enable) touch "/run/enabled/$unit"; start $unit ;;
    disable) rm -f "/run/enabled/$unit"; stop $unit ;;
    start) start $unit ;;
    stop) stop $unit ;;
    *) echo "unsupported: systemctl $*" >&2; exit 1 ;;
  esac
done
