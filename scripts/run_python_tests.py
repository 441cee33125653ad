"""Runs the tests of the current directory like `python -m unittest`, but records the counts and fails if none passed.

Before Python 3.12, unittest succeeds when its filter matches no test.
"""

import sys
import unittest

from suite_results import record


class CountingResult(unittest.TextTestResult):
    passed = 0

    def addSuccess(self, test: unittest.TestCase) -> None:
        super().addSuccess(test)
        self.passed += 1


def main() -> int:
    runner = unittest.TextTestRunner(verbosity=2, resultclass=CountingResult)  # type: ignore[arg-type]
    result = unittest.main(module=None, exit=False, testRunner=runner).result
    assert isinstance(result, CountingResult)
    failed = len(result.failures) + len(result.errors) + len(result.unexpectedSuccesses)
    record(result.passed, failed, (reason for _, reason in result.skipped))
    if not failed and not result.passed:
        sys.exit("error: no test ran; check ATOLL_TEST_FILTER")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
