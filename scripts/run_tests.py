"""Runs one suite of the Rust tests, with several test binaries at a time.

`cargo test` runs one binary at a time, although most integration tests wait for timers. cargo-nextest runs each test
in a process of its own, which rules out tests that share a cluster. This runner schedules *jobs*: a job is a binary,
or the part of a binary that shares a cluster. Each job gets its own network namespace, so jobs cannot compete for
ports, addresses or firewall rules.
"""

import argparse
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

import parity
from rust_binaries import DEFAULT, SLOW, UNPRIVILEGED, Binary, check_slow_tests, find_binaries
from suite_results import record

# A job is stopped when none of its tests has started or finished for this long. ATOLL_TEST_TIMEOUT_S overrides it.
TIMEOUT_S = 10 * 60
SUITE_TIMEOUTS_S = {
    "default": 6 * 60,
    # The test of Git LFS allows itself 15 minutes.
    "slow": 16 * 60,
    # These tests allow one command 20 and 25 minutes.
    "integrations": 30 * 60,
    "toolchains": 30 * 60,
    # On two cores, a backup scenario or the simulation of 200 nodes can take over ten minutes.
    "faults": 20 * 60,
    "scale": 20 * 60,
    # This includes the longest model-based test of `faults`.
    "gvisor_parity": 40 * 60,
    # Each start of a sandbox boots an emulated guest.
    "vm_parity": 60 * 60,
}
# How long a job has to stop its clusters after SIGTERM, and to exit after SIGKILL.
STOP_TIMEOUT_S = 30
LOG_LINES_SHOWN = 400

# Binaries that are split into several jobs, with the function that maps a test to its job.
SPLIT: dict[str, Callable[[str], str]] = {
    "atoll-node/e2e": lambda test: re.sub(r"\b(embedded|on_gvisor)::.*", r"\1", test.rpartition("::")[0]),
    "atoll-chaos-tests/real": lambda test: test,
    "atoll-runner-tests/embedded": lambda test: "exhaustion" if "exhaustion_of_" in test else "",
}
# These jobs run alone, after all other tests.
EXCLUSIVE = [
    # It exhausts the host's memory and disk on purpose, which can cost another job's cluster its Raft leader.
    "atoll-runner-tests/embedded exhaustion",
    # Its sandboxes start hundreds of processes within the SDK's timeouts, and would yield the CPU to another job.
    "atoll-node/e2e gvisor",
]
# The longest jobs start first, so that none of them runs alone at the end.
LONGEST = [
    "atoll-node/e2e embedded",
    "atoll-node/e2e on_gvisor",
    "atoll-runner-tests/embedded",
    "atoll-daemon/toolbox",
    "atoll-runtime/unit",
    "atoll-node/e2e",
]
# These jobs mostly wait for one-minute timers. They share an extra slot, which opens once the busiest job is done.
MOSTLY_IDLE = ["atoll-node/e2e queue", "atoll-chaos-tests/real timers_fire_on_time_after_owner_loss"]
BUSIEST = "atoll-node/e2e embedded"

IN_NEW_NETWORK = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
AS_NOBODY = [str(Path(__file__).with_name("as_nobody.sh"))]
SUMMARY = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed;", re.MULTILINE)
# With one thread, a harness prints this when a test starts, and the result later. Otherwise it prints both together.
TEST_LINE = re.compile(r"^test (\S+)(?: - should panic)? +\.\.\. ", re.MULTILINE)
TEST_RESULT = re.compile(r"^(ok|FAILED)$", re.MULTILINE)


@dataclass(frozen=True)
class Job:
    name: str
    command: list[str]
    directory: Path
    tests: frozenset[str]


@dataclass(frozen=True)
class Exit:
    code: int
    cpu_s: float
    # The tests that were unfinished when the job reached its timeout.
    hung: list[str]
    # The job's process ID, if the process has survived SIGKILL.
    survivor: int | None = None


@dataclass(frozen=True)
class Result:
    job: Job
    passed: int
    failed: int
    output: str = ""


@contextlib.contextmanager
def replaced(built: Path, substitute: Path) -> Iterator[None]:
    """Puts another binary at the path that cargo has compiled into the tests.

    If this process is killed, the next build restores the path, because it is only a link to cargo's own copy.
    """
    original = built.with_suffix(".built")
    original.unlink(missing_ok=True)
    built.rename(original)
    try:
        shutil.copy(substitute, built)
        yield
    finally:
        original.replace(built)


def plan(binary: Binary, selected: list[str], prefix: list[str]) -> list[Job]:
    groups = defaultdict(set)
    for test in selected:
        group = SPLIT[binary.name](test) if binary.name in SPLIT else ""
        groups[UNPRIVILEGED if binary.tests[test] == UNPRIVILEGED else group].add(test)
    # The tests that regenerate files must be able to write to the checkout.
    drops_root = os.geteuid() == 0 and not any(re.match("ATOLL_(UPDATE|WRITE)_", name) for name in os.environ)
    jobs = []
    for group, tests in groups.items():
        # libtest-mimic accepts only one filter, but any number of exclusions.
        exclusions = [f"--skip={test}" for test in binary.tests if test not in tests]
        user = AS_NOBODY if group == UNPRIVILEGED and drops_root else []
        command = [*prefix, *user, binary.executable, "--include-ignored", "--exact", *exclusions]
        jobs.append(Job(f"{binary.name} {group}".strip(), command, binary.directory, frozenset(tests)))
    return jobs


def is_exclusive(job: Job) -> bool:
    """A job inside a sandbox runs alone, because the nodes of other jobs would get the CPU before it."""
    return job.name in EXCLUSIVE or parity.IN_SANDBOX in job.command


def start_order(job: Job) -> tuple[int, str]:
    return next((rank for rank, name in enumerate(LONGEST) if job.name.startswith(name)), len(LONGEST)), job.name


class Runner:
    def __init__(self, logs: Path, timeout_s: float) -> None:
        self.logs = logs
        self.timeout_s = timeout_s
        self.interrupted = threading.Event()

    def run_all(self, jobs: list[Job], slots: int) -> list[Result]:
        exclusive = [job for job in jobs if is_exclusive(job)]
        mostly_idle = [job for job in jobs if job.name in MOSTLY_IDLE and slots > 1]
        regular = sorted((job for job in jobs if job not in exclusive + mostly_idle), key=start_order)
        with ThreadPoolExecutor(slots) as pool:
            futures = [(job, pool.submit(self.run, job)) for job in regular]
            wait([future for job, future in futures if job.name == BUSIEST])
            results = [self.run(job) for job in mostly_idle]
        results += [future.result() for _, future in futures]
        return results + [self.run(job) for job in exclusive]

    def run(self, job: Job) -> Result:
        if self.interrupted.is_set():
            return Result(job, 0, 1)
        log = self.logs / (re.sub(r"\W+", "-", job.name) + ".log")
        started = time.monotonic()
        ended = self.execute(job, log)
        output = log.read_text(errors="replace")
        summaries = SUMMARY.findall(output)
        passed, failed = (sum(int(summary[column]) for summary in summaries) for column in range(2))
        if ended.code != 0 or len(job.tests) != passed + failed:
            failed = max(failed, 1)
        times = f"{time.monotonic() - started:4.0f} s {ended.cpu_s:4.0f} s CPU"
        report = [f"{'FAIL' if failed else 'ok':4} {times}  {job.name} ({passed} of {len(job.tests)} passed)"]
        if failed:
            report += excerpt(output)
            reason = "when the run was interrupted" if self.interrupted.is_set() else f"after {self.timeout_s:.0f} s"
            report += [f"test {test} ... FAILED: not finished {reason}" for test in ended.hung]
            if ended.survivor:
                report.append(
                    f"process {ended.survivor} has survived SIGKILL and is left behind; "
                    f"/proc/{ended.survivor}/task/*/stack shows where it is blocked"
                )
            report.append(f"---- exit code {ended.code}; the whole log is {log}")
        print("\n".join(report), flush=True)
        return Result(job, passed, failed, output)

    def execute(self, job: Job, log: Path) -> Exit:
        """Runs the job until it exits. Ends its process group on a timeout or an interrupt.

        A process in uninterruptible sleep survives SIGKILL, and is abandoned. It inherits none of the runner's
        descriptors, so a caller that reads the runner's output from a pipe does not wait for it either.
        """
        with log.open("wb") as output:
            process = subprocess.Popen(
                job.command,
                cwd=job.directory,
                env={**os.environ, "CARGO_MANIFEST_DIR": str(job.directory)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        progress = Progress(log)

        def unfinished() -> list[str]:
            return unfinished_tests(job.tests, log.read_text(errors="replace")) or [job.name]

        hung: list[str] = []
        signals = [signal.SIGTERM, signal.SIGKILL]
        next_signal_at = 0.0
        while True:
            pid, status, usage = os.wait4(process.pid, os.WNOHANG)
            if pid:
                process.returncode = os.waitstatus_to_exitcode(status)
                return Exit(process.returncode, usage.ru_utime + usage.ru_stime, hung)
            if not hung and progress.stalled_s() > self.timeout_s:
                hung = unfinished()
            if (hung or self.interrupted.is_set()) and time.monotonic() > next_signal_at:
                if not signals:
                    process.returncode = -signal.SIGKILL.value
                    return Exit(process.returncode, 0, hung or unfinished(), survivor=process.pid)
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signals.pop(0))
                next_signal_at = time.monotonic() + STOP_TIMEOUT_S
            time.sleep(0.05)


class Progress:
    """Follows a job's log, to tell how long ago a test last started or finished."""

    def __init__(self, log: Path) -> None:
        self.log = log
        self.offset = 0
        self.advanced_at = time.monotonic()

    def stalled_s(self) -> float:
        with self.log.open("rb") as output:
            output.seek(self.offset)
            added = output.read()
        self.offset += len(added)
        text = added.decode(errors="replace")
        if TEST_LINE.search(text) or TEST_RESULT.search(text):
            self.advanced_at = time.monotonic()
        return time.monotonic() - self.advanced_at


def unfinished_tests(tests: frozenset[str], output: str) -> list[str]:
    """Returns the test that has started without a result, or else all tests that the output does not mention."""
    lines = list(TEST_LINE.finditer(output))
    if lines and not TEST_RESULT.search(output[lines[-1].end() :]):
        return [lines[-1][1]]
    return sorted(tests - {line[1] for line in lines})


def excerpt(output: str) -> list[str]:
    """Returns the start of the failure report, which has the messages, without the lines about passed tests."""
    lines = [line for line in output.splitlines() if not line.endswith("... ok")]
    return lines[:LOG_LINES_SHOWN]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--suite", required=True)
    parser.add_argument("--known-suites", required=True, type=str.split)
    parser.add_argument("--filter", default="", help="run only the tests whose 'package/binary path' matches")
    parser.add_argument(
        "--unavailable",
        action="append",
        default=[],
        nargs=2,
        metavar=("REGEX", "REASON"),
        help="report the matching tests as skipped, because this machine lacks what they need",
    )
    parser.add_argument(
        "--isolation", metavar="LEVEL", help="run the shared kernel's tests at this level; see scripts/parity.py"
    )
    parser.add_argument("--logs", required=True, type=Path, help="the directory for each job's output")
    parser.add_argument("--host-network", action="store_true", help="run one job at a time, in the host's network")
    parser.add_argument("cargo_options", nargs="*")
    return parser.parse_args()


def is_selected(binary: Binary, test: str, arguments: argparse.Namespace) -> bool:
    suite, level = binary.tests[test], arguments.isolation
    if (suite, arguments.suite) == (UNPRIVILEGED, DEFAULT):
        suite = DEFAULT
    is_in_suite = parity.includes(level, binary.name, test, suite) if level else suite == arguments.suite
    return is_in_suite and bool(re.search(arguments.filter, f"{binary.name} {test}"))


def judge_parity(level: str, results: list[Result], skipped: set[str], is_filtered: bool) -> tuple[int, int, list[str]]:
    """Prints the verdict. Returns the counts of passed and failed tests, and a skip reason for each exception."""
    tally = parity.Tally(level, parity.read_exceptions(level), failed=set(skipped))
    for result in results:
        tally.add_job(result.job.name, result.job.tests, result.passed, result.failed, result.output)
    errors = tally.errors() + ([] if is_filtered else tally.errors_of_a_full_run())
    print(*tally.summary(), *(f"error: {error}" for error in errors), sep="\n")
    failed = max(len(tally.failed - tally.exceptions), 1) if errors else 0
    reason = f"known failures on {level}, which {parity.MANUAL_PAGE} lists"
    return len(tally.passed), failed, [reason] * len(tally.failed & tally.exceptions)


def main() -> int:
    arguments = parse_arguments()
    jobs: list[Job] = []
    skipped: set[str] = set()
    skip_reasons: list[str] = []
    unselected = 0
    binaries = find_binaries(arguments.cargo_options, arguments.known_suites)
    if arguments.suite == SLOW:
        check_slow_tests(binaries)
    for binary in binaries:
        selected = [test for test in binary.tests if is_selected(binary, test, arguments)]
        unselected += len(binary.tests) - len(selected)
        for test in selected.copy():
            name = f"{binary.name} {test}"
            if reason := next((reason for pattern, reason in arguments.unavailable if re.search(pattern, name)), None):
                print(f"skipped, because {reason}: {name}")
                skipped.add(test)
                skip_reasons.append(reason)
                selected.remove(test)
        network = [] if arguments.host_network or os.geteuid() != 0 else IN_NEW_NETWORK
        isolation = parity.command_prefix(binary.name, arguments.isolation) if arguments.isolation else []
        jobs += plan(binary, selected, network + isolation)
    if not jobs:
        record(0, 0, skip_reasons)
        sys.exit(f"error: no test of the suite '{arguments.suite}' is selected and can run on this machine")

    arguments.logs.mkdir(parents=True, exist_ok=True)
    timeout_s = SUITE_TIMEOUTS_S.get(arguments.suite, TIMEOUT_S)
    runner = Runner(arguments.logs, float(os.environ.get("ATOLL_TEST_TIMEOUT_S", timeout_s)))
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: runner.interrupted.set())
    slots = 1 if arguments.host_network else int(os.environ.get("ATOLL_TEST_JOBS", 2))
    with contextlib.ExitStack() as stack:
        if os.environ.get("ATOLL_ARTIFACTS"):
            built = Path(os.environ["CARGO_TARGET_DIR"], "debug/atoll")
            stack.enter_context(replaced(built, Path(os.environ["ATOLL_BINARY"])))
        results = runner.run_all(jobs, slots)

    passed = sum(result.passed for result in results)
    failed = sum(result.failed for result in results)
    for result in results:
        if result.failed:
            print(f"failed: {result.job.name}")
    if arguments.isolation:
        passed, failed, skip_reasons = judge_parity(arguments.isolation, results, skipped, bool(arguments.filter))
    print(f"{unselected} other tests belong to other suites or do not match the filter")
    print(f"{arguments.suite}: {passed} passed, {failed} failed, {len(skip_reasons)} skipped")
    record(passed, failed, skip_reasons)
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
