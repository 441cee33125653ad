# Stopping the sandboxes' unit ends them all, and the services stop at once.
began=$(date +%s)
systemctl stop atoll-node atoll-runner atoll-sandboxes
took=$(($(date +%s) - began))
[ "$took" -lt 60 ] || fail "stopping took $took s"
[ -z "$(pgrep atoll-daemon)" ] || fail "a sandbox still runs"
note "stopped in $took s"
