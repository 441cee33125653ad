#!/usr/bin/env bash
# Runs a test binary as an ordinary user would: without root, and without the fixtures in its PATH.
#
#   scripts/as_nobody.sh BINARY [ARGUMENT…]
set -euo pipefail
as_nobody=(setpriv --reuid=nobody --regid=nogroup --clear-groups)
if ! "${as_nobody[@]}" test -x "$1" -a -r "$PWD/Cargo.toml"; then
  # The checkout is private to root. This capability grants only read access, so the binary must be executable too.
  as_nobody+=(--inh-caps=+dac_read_search --ambient-caps=+dac_read_search)
  chmod o+x "$1"
fi
exec "${as_nobody[@]}" env --unset=TMPDIR PATH=/usr/bin:/bin HOME=/nonexistent "$@"
