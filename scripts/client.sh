#!/usr/bin/env bash
# Installs the client-only CLI from its wheel, and uses it without root against a node of ATOLL_BINARY.
# Takes the client of the release in ATOLL_ARTIFACTS, or else builds one.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"

use_client() {
  local initialize='{"protocolVersion":"2025-06-18","capabilities":{},"clientInfo":{"name":"test","version":"1"}}' reply
  ip link set lo up
  trap stop_dev EXIT
  start_dev "$ATOLL_BINARY" "$scratch" --runtime embedded
  local url=$DAYTONA_API_URL key=$DAYTONA_API_KEY
  install -d -o nobody "$scratch/home" && cd "$scratch/home"
  atoll() { setpriv --reuid nobody --regid nogroup --clear-groups env -i HOME="$PWD" "$scratch/python/bin/atoll" "$@"; }

  [ "$(atoll --version)" = "$("$ATOLL_BINARY" --version)" ] || die "the client has another version than the node"
  [[ $(atoll --help) != *doctor* ]] || die "the client has a node's commands"
  # A host name exercises the static binary's resolver.
  atoll login "${url/127.0.0.1/localhost}" --api-key "$key"
  [ "$(atoll run -- echo hello)" = hello ] || die "the client cannot run a command"
  [ "$(atoll snapshot list)" = "$("$ATOLL_BINARY" snapshot list)" ] || die "the two binaries print different lists"

  mkdir context && echo kept >context/kept && echo ignored | tee context/ignored >context/.dockerignore
  printf 'FROM atoll-base\nCOPY . /srv/context/\n' >context/Dockerfile
  atoll snapshot create built --dockerfile context/Dockerfile >/dev/null
  [ "$(atoll run --snapshot built -- ls /srv/context)" = $'Dockerfile\nkept' ] || die "the build context is wrong"

  coproc atoll mcp
  echo "{\"jsonrpc\":\"2.0\",\"id\":1,\"method\":\"initialize\",\"params\":$initialize}" >&"${COPROC[1]}"
  read -r -t 30 reply <&"${COPROC[0]}"
  jq --exit-status .result.capabilities.tools <<<"$reply" >/dev/null || die "the MCP server replied: $reply"
}

if [ "${1:-}" = --in-namespace ]; then
  scratch=$2
  use_client
  exit
fi

need_root
umask 022
scratch=$(mktemp -d)
trap 'rm -rf --one-file-system "$scratch"' EXIT
files=${ATOLL_ARTIFACTS:-$scratch/files}
[ -n "${ATOLL_ARTIFACTS:-}" ] || ATOLL_CLIENT_PROFILE=dev "$root/deploy/release/client.sh" "$files"
python3 -m venv "$scratch/python"
"$scratch/python/bin/pip" install --quiet --disable-pip-version-check --no-index --find-links "$files" atoll-cli
tar -xzOf "$files"/atoll-cli-*-linux-"$(dpkg --print-architecture)".tar.gz atoll | cmp - "$scratch/python/bin/atoll"
[[ $(readelf --program-headers "$scratch/python/bin/atoll") != *INTERP* ]] || die "the client is not static"
count_passed 1
unshare --net "$0" --in-namespace "$scratch"
count_passed 1
