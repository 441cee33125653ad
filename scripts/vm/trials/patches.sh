# The randomized tests of patches and write tracking pass on this kernel.
# shellcheck shell=bash
tests=/srv/atoll/runtime-tests
[ -x $tests ] || skip "ATOLL_RUNTIME_TESTS does not name the unit tests of atoll-runtime"
$tests --include-ignored --skip two_thousand tests::patches write_tracking >/root/patches.log 2>&1 || fail "$(tail -n 40 /root/patches.log)"
grep 'random_states_are_restored_byte_for_byte \.\.\. ok' /root/patches.log || fail "the randomized test did not run"
