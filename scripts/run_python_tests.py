"""Runs the tests of the current directory like `python -m unittest`, but records the counts and fails if none passed.

Before Python 3.12, unittest succeeds when its filter matches no test. It also has no time limit.
"""

import os
import signal
import sys
import unittest

from suite_results import record

TIMEOUT_S = float(os.environ.get("ATOLL_TEST_TIMEOUT_S", 10 * 60))


class TestTimeout(BaseException):
    """Not an `Exception`, so that a test's retry loop does not catch it."""


class CountingResult(unittest.TextTestResult):
    passed = 0
    reported = (0, 0)

    def startTest(self, test: unittest.TestCase) -> None:
        def interrupt(*_: object) -> None:
            raise TestTimeout(f"{test.id()} has not finished after {TIMEOUT_S:g} s")

        super().startTest(test)
        signal.signal(signal.SIGALRM, interrupt)
        # The timer repeats, because a cleanup or the next subtest may hang too.
        signal.setitimer(signal.ITIMER_REAL, TIMEOUT_S, TIMEOUT_S)

    def stopTest(self, test: unittest.TestCase) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)
        super().stopTest(test)
        # A suite can take hours, so a failure is also shown as soon as it happens.
        self.printErrorList("ERROR", self.errors[self.reported[0] :])
        self.printErrorList("FAIL", self.failures[self.reported[1] :])
        self.reported = (len(self.errors), len(self.failures))

    def addSuccess(self, test: unittest.TestCase) -> None:
        super().addSuccess(test)
        self.passed += 1


def main() -> int:
    runner = unittest.TextTestRunner(verbosity=2, resultclass=CountingResult)  # type: ignore[arg-type]
    result = unittest.main(module=None, exit=False, testRunner=runner).result
    assert isinstance(result, CountingResult)
    failed = len(result.failures) + len(result.errors) + len(result.unexpectedSuccesses)
    record(result.passed, failed, (reason for _, reason in result.skipped))
    # Python waits for all threads when it exits, including those of a hung test.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, TIMEOUT_S)
    if not failed and not result.passed:
        sys.exit("error: no test ran; check ATOLL_TEST_FILTER")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
