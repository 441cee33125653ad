#!/usr/bin/env bash
# Builds an earlier release for the upgrade tests, and prints its directory, which has the files for an installation from source.
#
#   scripts/released.sh COMMIT
#
# If the directory $ATOLL_RELEASES has the binary atoll-COMMIT or atoll-COMMIT.xz, that is used instead of a build.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
cd "$root"

build_released() {
  local commit kept source prebuilt
  commit=$(git rev-parse --verify --quiet "$1^{commit}") || die "this clone does not have the commit $1"
  kept=$(cache_dir)/released/$commit
  if [ ! -e "$kept/target/release/atoll" ]; then
    source=$(mktemp -d)
    git archive "$commit" | tar -x -C "$source"
    prebuilt=${ATOLL_RELEASES:+$ATOLL_RELEASES/atoll-$1}
    if [ -n "$prebuilt" ] && [ -e "$prebuilt" ]; then
      install -D "$prebuilt" "$source/target/release/atoll"
    elif [ -n "$prebuilt" ] && [ -e "$prebuilt.xz" ]; then
      mkdir -p "$source/target/release" && xz -dc "$prebuilt.xz" >"$source/target/release/atoll"
    else
      say "building $1; set ATOLL_RELEASES to use a prebuilt binary"
      (cd "$source" && CARGO_TARGET_DIR=$source/target cargo build --release --locked -p atoll-node) >&2
    fi
    mkdir -p "$kept/deploy"
    cp -a "$source/deploy/systemd" "$kept/deploy/"
    install -D "$source/target/release/atoll" "$kept/target/release/atoll"
    rm -r "$source"
  fi
  echo "$kept"
}

build_released "${1:?usage: $0 COMMIT}"
