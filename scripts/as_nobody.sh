#!/usr/bin/env bash
# Runs a test binary as an ordinary user would: without root, and without the fixtures in its PATH.
#
#   scripts/as_nobody.sh BINARY [ARGUMENT…]
set -euo pipefail
as_nobody=(setpriv --reuid=nobody --regid=nogroup --clear-groups)
# The checkout may be in a private home directory. This capability grants only read access.
"${as_nobody[@]}" test -x "$1" -a -r "$PWD/Cargo.toml" ||
  as_nobody+=(--inh-caps=+dac_read_search --ambient-caps=+dac_read_search)
exec "${as_nobody[@]}" env --unset=TMPDIR PATH=/usr/bin:/bin HOME=/nonexistent "$@"
