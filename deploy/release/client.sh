#!/usr/bin/env bash
# Builds the client-only `atoll` as an archive and a wheel. On Linux, the binary is static.
#
#   deploy/release/client.sh DIRECTORY [RUST_TARGET]
#
# The default target is this machine. cross.sh lists the others.
# ATOLL_CLIENT_PROFILE=dev builds without optimization.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
. "$root/deploy/release/settings.sh"
. "$root/deploy/release/cross.sh"
[ $# = 1 ] || [ $# = 2 ] || die "usage: $0 DIRECTORY [RUST_TARGET]"
mkdir -p "$1"
out=$(cd "$1" && pwd)
profile=${ATOLL_CLIENT_PROFILE:-dist}
cd "$root"

host=$(rustc -vV | sed -n 's/^host: //p')
target=${2:-$host} binary=atoll-client
[ "$target" = "$host" ] || use_cross_toolchain "$target"
# With an explicit target, the flags do not apply to procedural macros, which cannot be static.
case $target in
  *-linux-gnu) export RUSTFLAGS="-C target-feature=+crt-static" ;;
  *-windows-*) binary+=.exe ;;
esac
cargo build --locked --profile "$profile" --target "$target" \
  -p atoll-cli --no-default-features --features client --bin atoll-client
python3 -B deploy/release/pack_client.py "$CARGO_TARGET_DIR/$target/${profile/#dev/debug}/$binary" \
  "$target" "$(release_version)" "$out"
