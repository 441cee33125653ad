#!/usr/bin/env bash
# Measures `cargo fast` after touching one file in each area, and prints a Markdown table. Run it on an idle machine.
#
# The profile is not incremental, so touching a Rust file costs as much as editing it. The dashboard's bundle is cached
# by content, so its row excludes the npm build that an edit would add.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
cd "$root"

log=$(mktemp)
trap 'rm -f "$log"' EXIT

build() { CARGO_TERM_COLOR=never CARGO_TERM_QUIET=false cargo fast --locked >"$log" 2>&1; }

# measure AREA FILE: prints one row. CPU time is the user and system time of cargo and its children.
measure() {
  local TIMEFORMAT='%R %U %S' LC_ALL=C seconds cells crates
  [ -f "$2" ] || die "$2 does not exist; choose another file in $0"
  touch "$2"
  seconds=$({ time build; } 2>&1) || die "the build failed: $(cat "$log")"
  cells=$(awk '{ printf "%.1f s | %.1f s", $1, $2 + $3 }' <<<"$seconds")
  crates=$(awk '$1 == "Compiling" { printf "%s%s", separator, $2; separator = ", " }' "$log")
  [ -n "$crates" ] || die "touching $2 recompiled nothing; choose another file in $0"
  echo "| $1 | \`$2\` | $cells | $crates |"
}

say "bringing the build up to date"
build || die "the build failed: $(cat "$log")"

echo '| Area | Touched file | Wall time | CPU time | Recompiled crates |'
echo '|---|---|---|---|---|'
measure 'CLI' node/cli/src/commands/whoami.rs
measure 'Control plane' node/control/src/execute.rs
measure 'REST handler' node/rest/src/v2/sandboxes.rs
measure 'Manual' docs/get-started/quickstart.md
measure 'Dashboard, without npm' node/dashboard/src/App.tsx
