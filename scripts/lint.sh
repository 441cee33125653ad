#!/usr/bin/env bash
# Runs the formatters, linters and type checkers. `deploy/test.sh lint` installs them and calls this script.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
cd "$root"
PATH=${ATOLL_PYTHON_LINTERS:+$ATOLL_PYTHON_LINTERS:}$PATH

# checked EXTENSION: prints the files with that extension, except those that predate these checks.
checked() {
  find . \( -name .git -o -name target -o -name node_modules -o -name vendor \) -prune -o -name "*.$1" -printf '%P\n' |
    grep -vxFf scripts/lint-exempt.txt | sort
}

say "cargo fmt"
cargo fmt --all --check

say "shellcheck"
checked sh | xargs shellcheck --external-sources

say "ruff and mypy"
checked py | xargs ruff check --no-cache
checked py | xargs ruff format --no-cache --check
checked py | grep -v /tests/ | xargs mypy --strict --cache-dir "$CARGO_TARGET_DIR/mypy"

say "the test runner"
PYTHONPATH=scripts python3 -B -m unittest --quiet scripts/tests/test_run_tests.py scripts/tests/test_parity.py

say "the comparison with the newest clients"
PYTHONPATH=scripts python3 -B -m unittest --quiet scripts/tests/test_client_drift.py

say "the soak test's file model"
python3 -B -m unittest discover --quiet --start-directory node/tests/soak

say "the benchmark tools, their table and their chart"
python3 -B -m unittest --quiet scripts/tests/test_bench_{results,compare}.py
python3 -B bench/render.py --check

say "cargo deny"
# Advisories need databases from the internet, so scripts/advisories.py checks them before a release.
cargo deny --locked check --hide-inclusion-graph bans licenses sources
python3 -B -m unittest --quiet scripts/tests/test_advisories.py

say "the dashboard's linter and type checker"
(cd node/dashboard && npm ci --silent --no-audit --no-fund && npm run --silent prebuild)

say "the generated packages"
python3 -m sdk.generator --check
node/dashboard/node_modules/.bin/eslint --config node/dashboard/eslint.config.js sdk/typescript/src

say "cargo clippy"
if [ "${RUSTC_WORKSPACE_WRAPPER:-}" = clippy-driver ]; then
  # deploy/test.sh compiles the tests with Clippy. Cargo waits for that build, and repeats its warnings.
  if ! warnings=$(cargo build "${TEST_BUILD[@]}" --quiet 2>&1) || [ -n "$warnings" ]; then die "$warnings"; fi
else
  cargo clippy "${FAST_BUILD[@]}" --all-targets --quiet -- -D warnings
fi
