#!/usr/bin/env bash
# Times the README's two commands in a new clone of HEAD with empty caches. scripts/release_check.py calls this script.
set -euo pipefail
[ "$(id -u)" = 0 ] || { echo "these commands need root" >&2; exit 2; }
scratch=$(mktemp -d /var/tmp/atoll-fresh-clone.XXXXXX)
trap 'rm -rf --one-file-system "$scratch"' EXIT
# The nodes run as other users.
chmod 755 "$scratch"
git clone --quiet "$(dirname "${BASH_SOURCE[0]}")/.." "$scratch/atoll"
cd "$scratch/atoll"

# Cargo's configuration may name a mirror.
mkdir "$scratch/cargo"
config=${CARGO_HOME:-$HOME/.cargo}/config.toml
[ ! -e "$config" ] || ln -s "$config" "$scratch/cargo/"
unset "${!ATOLL_@}" RUSTC_WRAPPER
export CARGO_HOME=$scratch/cargo CARGO_TARGET_DIR=$PWD/target ATOLL_CACHE_DIR=$scratch/cache XDG_STATE_HOME=$scratch/state
export npm_config_cache=$scratch/npm PIP_CACHE_DIR=$scratch/pip GOCACHE=$scratch/go-build GOMODCACHE=$scratch/go-modules

SECONDS=0
(
  trap 'deploy/quickstart.sh stop' EXIT
  deploy/quickstart.sh
)
quickstart_s=$SECONDS
deploy/test.sh
echo "summary: deploy/quickstart.sh took $quickstart_s s, and then deploy/test.sh $((SECONDS - quickstart_s)) s"
