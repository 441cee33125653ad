"""Finds the workspace's test binaries, and the suite that each of their tests declares.

CONTRIBUTING.md describes the declarations.
"""

import functools
import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

UNPRIVILEGED, DEFAULT, SLOW = "unprivileged", "default", "slow"
SLOW_TESTS = Path(__file__).with_name("slow-tests.txt")
IGNORED = re.compile(r"^test (\S+)(?: - should panic)? +\.\.\. ignored(?:, (.+))?$", re.MULTILINE)


@dataclass(frozen=True)
class Binary:
    name: str
    executable: str
    directory: Path
    # Each test's name and suite.
    tests: dict[str, str]


def find_binaries(cargo_options: list[str], known_suites: list[str]) -> list[Binary]:
    command = ["cargo", "build", *cargo_options, "--quiet", "--message-format=json"]
    binaries = []
    for line in subprocess.check_output(command, text=True).splitlines():
        message = json.loads(line)
        if message.get("executable") and message["profile"]["test"]:
            executable = message["executable"]
            manifest = Path(message["manifest_path"])
            package = re.findall(r'^name = "(.+)"$', manifest.read_text(), re.MULTILINE)[0]
            target = message["target"]["name"] if "test" in message["target"]["kind"] else "unit"
            name = f"{package}/{target}"
            reasons = ignore_reasons(executable)
            tests = {test: suite_of(name, test, reason, known_suites) for test, reason in reasons.items()}
            binaries.append(Binary(name, executable, manifest.parent, tests))
    return binaries


def ignore_reasons(executable: str) -> dict[str, str | None]:
    """Returns each test's reason for being ignored, which may be empty, or `None` if it is not ignored."""
    tests, ignored = list_tests(executable), set(list_tests(executable, "--ignored"))
    # Only a run prints the reasons. This one skips every test that would execute.
    exclusions = [f"--skip={test}" for test in tests if test not in ignored]
    reasons = dict(IGNORED.findall(subprocess.check_output([executable, "--exact", *exclusions], text=True)))
    return {test: reasons[test] if test in ignored else None for test in tests}


def list_tests(executable: str, *options: str) -> list[str]:
    listing = subprocess.check_output([executable, "--list", *options], text=True)
    return re.findall(r"^(.+): test$", listing, re.MULTILINE)


def suite_of(binary: str, test: str, ignore_reason: str | None, known_suites: list[str]) -> str:
    if ignore_reason is None:
        return UNPRIVILEGED
    if suite := ignore_reason.partition("deploy/test.sh ")[2]:
        if suite not in known_suites:
            sys.exit(f"error: {binary} {test} would never run, because no suite '{suite}' runs Rust tests")
        return suite
    # libtest-mimic has no reasons, so `Suite::test` starts the test's path with its suite.
    if not ignore_reason and (prefix := test.partition("::")[0]) in known_suites:
        return prefix
    return SLOW if f"{binary} {test}" in slow_tests() else DEFAULT


@functools.cache
def slow_tests() -> frozenset[str]:
    return frozenset(line for line in SLOW_TESTS.read_text().splitlines() if line and not line.startswith("#"))


def check_slow_tests(binaries: list[Binary]) -> None:
    """Exits if the list is outdated. A renamed test has returned to the default suite."""
    tests = {f"{binary.name} {test}" for binary in binaries for test, suite in binary.tests.items() if suite == SLOW}
    if unknown := sorted(slow_tests() - tests):
        sys.exit(f"error: rename or remove these tests in {SLOW_TESTS}: {', '.join(unknown)}")
