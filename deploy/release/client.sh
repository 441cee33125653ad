#!/usr/bin/env bash
# Builds the client-only `atoll` for this machine, as a tarball and a wheel. On Linux, the binary is static.
#
#   deploy/release/client.sh DIRECTORY
#
# ATOLL_CLIENT_PROFILE=dev builds without optimization.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
. "$root/deploy/release/settings.sh"
[ $# = 1 ] || die "usage: $0 DIRECTORY"
mkdir -p "$1"
out=$(cd "$1" && pwd)
profile=${ATOLL_CLIENT_PROFILE:-dist}
cd "$root"

# With an explicit target, the flags do not apply to procedural macros, which cannot be static.
target=$(rustc -vV | sed -n 's/^host: //p')
case $target in *-linux-gnu) export RUSTFLAGS="-C target-feature=+crt-static" ;; esac
cargo build --locked --profile "$profile" --target "$target" \
  -p atoll-cli --no-default-features --features client --bin atoll-client
python3 -B deploy/release/pack_client.py "$CARGO_TARGET_DIR/$target/${profile/#dev/debug}/atoll-client" \
  "$target" "$(release_version)" "$out"
