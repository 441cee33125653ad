#!/bin/bash
# Runs a node in a container, which ends when one of its two processes does. Makes the node at the first start.
#
#   ATOLL_NAME, ATOLL_REGION    the node's; default: the host's name, and "local"
#   ATOLL_HOST                  name, IPv4 or IPv6 address at which clients and other nodes reach it; default: localhost
#   ATOLL_PREVIEW_DOMAIN        default: the cluster's, or preview.localhost
#   ATOLL_SETTINGS              more of the configuration's first lines, such as trusted_proxies = ["10.0.0.0/8"]
#   ATOLL_DENIED_NETWORKS       runtime.denied_networks, separated by commas; an empty value denies none
#   ATOLL_ALLOWED_NETWORKS      runtime.allowed_networks, separated by commas
#   ATOLL_BASE_PORT             the first of its four ports; default: 9100
#   ATOLL_PEER                  host:port (UDP) of a node whose cluster it joins; without it, it founds one
#   ATOLL_FOUNDER               the name of the node that founds a cluster all the same
#   ATOLL_AGENT                 if set, the Helm chart's agent decides whether the node creates a cluster or joins one
#   ATOLL_JOIN_TOKEN            or the file /run/secrets/atoll/token, which may come later
#   ATOLL_LISTEN_HTTP           127.0.0.1:PORT makes other machines use HTTPS; default: all interfaces
set -euo pipefail

if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
  # A privileged pod shares the host's cgroup namespace. In its own namespace, the runner can enable controllers in the
  # container's cgroup, and sandboxes count towards the pod's limits.
  if ! grep -qx '0::/' /proc/self/cgroup; then
    exec unshare --cgroup --mount --propagation slave \
      sh -c 'umount --lazy /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec "$0"' "$0"
  fi
  # The kubelet enables group OOM kills, with which one sandbox's OOM kill would terminate the whole node.
  [ ! -e /sys/fs/cgroup/memory.oom.group ] || echo 0 >/sys/fs/cgroup/memory.oom.group ||
    echo "warning: an OOM kill in one sandbox may terminate the whole container" >&2
fi

# The runner loads the sandboxes' AppArmor profile through securityfs, which container engines do not mount.
if grep -qsx Y /sys/module/apparmor/parameters/enabled && [ ! -d /sys/kernel/security/apparmor ]; then
  mount -t securityfs securityfs /sys/kernel/security ||
    echo "warning: the host's AppArmor profiles may apply inside sandboxes" >&2
fi

name=${ATOLL_NAME:-$(hostname)} region=${ATOLL_REGION:-local} host=${ATOLL_HOST:-localhost}
port=${ATOLL_BASE_PORT:-9100}
config=/etc/atoll/node.toml
first_key=/var/lib/atoll.runner/first-key
identity=/var/lib/atoll/identity/node.pem
instruction=/run/atoll-agent/instruction
token_file=/run/secrets/atoll/token

any=0.0.0.0
case $host in
  *:*) any='[::]' host="[${host//[][]/}]" ;;
esac

listen_http=${ATOLL_LISTEN_HTTP:-$any:$port}
https_url=https://$host:$((port + 1))
case $listen_http in
  127.* | '[::1]:'*) client_url=$https_url ;;
  *) client_url=http://$host:${listen_http##*:} ;;
esac
echo "The API is at $https_url/api, and its CA certificate is in /var/lib/atoll/ca.pem"
if [ "$host" != localhost ] && [ "$client_url" != "$https_url" ]; then
  echo "warning: $listen_http serves unencrypted HTTP; to require HTTPS, set ATOLL_LISTEN_HTTP=127.0.0.1:$port (Helm: httpsOnly=true)" >&2
fi

cat >$config <<EOF
name = "$name"
region = "$region"
data_dir = "/var/lib/atoll"
${ATOLL_SETTINGS:-}
[listen]
http = "$listen_http"
https = "$any:$((port + 1))"
ssh = "$any:$((port + 2))"
mesh = "$any:$((port + 3))"
[advertise]
http = "$client_url"
https = "$https_url"
ssh = "$host:$((port + 2))"
mesh = "$host:$((port + 3))"
[runtime]
node_user = "atoll"
EOF
toml_list() { printf '%s = [%s]\n' "$1" "$(sed -E 's/[^, ]+/"&"/g' <<<"$2")" >>$config; }
[ -z "${ATOLL_DENIED_NETWORKS+set}" ] || toml_list denied_networks "$ATOLL_DENIED_NETWORKS"
[ -z "${ATOLL_ALLOWED_NETWORKS:-}" ] || toml_list allowed_networks "$ATOLL_ALLOWED_NETWORKS"

init_cluster() {
  (umask 077 && atoll cluster init --region "$region" --config $config >$first_key) &&
    echo "The administrator's key is in $first_key"
}
join_cluster() { ATOLL_JOIN_TOKEN=$1 atoll node join --no-start --peer "$2" --region "$region" --config $config </dev/null; }

# Executes the instructions of agent/agent.sh until the disk has a node. The agent repeats an instruction that fails.
follow_agent() {
  local action token peer retry_at=0
  trap exit TERM INT
  if grep -qsx reset $instruction; then
    atoll node reset --yes --config $config
    rm $instruction
  fi
  [ -e $identity ] || echo "waiting for the agent on this machine; its log has the details"
  until [ -e $identity ]; do
    if read -r action token peer 2>/dev/null <$instruction; then
      case $action in
        init) init_cluster || true ;;
        join) join_cluster "$token" "$peer" || true ;;
      esac
      rm -f $instruction
    # An operator's token still works, but the Secret often holds one that has expired.
    elif token=${ATOLL_JOIN_TOKEN:-$(cat $token_file 2>/dev/null)} && [ -n "$token" ] && [ $SECONDS -ge $retry_at ]; then
      join_cluster "$token" "$ATOLL_PEER" || retry_at=$((SECONDS + 60))
    else
      sleep 1
    fi
  done
}

# A node with a full disk must still start after an upgrade, so that its sandboxes can be moved or deleted.
if ! /usr/lib/atoll-base/activate; then
  [ -e /var/cache/atoll/base/atoll-base.oci ] || exit 1
  echo "warning: keeping the previous default snapshot; free some space in /var/cache/atoll, and restart the container" >&2
fi
if [ -n "${ATOLL_AGENT:-}" ]; then
  follow_agent
elif [ ! -e $identity ]; then
  if [ -z "${ATOLL_PEER:-}" ] || [ "$name" = "${ATOLL_FOUNDER:-}" ]; then
    init_cluster
  else
    [ -n "${ATOLL_JOIN_TOKEN:-}" ] || echo "waiting for a token in $token_file"
    until [ -n "${ATOLL_JOIN_TOKEN:=$(cat $token_file 2>/dev/null)}" ]; do sleep 5; done
    join_cluster "$ATOLL_JOIN_TOKEN" "$ATOLL_PEER"
  fi
fi
unset ATOLL_JOIN_TOKEN

atoll runner --config $config &
runner=$!
atoll node start --config $config &
node=$!
# A node that has left keeps running, so the container must restart to erase it.
if [ -n "${ATOLL_AGENT:-}" ]; then
  until grep -qsx reset $instruction; do sleep 1; done &
  watcher=$!
fi
stop() { kill $runner $node ${watcher:-} 2>/dev/null || true; }
trap stop TERM INT
wait -n || true
stop
wait
