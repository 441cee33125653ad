"""Tests that the runner stops and names a test that hangs."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path

from scripts.run_tests import Job, Runner

TIMEOUT_S = 2


def run(script):
    with tempfile.TemporaryDirectory() as logs, contextlib.redirect_stdout(io.StringIO()) as report:
        job = Job("job", ["sh", "-c", script], Path(logs), frozenset("abc"))
        result = Runner(Path(logs), TIMEOUT_S).run(job)
    return result, [line.split()[1] for line in report.getvalue().splitlines() if "not finished" in line]


class Timeouts(unittest.TestCase):
    def test_a_hung_test_is_named_although_it_keeps_printing(self):
        result, hung = run("echo 'test a ... ok'; printf 'test b   ... '; while sleep 0.1; do echo waiting; done")

        self.assertEqual((result.failed, hung), (1, ["b"]))

    def test_a_hung_test_is_named_when_tests_run_concurrently(self):
        result, hung = run("echo 'test c ... ok'; echo 'test a - should panic ... ok'; sleep 60")

        self.assertEqual((result.failed, hung), (1, ["b"]))

    def test_the_timeout_restarts_with_each_test(self):
        tests = 'for test in a b c; do sleep 0.8; echo "test $test ... ok"; done'
        result, hung = run(f"{tests}; echo 'test result: ok. 3 passed; 0 failed;'")

        self.assertEqual((result.passed, result.failed, hung), (3, 0, []))
