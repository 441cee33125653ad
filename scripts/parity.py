"""Selects the shared kernel's tests that also run at another isolation level, and judges their results.

docs/internals/parity-tests.md describes the rules. Its tables are the only list of the tests that may fail.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

REQUIRED_PERCENT = {"gvisor": 98, "vm": 95}
MANUAL_PAGE = "docs/internals/parity-tests.md"
ROOT = Path(__file__).parents[1]
IN_SANDBOX = str(ROOT / "scripts/run_in_sandbox.sh")

END_TO_END = "atoll-node/e2e"
TOOLBOX = "atoll-daemon/toolbox"
SUITES = ("default", "slow", "e2b")
# The long runs of the model-based test, from the suite `faults`.
MODEL_BASED = re.compile(r"faults::durability::(\w+_match_the_model|every_save_survives_the_loss_of_its_node)")
# These tests use mock nodes or read source files. They would pass at any level, and so inflate the share.
WITHOUT_SANDBOXES = re.compile(r"cli_\w+|durability::the_model_covers_every_operation|imports::\w+")
# These tests choose gVisor themselves. Each has a twin on the shared kernel, or compares the two levels.
ALREADY_ON_GVISOR = re.compile(r"^on_gvisor::|::levels::|_on_gvisor(_match_the_model)?$|::random_operations_match")
# An emulated guest takes several CPU-seconds to boot, so `vm` runs only the end-to-end tests of the features that pass
# through the guest or read its disk. A test's name must contain one of these.
GUEST_FEATURES = re.compile(
    r"toolbox_is|of_the_toolbox|commands::|python_sdk_scenario|from_a_dockerfile"
    r"|preview|websocket|server_sent|large_bodies|files_upload|::ssh_|scp_|services_|::secret|egress|network_rules"
    r"|::volume|share_a_bucket|stop_and_start|disks_grow|checkpoint|fork_|forks_|running_sandbox|durability::|failover"
    r"|sudo_|seccomp|the_daemon|daemon_port|neighbours|linked_sandboxes|exhaustion|outlives|runner_crash"
)
# These toolbox tests generate load or start large programs. Under emulation, they take minutes or miss their deadlines.
TOO_SLOW_TO_EMULATE = re.compile(r"\b(abuse|background|charts|interpreter|lsp)::|ts_node")

# Both test harnesses list the failed tests like this, just before their summary.
FAILURE_LIST = re.compile(r"^failures:\n((?:    \S+\n)+)\s*^test result: ", re.MULTILINE)


def includes(level: str, binary: str, test: str, suite: str) -> bool:
    if binary not in (END_TO_END, TOOLBOX) or WITHOUT_SANDBOXES.fullmatch(test):
        return False
    if ALREADY_ON_GVISOR.search(test):
        return False
    if level == "vm" and (TOO_SLOW_TO_EMULATE.search(test) if binary == TOOLBOX else not GUEST_FEATURES.search(test)):
        return False
    return suite in SUITES or bool(MODEL_BASED.fullmatch(test))


def command_prefix(binary: str, level: str) -> list[str]:
    """The end-to-end tests start clusters at the level. The toolbox tests start daemons on their own kernel."""
    if binary == TOOLBOX:
        return [IN_SANDBOX, level]
    return ["env", f"ATOLL_TEST_ISOLATION={level}"]


def read_exceptions(level: str) -> set[str]:
    """Returns the first column of the manual's table for this level."""
    _, _, rest = (ROOT / MANUAL_PAGE).read_text().partition(f"\n## Exceptions on `{level}`\n")
    return set(re.findall(r"^\| `(\S+)` \| \S", rest.partition("\n## ")[0], re.MULTILINE))


@dataclass
class Tally:
    level: str
    exceptions: set[str]
    passed: set[str] = field(default_factory=set)
    # Skipped tests, and those of a job without a valid result, count as failed.
    failed: set[str] = field(default_factory=set)
    # A job without a valid result fails the run, even if all of its tests are exceptions.
    job_errors: list[str] = field(default_factory=list)

    def add_job(self, name: str, tests: frozenset[str], passed: int, failed: int, output: str) -> None:
        """`passed` and `failed` are the runner's counts, in which a crash or a timeout is a failure too."""
        failures = {test for names in FAILURE_LIST.findall(output) for test in names.split()} & tests
        if (passed, failed) != (len(tests - failures), len(failures)):
            error = "has not finished normally"
        elif f"isolation level: {self.level}\n" not in output:
            error = f"has not confirmed that its sandboxes run on {self.level}"
        else:
            self.passed |= tests - failures
            self.failed |= failures
            return
        self.job_errors.append(f"the job {name} {error}, so none of its tests counts as passed")
        self.failed |= tests

    def summary(self) -> list[str]:
        total = len(self.passed) + len(self.failed)
        # Round down, so that a share just below the limit does not look sufficient.
        percent = 1000 * len(self.passed) // total / 10
        return [
            *(f"listed exception: {test}" for test in sorted(self.failed & self.exceptions)),
            *(f"passed, but is listed in {MANUAL_PAGE}: {test}" for test in sorted(self.passed & self.exceptions)),
            f"{len(self.passed)} of {total} tests ({percent} %) pass on {self.level}",
        ]

    def errors(self) -> list[str]:
        unlisted = sorted(self.failed - self.exceptions)
        return self.job_errors + [f"{test} has not passed, and {MANUAL_PAGE} does not list it" for test in unlisted]

    def errors_of_a_full_run(self) -> list[str]:
        """Returns the errors that only a run without a filter can detect."""
        tests = self.passed | self.failed
        errors = [f"{MANUAL_PAGE} lists {test}, which is not in the suite" for test in sorted(self.exceptions - tests)]
        required = REQUIRED_PERCENT[self.level]
        if 100 * len(self.passed) < required * len(tests):
            errors.append(f"fewer than {required} % of the tests pass on {self.level}")
        return errors
