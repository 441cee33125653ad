#!/usr/bin/env bash
# Creates the machines' network and runs a command. This is PID 1 of the namespaces that run.sh creates.
set -euo pipefail
[ $$ = 1 ] || { echo "use run.sh" >&2 && exit 2; }
ip link set lo up
ip link add lan address 02:00:00:00:00:01 type bridge
ip address add 192.0.2.254/24 dev lan
ip link set lan up
# CoreDNS listens there.
echo "nameserver 192.0.2.254" >"$ATOLL_KUBERNETES_WORK/resolv.conf"
mount --bind "$ATOLL_KUBERNETES_WORK/resolv.conf" /etc/resolv.conf
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
# This shell stays PID 1, to reap orphaned processes.
"$@" &
wait $!
