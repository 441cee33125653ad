#!/usr/bin/env bash
# Runs the tests of node/tests/SUITE on Debian machines. The options are those of Python's unittest.
#
#   run.sh SUITE [OPTION…]
#
# Uses the release in ATOLL_ARTIFACTS, or else packs ATOLL_BINARY and signs it with a temporary key.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
. "$root/scripts/fixtures.sh"
. "$root/scripts/machines.sh"

# Sets $release. Packing takes minutes, so the suites share the result until the binary or deploy/ changes.
make_release() {
  local key releases=$CARGO_TARGET_DIR/test-release
  key=$(find "$ATOLL_BINARY" "$root/deploy" -xtype f -exec sha256sum {} + | sort | sha256sum | cut -c1-12)
  release=$releases/$key
  [ ! -d "$release" ] || return 0
  rm -rf "$releases"
  openssl genpkey -quiet -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$directory/key.pem"
  DPKG_DEB_COMPRESSOR_LEVEL=0 "$root/deploy/release.sh" --key "$directory/key.pem" --binary "$ATOLL_BINARY" \
    --out "$releases/partial" --without image,chart,typescript,client >/dev/null
  mv "$releases/partial" "$release"
}

prepare_machines "${1:?usage: $0 SUITE [OPTION…]}"
# deploy/test.sh installs this fixture, but benchmarks run without it.
[ -n "${ATOLL_DEBIAN_12:-}" ] || with_debian_machines
release=${ATOLL_ARTIFACTS:-}
[ -n "$release" ] || make_release
ATOLL_MACHINES_RELEASE=$release run_on_machines "$@"
