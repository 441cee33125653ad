"""Tests that the runner stops and names a test that hangs, and that the summary accounts for every test."""

import contextlib
import io
import os
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import run_tests
from run_tests import Job, Runner
from rust_binaries import Binary, suite_of
from suite_results import summarize

TIMEOUT_S = 2
ROOT = Path(__file__).parents[2]
PYTHON_TESTS = """
import unittest
class Tests(unittest.TestCase):
    def test_passes(self): pass
    def test_fails(self): self.fail()
    def test_skips(self): self.skipTest("swap is missing")
"""
HUNG_PYTHON_TESTS = """
import contextlib, threading, time, unittest
class Tests(unittest.TestCase):
    def test_hangs(self):
        self.addCleanup(print, "cleaned up", flush=True)
        self.addCleanup(time.sleep, 60)
        threading.Thread(target=time.sleep, args=[60]).start()
        while True:
            with contextlib.suppress(Exception): time.sleep(60)
    def test_passes(self): pass
"""
# No signal reaches the job, as if it were in uninterruptible sleep.
UNKILLABLE_JOB = """
import os, pathlib, sys, run_tests
os.killpg = lambda *_: None
run_tests.STOP_TIMEOUT_S = 0.2
directory = pathlib.Path(sys.argv[1])
script = "echo $$ >pid; echo 'test a ... ok'; printf 'test b ... '; exec sleep 60"
job = run_tests.Job("job", ["sh", "-c", script], directory, frozenset("ab"))
[result] = run_tests.Runner(directory, 1).run_all([job], slots=2)
sys.exit(result.failed)
"""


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

    def test_a_job_that_survives_sigkill_fails_and_holds_no_pipe_of_the_caller(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(lambda: os.kill(int((directory / "pid").read_text()), signal.SIGKILL))
        command = [sys.executable, "-B", "-c", UNKILLABLE_JOB, directory]

        # This returns only when every process has closed both pipes.
        result = subprocess.run(command, cwd=ROOT / "scripts", check=False, capture_output=True, text=True, timeout=30)

        self.assertEqual((result.returncode, result.stderr), (1, ""))
        self.assertIn("test b ... FAILED: not finished after 1 s", result.stdout)
        self.assertIn(f"process {int((directory / 'pid').read_text())} has survived SIGKILL", result.stdout)


class Selection(unittest.TestCase):
    def test_each_test_declares_its_suite(self):
        self.enterContext(mock.patch("rust_binaries.slow_tests", return_value={"a/b long"}))
        for test, reason, suite in [
            ("docker::parses", None, "unprivileged"),
            ("docker::mounts", "needs root", "default"),
            ("pulls", "needs an engine; deploy/test.sh docker", "docker"),
            ("docker::pulls", "", "docker"),
            ("embedded::docker::mounts", "", "default"),
            ("long", "", "slow"),
        ]:
            self.assertEqual(suite_of("a/b", test, reason, ["docker"]), suite, test)

    def test_a_misspelled_suite_is_an_error(self):
        with self.assertRaisesRegex(SystemExit, "would never run"):
            suite_of("a/b", "pulls", "deploy/test.sh doker", ["docker"])

    def test_only_the_tests_that_ask_for_root_get_it(self):
        binary = Binary("a/b", "/bin/sh", ROOT, {"parses": "unprivileged", "mounts": "default"})
        users = {}
        for job in run_tests.plan(binary, list(binary.tests), []):
            command = [*job.command[: job.command.index("--include-ignored")], "-c", "id -un"]
            users[min(job.tests)] = subprocess.check_output(command, cwd=ROOT, text=True).strip()

        self.assertEqual(users, {"parses": "nobody", "mounts": "root"})


class Summary(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, ATOLL_TEST_RESULTS=str(self.directory / "suite")))

    def summary(self, **exit_codes):
        with contextlib.redirect_stdout(io.StringIO()) as report, contextlib.redirect_stderr(io.StringIO()):
            status = summarize(self.directory, exit_codes)
        return status, report.getvalue().splitlines()

    def shell(self, script):
        subprocess.run(["bash", "-ec", f". deploy/lib.sh; {script}"], cwd=ROOT, check=True, capture_output=True)

    def rust_tests(self, *options):
        executable = self.directory / "tests"
        executable.write_text("#!/bin/sh\necho 'test result: ok. 1 passed; 0 failed;'")
        executable.chmod(0o755)
        tests = {"plain": "default", "mounts": "default", "long": "slow", "docker::mounts": "docker"}
        arguments = ["--suite=default", "--known-suites=default docker", "--host-network", f"--logs={self.directory}"]
        with (
            mock.patch("run_tests.find_binaries", return_value=[Binary("a/b", str(executable), ROOT, tests)]),
            mock.patch("signal.signal"),
            mock.patch("sys.argv", ["run_tests.py", *arguments, *options]),
            contextlib.redirect_stdout(io.StringIO()) as report,
        ):
            return run_tests.main(), report.getvalue().splitlines()[-1]

    def test_rust_tests_of_other_suites_do_not_count_as_skipped(self):
        result = self.rust_tests("--unavailable", "mounts", "FUSE is missing")

        self.assertEqual(result, (0, "default: 1 passed, 0 failed, 1 skipped"))
        expected = ["suite: 1 passed, 0 failed, 1 skipped", "  1 skipped: FUSE is missing"]
        self.assertEqual(self.summary(suite=0), (0, expected))

    def test_the_slow_suite_fails_if_it_lists_a_missing_test_or_one_of_another_suite(self):
        with (
            mock.patch("rust_binaries.slow_tests", return_value={"a/b long", "a/b renamed", "a/b docker::mounts"}),
            self.assertRaisesRegex(SystemExit, "slow-tests.txt: a/b docker::mounts, a/b renamed$"),
        ):
            self.rust_tests("--suite=slow")

    def test_a_suite_fails_if_all_of_its_rust_tests_are_skipped(self):
        with self.assertRaisesRegex(SystemExit, "no test"):
            self.rust_tests("--unavailable", ".", "FUSE is missing")

        expected = ["suite: 0 passed, 1 failed, 2 skipped", "  2 skipped: FUSE is missing"]
        self.assertEqual(self.summary(suite=1), (1, expected))

    def test_python_tests_are_counted(self):
        (self.directory / "test_example.py").write_text(PYTHON_TESTS)
        command = [sys.executable, "-B", ROOT / "scripts/run_python_tests.py"]
        status = subprocess.run(command, cwd=self.directory, check=False, capture_output=True).returncode

        self.assertEqual(status, 1)
        expected = ["suite: 1 passed, 1 failed, 1 skipped", "  1 skipped: swap is missing"]
        self.assertEqual(self.summary(suite=status), (1, expected))

    def test_a_hung_python_test_is_named_and_cleaned_up(self):
        (self.directory / "test_example.py").write_text(HUNG_PYTHON_TESTS)
        command = [sys.executable, "-B", ROOT / "scripts/run_python_tests.py"]
        environment = {**os.environ, "ATOLL_TEST_TIMEOUT_S": "0.5"}
        result = subprocess.run(
            command, cwd=self.directory, env=environment, check=False, capture_output=True, text=True, timeout=30
        )

        self.assertNotEqual(result.returncode, 0)
        self.assertIn("test_example.Tests.test_hangs has not finished after 0.5 s", result.stderr)
        self.assertEqual(result.stdout, "cleaned up\n")
        # The test and its hung cleanup each count as a failure.
        self.assertEqual(self.summary(suite=1), (1, ["suite: 1 passed, 2 failed, 0 skipped"]))

    def test_the_counts_of_several_scripts_add_up(self):
        self.shell("count_passed; count_skipped 'the chart' 'helm is missing'")
        self.shell("count_passed 2")

        expected = ["suite: 3 passed, 0 failed, 1 skipped", "  1 skipped: the chart, because helm is missing"]
        self.assertEqual(self.summary(suite=0), (0, expected))

    def test_a_script_that_exits_early_counts_as_a_failure(self):
        self.shell("count_passed")

        self.assertEqual(self.summary(suite=2), (1, ["suite: 1 passed, 1 failed, 0 skipped"]))

    def test_a_suite_that_counts_nothing_fails(self):
        self.shell("count_passed")
        status, lines = self.summary(suite=0, silent=0)

        self.assertEqual(status, 1)
        self.assertEqual(lines[1:], ["silent: 0 passed, 1 failed, 0 skipped", "all: 1 passed, 1 failed, 0 skipped"])
