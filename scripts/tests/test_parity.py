"""Tests which tests the parity suites run, and when such a suite fails."""

import contextlib
import io
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import parity
import run_tests
from run_tests import Binary

TESTS = [f"test_{number}" for number in range(100)]
CONFIRM = 'echo "isolation level: $ATOLL_TEST_ISOLATION"'


class Selection(unittest.TestCase):
    def test_the_default_slow_e2b_and_model_based_tests_with_sandboxes_are_included(self):
        for binary, test, suite, expected in [
            (parity.END_TO_END, "embedded::cli_shows_entrypoint_logs", "default", True),
            (parity.END_TO_END, "embedded::toolbox_survives_fuzzing", "slow", True),
            (parity.END_TO_END, "e2b::embedded::python_sdk", "e2b", True),
            (parity.END_TO_END, "faults::durability::many_random_operations_match_the_model", "faults", True),
            (parity.END_TO_END, "faults::durability::a_thousand_operations_on_gvisor_match_the_model", "faults", False),
            (parity.TOOLBOX, "files::upload", "default", True),
            (parity.END_TO_END, "faults::durability::a_backup_restores_every_region", "faults", False),
            (parity.END_TO_END, "on_gvisor::processes_survive_a_node_drain", "default", False),
            (parity.END_TO_END, "cli_piped_output_matches_its_snapshot", "default", False),
            ("atoll-api/unit", "ids::tests::parse", "default", False),
        ]:
            self.assertEqual(parity.includes("gvisor", binary, test, suite), expected, test)

    def test_virtual_machines_run_only_the_features_that_involve_the_guest(self):
        for binary, test, expected in [
            (parity.TOOLBOX, "git::clone", True),
            (parity.TOOLBOX, "e2b::interpreter::python_runs_notebook_code", False),
            (parity.END_TO_END, "embedded::ssh_allocates_a_pty", True),
            (parity.END_TO_END, "durability::checkpoints_succeed_or_fail_visibly", True),
            (parity.END_TO_END, "durability::random_operations_match_the_model", False),
            (parity.END_TO_END, "embedded::list_filters_match_exactly", False),
        ]:
            self.assertEqual(parity.includes("vm", binary, test, "default"), expected, test)

    def test_exceptions_come_from_the_manuals_table_for_the_level(self):
        self.assertIn("embedded::a_sandbox_has_few_capabilities_and_a_seccomp_filter", parity.read_exceptions("gvisor"))
        self.assertEqual(parity.read_exceptions("other"), set())


class Verdict(unittest.TestCase):
    def run_suite(self, *options, failing=(), exceptions=(), passed=None, first=CONFIRM, last="true"):
        """Runs a binary that reports its results as libtest does. Returns the status and the runner's output."""
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        names = "".join(f"    {test}\n" for test in failing)
        passed = len(TESTS) - len(failing) if passed is None else passed
        report = f"failures:\n{names}\ntest result: done. {passed} passed; {len(failing)} failed;"
        executable = directory / "tests"
        executable.write_text(f"#!/bin/sh\n{first}\necho '{report}'\n{last}\nexit {len(failing)}")
        executable.chmod(0o755)
        binary = Binary(parity.END_TO_END, str(executable), directory, dict.fromkeys(TESTS, "default"))
        arguments = ["--suite=parity", "--isolation=gvisor", "--known-suites=", "--host-network", f"--logs={directory}"]
        with (
            mock.patch("run_tests.find_binaries", return_value=[binary]),
            mock.patch("parity.read_exceptions", return_value=set(exceptions)),
            mock.patch.dict(os.environ, ATOLL_TEST_RESULTS=str(directory / "results")),
            mock.patch("signal.signal"),
            mock.patch("sys.argv", ["run_tests.py", *arguments, *options]),
            contextlib.redirect_stdout(io.StringIO()) as output,
        ):
            return run_tests.main(), output.getvalue()

    def assert_outcome(self, outcome, status, *lines):
        self.assertEqual(outcome[0], status, outcome[1])
        for line in lines:
            self.assertIn(line, outcome[1])

    def test_listed_failures_are_accepted_down_to_the_required_share(self):
        outcome = self.run_suite(failing=TESTS[:2], exceptions=TESTS[:2])

        self.assert_outcome(outcome, 0, "98 of 100 tests (98.0 %) pass on gvisor", "98 passed, 0 failed, 2 skipped")

    def test_too_many_listed_failures_fail_the_suite(self):
        self.assert_outcome(self.run_suite(failing=TESTS[:3], exceptions=TESTS[:3]), 1, "fewer than 98 %")

    def test_an_unlisted_failure_fails_the_suite(self):
        self.assert_outcome(self.run_suite(failing=["test_7"]), 1, "error: test_7 has not passed")

    def test_a_skipped_test_counts_as_a_failure(self):
        outcome = self.run_suite("--unavailable", "test_7$", "FUSE is missing", passed=99)

        self.assert_outcome(outcome, 1, "99 of 100 tests", "error: test_7 has not passed")

    def test_a_job_must_confirm_the_level(self):
        for first in ["true", "echo isolation level: shared-kernel"]:
            self.assert_outcome(self.run_suite(first=first), 1, "0 of 100 tests", "has not confirmed")

    def test_a_job_that_crashes_or_omits_a_test_fails_the_suite(self):
        for outcome in [self.run_suite(last="exit 9"), self.run_suite(passed=99)]:
            self.assert_outcome(outcome, 1, "has not finished normally")

    def test_outdated_exceptions_are_named(self):
        self.assert_outcome(self.run_suite(exceptions=["test_7"]), 0, "passed, but is listed")
        self.assert_outcome(self.run_suite(exceptions=["removed"]), 1, "lists removed, which is not in the suite")

    def test_a_filtered_run_has_no_required_share(self):
        outcome = self.run_suite("--filter=test_[12]$", failing=["test_1"], exceptions=["test_1", "test_3"], passed=1)

        self.assert_outcome(outcome, 0, "1 of 2 tests (50.0 %)")
