#!/usr/bin/env bash
# Tests install.sh on clean Debian machines. The arguments are those of Python's unittest.
# Uses the release in ATOLL_ARTIFACTS, or else packs ATOLL_BINARY and signs it with a temporary key.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
. "$root/scripts/machines.sh"

make_release() {
  openssl genpkey -quiet -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$directory/key.pem"
  DPKG_DEB_COMPRESSOR_LEVEL=0 "$root/deploy/release.sh" --key "$directory/key.pem" --binary "$ATOLL_BINARY" \
    --out "$directory/release" --without image,chart,typescript,client >/dev/null
}

prepare_machines install-test "install.sh on Debian 12 and 13"
[ -n "${ATOLL_ARTIFACTS:-}" ] || make_release
export ATOLL_INSTALL_RELEASE=${ATOLL_ARTIFACTS:-$directory/release} ATOLL_INSTALL_WORK=$directory
export ATOLL_INSTALL_CGROUPS="${hierarchies[*]}" PYTHONPATH=$root/scripts/tests
cd "$root/node/tests/install"
# The shell stays PID 1, to reap orphaned processes.
# shellcheck disable=SC2016  # The inner shell expands these variables.
run_in_namespaces sh -ec '
  ip link set lo up
  ip link add lan up address 02:00:00:00:00:01 type bridge
  ip address add 192.0.2.254/24 dev lan
  "$@" & wait $!' sh python3 -B "$root/scripts/run_python_tests.py" "$@"
