# The agent's access to the Kubernetes API, the Atoll API and the node's files. Each `load_*` function sets the
# variables that its comment names. Credentials never appear in arguments, which other users of the machine can read.
# shellcheck shell=bash disable=SC2034

SCRATCH=/run/agent
ACCOUNT=/var/run/secrets/kubernetes.io/serviceaccount
STATE_PATH=/api/v1/namespaces/$NAMESPACE/configmaps/$RELEASE-state
SECRET_PATH=/api/v1/namespaces/$NAMESPACE/secrets/$RELEASE-admin
# start.sh executes this file's line, and then deletes the file.
INSTRUCTION=/run/atoll-agent/instruction
REQUEST_TIMEOUT_S=30
# A jq condition on a Node. Karpenter and the Cluster Autoscaler taint a machine instead of cordoning it.
IS_DRAINING='.spec.unschedulable or any(.spec.taints[]?; .key | IN("karpenter.sh/disrupted", "ToBeDeletedByClusterAutoscaler"))'

log() { echo "$(date -u +%FT%TZ) $*" >&2; }

# Logs a message unless it repeats the previous one.
log_once() {
  [ "$*" = "$(cat $SCRATCH/message 2>/dev/null)" ] || log "$@"
  echo "$*" >$SCRATCH/message
}

# Ends the current step, which its caller repeats.
retry() {
  log_once "$@"
  exit 1
}

host_and_port() { if [[ $1 = *:* ]]; then echo "[$1]:$2"; else echo "$1:$2"; fi; }

# kube_request METHOD PATH [CURL_OPTION…]
kube_request() {
  curl --silent --show-error --max-time $REQUEST_TIMEOUT_S --cacert $ACCOUNT/ca.crt --request "$1" "${@:3}" \
    --user-agent atoll-agent \
    --header @<(echo "Authorization: Bearer $(<$ACCOUNT/token)") \
    "https://$(host_and_port "$KUBERNETES_SERVICE_HOST" "$KUBERNETES_SERVICE_PORT")$2"
}

# kube GET|PATCH PATH: prints the response. PATCH reads a merge patch from standard input.
kube() {
  local options=() response
  [ "$1" = GET ] || options=(--header 'Content-Type: application/merge-patch+json' --data-binary @-)
  response=$(kube_request "$1" "$2" --fail-with-body "${options[@]}" 2>&1) || retry "$1 $2 failed: $response"
  echo "$response"
}

kube_status() { kube_request GET "$1" --output /dev/null --write-out '%{http_code}'; }

# $state: the ConfigMap that the agents share.
load_state() { state=$(kube GET "$STATE_PATH"); }
state_value() { jq -r --arg key "$1" '.data[$key] // ""' <<<"$state"; }

# set_state KEY VALUE [if-unchanged]: an empty value deletes the key. With the third argument, the step ends if any
# agent has changed the state since it was loaded.
set_state() {
  [ "$(state_value "$1")" != "$2" ] || return 0
  state=$(jq --arg key "$1" --arg value "$2" --arg check "${3:-}" '
    {data: {($key): (if $value == "" then null else $value end)}}
    + if $check == "" then {} else {metadata: {resourceVersion: .metadata.resourceVersion}} end
  ' <<<"$state" | kube PATCH "$STATE_PATH")
}

# $pods: the release's scheduled pods, as {nodes, agents}.
load_pods() {
  pods=$(kube GET "/api/v1/namespaces/$NAMESPACE/pods?resourceVersion=0&labelSelector=app.kubernetes.io/instance=$RELEASE" | jq -c '
    def named($name): [
      .items[] | select(.metadata.labels["app.kubernetes.io/name"] == $name and .spec.nodeName)
      | select(.status.phase | IN("Succeeded", "Failed") | not)
      | {machine: .spec.nodeName, address: .status.hostIP, ready: any(.status.conditions[]?; .type == "Ready" and .status == "True")}
    ];
    {nodes: named("atoll"), agents: named("atoll-agent")}')
}

# $is_draining: true or false.
load_machine() { is_draining=$(kube GET "/api/v1/nodes/$MACHINE" | jq "$IS_DRAINING"); }

# $DAYTONA_API_KEY and the file $ATOLL_CA_CERT, which are empty until the Secret has them.
load_credentials() {
  local secret
  secret=$(kube GET "$SECRET_PATH")
  DAYTONA_API_KEY=$(jq -r '.data["api-key"] // "" | @base64d' <<<"$secret")
  ATOLL_CA_CERT=$SCRATCH/ca.pem
  export DAYTONA_API_KEY ATOLL_CA_CERT
  # The drain hook may be reading the file.
  jq -j '.data["ca.pem"] // "" | @base64d' <<<"$secret" >"$ATOLL_CA_CERT.$$"
  mv "$ATOLL_CA_CERT.$$" "$ATOLL_CA_CERT"
}

# set_credential KEY: stores standard input in the Secret.
set_credential() { jq -Rs --arg key "$1" '{data: {($key): @base64}}' | kube PATCH "$SECRET_PATH" >/dev/null; }

# api PATH [CURL_OPTION…]
api() {
  curl --silent --show-error --fail --connect-timeout 3 --max-time $REQUEST_TIMEOUT_S --cacert "$ATOLL_CA_CERT" \
    --header @<(echo "Authorization: Bearer $DAYTONA_API_KEY") "${@:2}" "$DAYTONA_API_URL$1"
}

# $cluster: the status from a node that knows the leaders, or empty if there is none. $peer and $DAYTONA_API_URL: that
# node. Other machines come first, because this one may be about to leave.
load_cluster() {
  local errors=$SCRATCH/errors
  cluster='' cluster_error="the Secret $RELEASE-admin has no api-key or no ca.pem"
  [ -n "$DAYTONA_API_KEY" ] && [ -s "$ATOLL_CA_CERT" ] || return 0
  cluster_error="no node is ready"
  for peer in $(jq -r '.nodes | map(select(.ready)) | sort_by(.machine == env.MACHINE, .machine <= env.MACHINE)[].address' <<<"$pods"); do
    DAYTONA_API_URL=https://$(host_and_port "$peer" $((BASE_PORT + 1)))/api
    export DAYTONA_API_URL
    # The status comes from the node's own replica. A node that has no leader, or has just been removed, would mislead.
    if cluster=$(api /cluster 2>$errors) && jq -e '
      (.nodes[] | select(.self).id) as $id | [.groups[] | select(any(.voters[], .learners[]; . == $id))]
      | length >= 2 and all(.leader)' <<<"$cluster" >/dev/null; then
      return
    fi
    cluster='' cluster_error="$peer: $(grep . $errors || echo "no leader is known")"
  done
}

require_cluster() {
  load_cluster
  [ -n "$cluster" ] || retry "waiting for the cluster: $cluster_error"
}

# node_field NAME FIELD: prints nothing if the region has no such member.
node_field() {
  jq -r --arg name "$1" --arg field "$2" '.nodes[] | select(.name == $name and .region == env.REGION)[$field]' <<<"$cluster"
}

has_identity() { [ -e /var/lib/atoll/identity/node.pem ]; }

instruct() {
  echo "$*" >$INSTRUCTION.new
  mv $INSTRUCTION.new $INSTRUCTION
}
