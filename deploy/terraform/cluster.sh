#!/usr/bin/env bash
# The steps of main.tf, where Terraform runs. Each may be repeated. What is done on a machine is in machine.sh.
#
#   cluster.sh prepare     brings PACKAGE and CONFIGURATION to MACHINE
#   cluster.sh bring-up    has a node with both run on each of MACHINES, whose lines are: SSH address, address, region
#
# Nodes are let in with the key that the founder has kept, or with ATOLL_ADMINISTRATOR_KEY.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
ANSWERS_WITHIN_S=300
staged=/var/cache/atoll/terraform

die() { echo "error: $*" >&2; exit 1; }

options=()
while IFS= read -r option; do [ -z "$option" ] || options+=("$option"); done <<<"$SSH_OPTIONS"
options+=(-o BatchMode=yes -o StrictHostKeyChecking=accept-new -o ConnectTimeout=10 -o ServerAliveInterval=15 -l "$SSH_USER")

# as_root MACHINE COMMAND, which has no single quote.
as_root() {
  local sudo="sudo -n"
  local host_key_alias
  host_key_alias=$(awk -v machine="$1" '$1 == machine { print $2 }' <<<"${HOST_KEY_ALIASES:-}")
  [ "$SSH_USER" != root ] || sudo=
  # shellcheck disable=SC2029  # it is put together here
  ssh "${options[@]}" ${host_key_alias:+-o "HostKeyAlias=$host_key_alias" -o CheckHostIP=no} "$1" "$sudo sh -c '$2'"
}
# step MACHINE STEP ARGUMENT…
step() { as_root "$1" "bash $staged/machine.sh ${*:2}"; }

# shellcheck disable=SC2153  # MACHINE is from main.tf
prepare() {
  local said deadline=$((SECONDS + ANSWERS_WITHIN_S))
  # A machine that was just made is still starting.
  until said=$(as_root "$MACHINE" "install -d -m 755 $staged" 2>&1 </dev/null); do
    [ $SECONDS -lt $deadline ] || die "$MACHINE: $said"
    sleep 5
  done
  as_root "$MACHINE" "cat >$staged/machine.sh" <"$here/machine.sh"
  as_root "$MACHINE" "cat >$staged/atoll.deb" <"$PACKAGE"
  as_root "$MACHINE" "cat >$staged/node.toml" <<<"$CONFIGURATION"
  step "$MACHINE" prepare "$HTTPS_ONLY" </dev/null
}

bring_up() {
  local line machine address region standing members=() newcomers=()
  # All are asked first: one that does not answer may be in a cluster, and then no other must be founded.
  while read -r machine address region; do
    standing=$(step "$machine" standing </dev/null) || die "cannot determine whether $machine is in a cluster"
    if [ "$standing" = member ]; then members+=("$machine $address"); else newcomers+=("$machine $address $region"); fi
  done <<<"$MACHINES"

  if [ ${#members[@]} = 0 ]; then
    read -r machine address region <<<"${newcomers[0]}"
    step "$machine" found "$region" </dev/null
    members=("$machine $address") newcomers=("${newcomers[@]:1}")
  fi
  for line in "${members[@]}"; do step "${line% *}" run "$BASE_PORT" </dev/null; done
  for line in ${newcomers[@]+"${newcomers[@]}"}; do
    read -r machine address region <<<"$line"
    let_in "$machine" "$region" "${members[@]}"
    step "$machine" run "$BASE_PORT" </dev/null
  done
}

# let_in MACHINE REGION MEMBER…
let_in() {
  local member token
  for member in "${@:3}"; do
    token=$(step "${member% *}" token "$BASE_PORT" <<<"${ATOLL_ADMINISTRATOR_KEY:-}") ||
      die "no token for $1: if the first key was replaced, set ATOLL_ADMINISTRATOR_KEY"
    [ -n "$token" ] || continue
    step "$1" join "$2" "${member#* }:$((BASE_PORT + 3))" <<<"$token"
    return
  done
  die "no machine has the administrator's key, which is needed to add $1; set ATOLL_ADMINISTRATOR_KEY"
}

case ${1:-} in
  prepare) prepare ;;
  bring-up) bring_up ;;
  *) die "usage: $0 prepare|bring-up" ;;
esac
