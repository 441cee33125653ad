"""Runs the tests of the current directory like `python -m unittest`, but fails if none passed.

Before Python 3.12, unittest succeeds when its filter matches no test.
"""

import sys
import unittest


def main() -> int:
    result = unittest.main(module=None, exit=False, verbosity=2).result
    if result.wasSuccessful() and result.testsRun <= len(result.skipped):
        sys.exit("error: no test ran; check ATOLL_TEST_FILTER")
    return 0 if result.wasSuccessful() else 1


if __name__ == "__main__":
    sys.exit(main())
