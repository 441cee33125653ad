#!/usr/bin/env bash
# Tests that ATOLL_BINARY opens the data of every release, in new network and mount namespaces. Needs runsc in PATH.
#
#   node/tests/formats/run.sh [OPTION…]          runs the tests, with the options of Python's unittest
#   node/tests/formats/run.sh --write VERSION    stores data with ATOLL_BINARY, which must be that release
set -euo pipefail
ATOLL_BINARY=$(realpath -e "$ATOLL_BINARY")
cd "$(dirname "$0")"
script=(../../../scripts/run_python_tests.py "$@")
[ "${1:-}" != --write ] || script=(write_fixture.py "${2:?usage: $0 --write VERSION}")
directory=$(mktemp -d "${TMPDIR:-/var/tmp}/atoll-formats.XXXXXX")
trap 'rm -rf --one-file-system "$directory"' EXIT
# The nodes run as a separate user.
chmod 755 "$directory"
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
# Cgroups are named after the stored nodes, so two runs on one machine would share them.
# shellcheck disable=SC2016  # The inner shell expands its arguments.
flock --close /run/atoll-formats.lock unshare --net --mount \
  sh -c 'ip link set lo up && mount --bind "$0" /var/opt && exec "$@"' "$directory" python3 -B "${script[@]}"
