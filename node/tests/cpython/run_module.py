"""Runs one module of CPython's tests inside a sandbox, and appends a line of JSON to RESULTS for each outcome.

    run_module.py MODULE RESULTS

A test that hangs ends the process. The next run continues after the tests that RESULTS already has.
"""

import faulthandler
import json
import re
import sys
import unittest
from collections.abc import Iterator
from pathlib import Path

from test import support

TEST_TIMEOUT_S = 45
# These query a name server, or use address families that lead out of the sandbox.
EXCLUDED = re.compile(r"HostnameRes|host_resolution|getfqdn|VSOCK|CAN(Test|$)|ISOTP|J1939|RDS|TIPC|Qipcrtr|Bluetooth")


class Result(unittest.TestResult):
    def record(self, test: unittest.TestCase, outcome: str, detail: str = "") -> None:
        # The file is reopened, because some tests close or count all descriptors.
        with open(sys.argv[2], "a") as results:
            print(json.dumps([test.id(), outcome, detail]), file=results)

    def startTest(self, test: unittest.TestCase) -> None:
        self.errors, self.failures, self.skipped = [], [], []
        self.record(test, "unfinished")
        faulthandler.dump_traceback_later(TEST_TIMEOUT_S, exit=True, file=sys.__stderr__)

    def stopTest(self, test: unittest.TestCase) -> None:
        faulthandler.cancel_dump_traceback_later()
        if problems := self.errors + self.failures:
            self.record(test, "failed", problems[0][1])
        elif self.skipped:
            self.record(test, "skipped", self.skipped[0][1])
        else:
            self.record(test, "passed")


def flatten(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for test in suite:
        yield from flatten(test) if isinstance(test, unittest.TestSuite) else [test]


def main() -> None:
    # The default enables every resource, including the network.
    support.use_resources = []
    started = {json.loads(line)[0] for line in Path(sys.argv[2]).read_text().splitlines()}
    tests = flatten(unittest.defaultTestLoader.loadTestsFromName(f"test.test_{sys.argv[1]}"))
    unittest.TestSuite(test for test in tests if test.id() not in started and not EXCLUDED.search(test.id()))(Result())


if __name__ == "__main__":
    main()
