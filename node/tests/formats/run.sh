#!/usr/bin/env bash
# Tests that ATOLL_BINARY opens the previous release's data, in new network and mount namespaces. Needs runsc in PATH.
#
#   node/tests/formats/run.sh            runs the test
#   node/tests/formats/run.sh --write    replaces that data with data from ATOLL_BINARY
set -euo pipefail
cd "$(dirname "$0")"
script=(../../../scripts/run_python_tests.py)
[ "${1:-}" != --write ] || script=(write_fixture.py previous-release.tar.xz)
directory=$(mktemp -d "${TMPDIR:-/var/tmp}/atoll-formats.XXXXXX")
trap 'rm -rf --one-file-system "$directory"' EXIT
# The node runs as a separate user.
chmod 755 "$directory"
# shellcheck disable=SC2016  # The inner shell expands its arguments.
unshare --net --mount sh -c 'ip link set lo up && mount --bind "$0" /var/opt && exec "$@"' "$directory" \
  python3 -B "${script[@]}"
