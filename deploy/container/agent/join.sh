# Creates the cluster once, and joins every other empty disk to it.
# shellcheck shell=bash disable=SC2154

TOKEN_TTL_S=300
# Proves that this machine has not been replaced or restarted since it claimed the bootstrap.
CLAIM=/run/atoll-agent/claim
FIRST_KEY=/var/lib/atoll.runner/first-key
LOCAL_CA=/var/lib/atoll/ca.pem

reconcile_empty_disk() {
  # This order matters: start.sh saves the identity before it deletes the instruction.
  [ ! -e "$INSTRUCTION" ] || retry "waiting for the node's pod to $(cut -d' ' -f1 "$INSTRUCTION")"
  if has_identity; then exit 1; fi
  [ "$(state_value "machine.$MACHINE")" != member ] || log "the node's disk is empty"
  set_state "machine.$MACHINE" empty
  [ "$is_draining" = false ] || retry "waiting for the machine to be uncordoned"
  if [ -n "$(state_value initialized)$DAYTONA_API_KEY${PEER:-}" ]; then join_cluster; else bootstrap_cluster; fi
  exit 1
}

bootstrap_cluster() {
  local expected unknown
  if [ -z "$(state_value bootstrap)" ]; then
    [ "${FOUNDER:-$MACHINE}" = "$MACHINE" ] || retry "waiting for $FOUNDER to create the cluster"
    # A release of an earlier chart has a cluster but no state yet, so every machine must report an empty disk.
    expected=$(kube GET "/apis/apps/v1/namespaces/$NAMESPACE/daemonsets/$RELEASE" | jq .status.desiredNumberScheduled)
    jq -e --argjson expected "$expected" '$expected > 0 and (.nodes | length) >= $expected' <<<"$pods" >/dev/null ||
      retry "waiting for the nodes' pods to be scheduled"
    unknown=$(jq -rs '.[0].data as $data | [.[1].nodes[].machine | select($data["machine." + .] != "empty")] | join(", ")' \
      <<<"$state$pods")
    [ -z "$unknown" ] || retry "waiting for the agents on these machines to report an empty disk: $unknown"
    echo "$MACHINE $(</proc/sys/kernel/random/uuid)" >$CLAIM
    set_state bootstrap "$(<$CLAIM)" if-unchanged
  fi
  [ "$(state_value bootstrap)" = "$(cat $CLAIM 2>/dev/null)" ] ||
    retry "waiting for $(state_value bootstrap | cut -d' ' -f1) to create the cluster"
  log "creating the cluster"
  instruct init
}

join_cluster() {
  local token
  require_cluster
  # The first attempt removes nothing, because an interrupted join can resume under its name.
  if [ -e "$SCRATCH/attempted" ] && [ -n "$(node_field "$MACHINE" id)" ]; then
    remove_lost_node "$MACHINE"
  fi
  token=$(api /cluster/tokens --json "{\"ttlSeconds\": $TOKEN_TTL_S, \"uses\": 1}" | jq -er .token)
  log "joining through $peer"
  touch "$SCRATCH/attempted"
  instruct join "$token" "$(host_and_port "$peer" $((BASE_PORT + 3)))"
}

reconcile_member() {
  local health
  set_state initialized true
  rm -f $CLAIM "$SCRATCH/attempted"
  grep -qsx reset "$INSTRUCTION" || rm -f "$INSTRUCTION"
  [ "$(state_value "machine.$MACHINE")" = leaving ] || set_state "machine.$MACHINE" member
  publish_credentials
  require_cluster
  health=$(node_field "$MACHINE" health)
  if [ "$(state_value "machine.$MACHINE")" = leaving ]; then finish_or_cancel_leave; fi
  case $health in
    ready | cordoned) ;;
    '') retry "the node on this disk is not a member of the cluster; to erase it and join, see /docs/kubernetes" ;;
    *) retry "the node is $health" ;;
  esac
  # The next machine must not be drained before the Raft groups have replaced their last voter.
  jq -e --arg id "$(node_field "$MACHINE" id)" '
    all(.groups[] | select(any(.learners[]; . == $id)); (.voters | length) >= 3 or (.voters + .learners | length) < 3)
  ' <<<"$cluster" >/dev/null || retry "waiting for the node to become a voter"
  rm -f "$SCRATCH/message"
}

# Copies the first key and the CA certificate to the Secret, which outlives this machine.
publish_credentials() {
  local address first_key
  address=$(jq -r '.nodes[] | select(.machine == env.MACHINE and .ready).address' <<<"$pods")
  [ -n "$address" ] || return 0
  first_key=$(cat $FIRST_KEY 2>/dev/null) || true
  if [ -n "$DAYTONA_API_KEY" ]; then
    if cmp -s $LOCAL_CA "$ATOLL_CA_CERT"; then return; fi
  elif [ -z "$first_key" ]; then
    return
  fi
  # The key may have been revoked, or the disk may belong to another cluster.
  if DAYTONA_API_KEY=${DAYTONA_API_KEY:-$first_key} ATOLL_CA_CERT=$LOCAL_CA \
    DAYTONA_API_URL=https://$(host_and_port "$address" $((BASE_PORT + 1)))/api api /cluster >/dev/null 2>&1; then
    set_credential ca.pem <$LOCAL_CA
    [ -n "$DAYTONA_API_KEY" ] || printf %s "$first_key" | set_credential api-key
    log "updated the Secret $RELEASE-admin"
    load_credentials
  fi
}
