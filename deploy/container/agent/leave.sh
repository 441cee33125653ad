# Removes the nodes of drained and lost machines. Nothing here discards data that has no other replica.
# shellcheck shell=bash disable=SC2153,SC2154

DENIAL_RECHECK_S=20
ERASE_TIMEOUT_S=30

is_uninstalled() { [[ $(kube_status "/api/v1/nodes/$MACHINE") =~ ^40[134]$ ]]; }

# Succeeds once the agent's pod may terminate.
leave_if_draining() {
  local other others
  has_identity || return 0
  # An API server that is starting can also deny a request, so a denial must last.
  if is_uninstalled && sleep $DENIAL_RECHECK_S && is_uninstalled; then return; fi
  load_machine
  [ "$is_draining" = true ] || return 0
  load_state
  load_pods
  load_credentials
  require_cluster
  if [ -z "$(node_field "$MACHINE" id)" ]; then
    log "the node has left the cluster"
    [ "$(state_value "machine.$MACHINE")" != leaving ] || erase_node
    return
  fi
  # The disruption budget does not stop a direct deletion of two pods.
  for other in $(machines_in_state leaving); do
    [ "$other" = "$MACHINE" ] || [ -z "$(node_field "$other" id)" ] || retry "waiting for $other to leave"
  done
  others=$(jq -c '[.nodes[] | select(.region == env.REGION and .name != env.MACHINE)]' <<<"$cluster")
  jq -e --argjson min "$MIN_NODES" 'map(select(.health == "ready" and .load.fault == null)) | length >= $min' <<<"$others" >/dev/null ||
    retry "waiting for $MIN_NODES other nodes to be ready; add a machine, or lower agent.minNodes"
  jq -e 'all(.health != "down")' <<<"$others" >/dev/null || retry "waiting for the nodes that are down to return or be removed"
  set_state "machine.$MACHINE" leaving if-unchanged
  if [ "$(node_field "$MACHINE" health)" = down ]; then
    remove_lost_node "$MACHINE"
  else
    log "leaving the cluster"
    atoll node leave "$(node_field "$MACHINE" id)"
  fi
  exit 1
}

# The wait lets the Services drop the node before its machine disappears. A pod of an earlier release never responds.
erase_node() {
  local deadline=$((SECONDS + ERASE_TIMEOUT_S))
  instruct reset
  while has_identity && [ $SECONDS -lt $deadline ]; do sleep 1; done
}

machines_in_state() {
  jq -r --arg pattern "^($1)\$" '.data // {} | to_entries[]
    | select((.key | startswith("machine.")) and (.value | test($pattern))).key | ltrimstr("machine.")' <<<"$state"
}

# Handles a node whose drain hook has ended. The machine may have restarted with its disk since then.
finish_or_cancel_leave() {
  if [ -z "$(node_field "$MACHINE" id)" ]; then
    instruct reset
    retry "waiting for the node's pod to erase the node, which has left"
  fi
  [ "$is_draining" = false ] || retry "the drain hook was interrupted; drain the machine again, or uncordon it"
  atoll node uncordon "$(node_field "$MACHINE" id)"
  set_state "machine.$MACHINE" member
}

# remove_lost_node NAME: ends the step unless the node is down and the other nodes have all of its data.
remove_lost_node() {
  local id
  id=$(node_field "$1" id)
  [ "$(node_field "$1" health)" = down ] || retry "waiting for the previous node of $1 to be reported as down"
  atoll cluster remove-node "$id" ||
    retry "the node $1 is lost and stays a member while some of its data has no other replica; see \`atoll cluster remove-node --force --dry-run $1\`"
  log "removed the lost node $1"
}

# Only machines that an agent has recorded are considered, because the region may have members outside this release.
remove_deleted_machines() {
  local machine
  for machine in $(machines_in_state 'empty|member|leaving'); do
    if jq -e --arg machine "$machine" 'any(.nodes[]; .machine == $machine)' <<<"$pods" >/dev/null; then continue; fi
    [ "$(kube_status "/api/v1/nodes/$machine")" = 404 ] || continue
    [ -z "$(node_field "$machine" id)" ] || remove_lost_node "$machine"
    set_state "machine.$machine" '' if-unchanged
  done
}
