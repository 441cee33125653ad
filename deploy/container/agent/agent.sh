#!/bin/bash
# The Helm chart's agent, which runs beside each node and manages its membership. docs/internals/helm-agent.md has the design.
#
#   agent.sh run          reconciles until it is terminated
#   agent.sh drain-hook   the pod's preStop hook: if the machine is being drained, returns once the node has left
#
# The chart sets MACHINE, RELEASE, NAMESPACE, REGION, BASE_PORT and MIN_NODES, and PEER if the cluster exists elsewhere.
# FOUNDER can name the only machine that may create the cluster.
set -euo pipefail
shopt -s inherit_errexit
umask 077
here=$(dirname "${BASH_SOURCE[0]}")
# shellcheck source=deploy/container/agent/clients.sh
. "$here/clients.sh"
# shellcheck source=deploy/container/agent/join.sh
. "$here/join.sh"
# shellcheck source=deploy/container/agent/leave.sh
. "$here/leave.sh"

BUSY_INTERVAL_S=3
IDLE_INTERVAL_S=15
# The readiness probe tests for this file.
READY=$SCRATCH/ready

# Sets the number of agents to the number of machines. A drained machine is still counted if the cluster needs a
# replacement for it, so that the disruption budget stays exhausted.
scale_agents() {
  local path=/apis/apps/v1/namespaces/$NAMESPACE/deployments/$RELEASE-agent/scale draining replicas scale
  draining=$(kube GET '/api/v1/nodes?resourceVersion=0' | jq -c "[.items[] | select($IS_DRAINING) | .metadata.name]")
  replicas=$(jq --argjson draining "$draining" --argjson floor $((MIN_NODES + 1)) '
    [.nodes[].machine] as $machines
    | [($machines - $draining + [.agents[].machine] | unique | length), ([$floor, ($machines | length)] | min), 1] | max
  ' <<<"$pods")
  scale=$(kube GET "$path")
  [ "$(jq .spec.replicas <<<"$scale")" != "$replicas" ] || return 0
  kube PATCH "$path" <<<"{\"spec\": {\"replicas\": $replicas}}" >/dev/null
  log "scaled the agents to $replicas"
}

# Work that any one agent can do. Doing it twice is harmless.
reconcile_cluster() {
  load_pods
  jq -e '[.agents[] | select(.ready).machine] | min | . == null or . == env.MACHINE' <<<"$pods" >/dev/null || return 0
  scale_agents
  load_state
  load_credentials
  load_cluster
  [ -z "$cluster" ] || remove_deleted_machines
}

# Succeeds only if this machine's node is a working member.
reconcile_machine() {
  load_state
  load_pods
  load_credentials
  load_machine
  if has_identity; then reconcile_member; else reconcile_empty_disk; fi
}

# Each step is a process of its own, because `set -e` has no effect in a function whose status is tested.
run() {
  trap exit TERM INT
  local interval_s
  while true; do
    "$0" reconcile_cluster || true
    # The drain hook holds the lock while it runs.
    if flock --nonblock "$SCRATCH/lock" "$0" reconcile_machine; then
      [ -e "$READY" ] || log "the node is a member of the cluster"
      touch "$READY"
      interval_s=$IDLE_INTERVAL_S
    else
      rm -f "$READY"
      interval_s=$BUSY_INTERVAL_S
    fi
    sleep $interval_s &
    wait $!
  done
}

# The pod's termination grace period bounds this wait.
drain_hook() {
  # Kubernetes discards a hook's output, so it goes to the container's log.
  exec >/proc/1/fd/1 2>&1 9>"$SCRATCH/lock"
  flock 9
  until "$0" leave_if_draining; do sleep $BUSY_INTERVAL_S; done
}

case ${1:-} in
  run) run ;;
  drain-hook) drain_hook ;;
  reconcile_cluster | reconcile_machine | leave_if_draining) "$1" ;;
  *) echo "usage: $0 run|drain-hook" >&2 && exit 2 ;;
esac
