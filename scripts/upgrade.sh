#!/usr/bin/env bash
# Tries an upgrade: builds an earlier release, lets it run a cluster, and replaces it by this program node by node.
#
#   scripts/upgrade.sh              from the first release
#   scripts/upgrade.sh COMMIT       from that one
#   scripts/upgrade.sh --build      builds that release only, and prints its folder, which has what README's Install section takes
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
cd "$root"

# What wrote format version 1 of the data folder.
FIRST_RELEASE=8a9a4c5

build_released() {
  local commit kept source
  commit=$(git rev-parse --verify --quiet "$1^{commit}") || die "this clone does not have the commit $1"
  kept=$(cache_dir)/released/$commit
  if [ ! -e "$kept/target/release/atoll" ]; then
    say "building $1"
    source=$(mktemp -d)
    git archive "$commit" | tar -x -C "$source"
    (cd "$source" && CARGO_TARGET_DIR=$source/target cargo build --release --locked -p atoll-node) >&2
    mkdir -p "$kept/deploy"
    cp -a "$source/deploy/systemd" "$kept/deploy/"
    install -D "$source/target/release/atoll" "$kept/target/release/atoll"
    rm -r "$source"
  fi
  echo "$kept"
}

if [ "${1:-}" = --build ]; then build_released "${2:-$FIRST_RELEASE}"; exit; fi
need_root
ATOLL_RELEASED=$(build_released "${1:-$FIRST_RELEASE}")/target/release/atoll
export ATOLL_RELEASED
exec cargo test --locked -p atoll-node --test e2e -- --ignored
