#!/usr/bin/env bash
# Installs what the tests need and runs them. Fails if a test fails or if a suite ran none.
# Ends with each suite's counts, and with the reasons for the tests that this machine cannot run.
#
# Each tier includes the one before it:
#
#   deploy/test.sh unprivileged    the tests of `cargo test --workspace`; needs no root
#   deploy/test.sh                 the default tier: real clusters, on gVisor and the shared kernel
#   deploy/test.sh extended        the slow tests and the linters; must pass before a change lands
#   deploy/test.sh release         every suite, which takes many hours
#
# A suite's name selects a part of a tier, and --list shows those names.
#
# ATOLL_TEST_FILTER=REGEX runs only the Rust tests whose "package/binary path" matches.
# ATOLL_ARTIFACTS=DIR tests the binary and packages that deploy/release.sh has written there. See scripts/release_check.py.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$root/scripts/fixtures.sh"
. "$root/scripts/suites.sh"
cd "$root"

suites=()
for name in "${@:-default}"; do
  case $name in
    --help) sed -n '1d; /^#/!q; s/^# \?//p' deploy/test.sh; exit ;;
    --list) printf '%-14s %s\n' "${SUITES[@]}"; exit ;;
    # The shortest suite reports its failures first.
    extended) suites+=(lint slow default) ;;
    # The default suite includes the first one.
    release | --all) suites+=("${SUITE_NAMES[@]:1}") ;;
    *)
      [[ " ${SUITE_NAMES[*]} " = *" $name "* ]] || die "there is no tier or suite '$name'; see $0 --help"
      suites+=("$name")
      ;;
  esac
done
# Clippy also compiles the tests of this tier, which saves a second pass over every crate. Its code is not optimized,
# so the suites that make release builds cannot do the same.
[ "${suites[*]}" != "lint slow default" ] || export RUSTC_WORKSPACE_WRAPPER=clippy-driver

# Property tests try the same cases in every run, unless another seed is given.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
# The SDKs are installed without bytecode. Unless Python caches it, every test script compiles its SDK again.
unset PYTHONDONTWRITEBYTECODE

# Each suite runs in a subshell, so that the variables of its fixtures do not reach the next one.
install_fixtures() {
  for suite in "${suites[@]}"; do ("prepare_$suite"); done
}

# Continues after a suite that fails. `suite || …` would turn off `set -e` inside the suite.
run_suite() {
  say "suite $1"
  set +e
  (set -e; "prepare_$1"; ATOLL_TEST_RESULTS=$results/$1 "run_$1")
  exit_codes+=("$1=$?")
  # The release check tells from this file that the suite has started.
  [ -z "${ATOLL_TEST_REPORT:-}" ] || { echo "${exit_codes[-1]#*=}"; cat "$results/$1"; } >"$ATOLL_TEST_REPORT" 2>/dev/null
  set -e
}

if [ "${suites[*]}" != unprivileged ] || [ "$(id -u)" = 0 ]; then
  need_root
  timed packages install_packages "${BUILD_PACKAGES[@]}" iproute2 python3 python3-venv
  install_npm
  install_rust
fi
[ -z "${ATOLL_ARTIFACTS:-}" ] || use_artifacts
results=$(mktemp -d)
trap 'stop_build; rm -r "$results"' EXIT
start_build build "${TEST_BUILD[@]}"
timed fixtures install_fixtures
exit_codes=()
# Most linters use one core and need no build, so they run beside the compiler.
if [ "${suites[0]}" = lint ]; then
  timed lint run_suite lint
  suites=("${suites[@]:1}")
fi
say "waiting for the compiler"
timed "rest of the build" finish_build
for suite in "${suites[@]}"; do timed "$suite" run_suite "$suite"; done
print_timings
say summary
python3 -B scripts/suite_results.py "$results" "${exit_codes[@]}"
