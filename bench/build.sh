#!/usr/bin/env bash
# Measures `cargo fast` after editing one file in each area, and prints a Markdown table. Run it on an idle machine.
#
# Each Rust edit adds a statement to a function's body. The script reverts its edits when it exits.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
cd "$root"

# Build as a developer's own cargo does.
unset CARGO_INCREMENTAL
log=$(mktemp) mark="edited by bench/build.sh" edited=()
trap 'rm -f "$log"; [ ${#edited[@]} = 0 ] || sed -i "\,$mark,d" "${edited[@]}"' EXIT

edit() {
  edited+=("$1")
  case $1 in
    *.rs) sed -i "0,/) -> Result<.* {$/s,,&\nstd::hint::black_box($RANDOM); // $mark," "$1" ;;
    *) echo "$RANDOM $mark" >>"$1" ;;
  esac
  grep -q "$mark" "$1" || die "$1 has no function to edit; choose another file in $0"
}

build() { CARGO_TERM_COLOR=never CARGO_TERM_QUIET=false cargo fast --locked >"$log" 2>&1; }

# measure AREA FILE: prints one row. CPU time is the user and system time of cargo and its children.
measure() {
  local TIMEFORMAT='%R %U %S' LC_ALL=C seconds cells crates
  [ -f "$2" ] || die "$2 does not exist; choose another file in $0"
  edit "$2"
  seconds=$({ time build; } 2>&1) || die "the build failed: $(cat "$log")"
  cells=$(awk '{ printf "%.1f s | %.1f s", $1, $2 + $3 }' <<<"$seconds")
  crates=$(awk '$1 == "Compiling" { printf "%s%s", separator, $2; separator = ", " }' "$log")
  [ -n "$crates" ] || die "editing $2 recompiled nothing; choose another file in $0"
  echo "| $1 | \`$2\` | $cells | $crates |"
}

say "bringing the build up to date"
build || die "the build failed: $(cat "$log")"

echo '| Area | Edited file | Wall time | CPU time | Recompiled crates |'
echo '|---|---|---|---|---|'
measure 'CLI' node/cli/src/commands/whoami.rs
measure 'Control plane' node/control/src/execute.rs
measure 'REST handler' node/rest/src/v2/sandboxes.rs
measure 'Manual' docs/get-started/quickstart.md
