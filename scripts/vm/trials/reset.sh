# A reset erases a node with a running sandbox, and the machine can then create a new cluster.
# shellcheck shell=bash
create >/dev/null
atoll node reset --yes || fail "node reset"
[ "$(systemctl is-enabled atoll-runner atoll-node | sort -u)" = disabled ] || fail "the services are still enabled"
[ -z "$(pgrep atoll-daemon)" ] || fail "a sandbox still runs"
rm -f /root/sandbox
atoll cluster init --enable --isolation shared-kernel >/root/key || fail "cluster init --enable after a reset"
create >/dev/null
note "reset and initialized again"
