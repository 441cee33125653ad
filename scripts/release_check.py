#!/usr/bin/env python3
"""Runs every test suite on the files of a release, checks for advisories, and prints each step's result.

Run it again to resume: it repeats only the steps that have not passed for these files.
The exit status is 0 if all steps passed, 1 if any failed, and 2 if any did not run.
"""

import argparse
import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path

import suite_results

ROOT = Path(__file__).resolve().parents[1]
PASSED, FAILED, NOT_RUN = "passed", "FAILED", "NOT RUN"
# The steps that are not suites. Each exits with 2 if it cannot run, and may end with a line "summary: TEXT".
SCRIPTS = {
    "files": "scripts/artifacts.sh",
    "advisories": "scripts/advisories.py",
    "newest_clients": "scripts/newest_clients.py",
    "fresh_clone": "scripts/fresh_clone.sh",
}
# These variables change how much a suite tests, so the report shows them.
SUITE_OPTIONS = {
    "soak": ["ATOLL_SOAK_OPTIONS", "ATOLL_SOAK_MINUTES"],
    "scale": ["ATOLL_SCALE_OPTIONS"],
    "stopped": ["ATOLL_STOPPED_COUNT"],
    "benchmarks": ["ATOLL_BENCHMARKS_OPTIONS"],
}


@dataclass
class Result:
    status: str
    summary: str
    notes: list[str] = field(default_factory=list)
    seconds: int = 0
    commit: str = ""
    # The failed attempts with these files, including this one.
    failures: int = 0


def verify(directory: Path, public_key: Path) -> str:
    """Checks the signature and the checksums, and returns an ID of the release's contents."""
    commands = [
        ["openssl", "dgst", "-sha256", "-verify", str(public_key), "-signature", "SHA256SUMS.sig", "SHA256SUMS"],
        ["sha256sum", "--check", "--strict", "--quiet", "SHA256SUMS"],
    ]
    for command in commands:
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        if result.returncode:
            sys.exit(f"error: {directory} is not an intact, signed release:\n{result.stdout}{result.stderr}")
    return hashlib.sha256((directory / "SHA256SUMS").read_bytes()).hexdigest()[:12]


def judge_suite(report: list[str], last_error: str) -> Result:
    """`report` is the suite's exit code and its counts, or nothing if the build or a fixture has failed."""
    if not report:
        return Result(NOT_RUN, f"its preparation failed: {last_error}")
    counts, reasons = suite_results.parse(report[1:])
    notes = [f"{count} skipped: {reason}" for reason, count in reasons.items()]
    if report[0] == "0" and counts["skipped"] and not counts["passed"] and not counts["failed"]:
        return Result(NOT_RUN, "all of its tests were skipped", notes)
    if report[0] != "0" or not counts["passed"]:
        counts["failed"] = max(counts["failed"], 1)
    summary = ", ".join(f"{counts[outcome]} {outcome}" for outcome in suite_results.OUTCOMES)
    return Result(FAILED if counts["failed"] else PASSED, summary, notes)


def run_step(step: str, directory: Path, state: Path) -> Result:
    log, report = state / f"{step}.log", state / f"{step}.report"
    report.unlink(missing_ok=True)
    environment = os.environ | {"ATOLL_ARTIFACTS": str(directory), "ATOLL_TEST_REPORT": str(report)}
    environment.pop("ATOLL_TEST_FILTER", None)
    command = [SCRIPTS[step]] if step in SCRIPTS else ["deploy/test.sh", step]
    with log.open("w") as output:
        code = subprocess.call(
            command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    lines = [line.strip() for line in log.read_text(errors="replace").splitlines() if line.strip()]
    if step in SCRIPTS:
        status = {0: PASSED, 2: NOT_RUN}.get(code, FAILED)
        summary = lines[-1].partition("summary: ")[2] if lines else ""
        return Result(status, summary, [] if status == PASSED else lines[-6:])
    result = judge_suite(report.read_text().splitlines() if report.exists() else [], lines[-1] if lines else "")
    for name in SUITE_OPTIONS.get(step, []):
        if options := os.environ.get(name):
            result.notes.append(f"with {name}={options}")
    return result


def load(state: Path, step: str) -> Result:
    path = state / f"{step}.json"
    return Result(**json.loads(path.read_text())) if path.exists() else Result(NOT_RUN, "it has not been started")


def save(state: Path, step: str, result: Result) -> None:
    partial = state / "partial"
    partial.write_text(json.dumps(asdict(result)))
    partial.replace(state / f"{step}.json")


def describe(step: str, result: Result, commit: str) -> str:
    duration = f"{result.seconds // 60}:{result.seconds % 60:02}" if result.commit else ""
    notes = result.notes + ([f"with the tests of {result.commit}"] if result.commit not in ("", commit) else [])
    if earlier := result.failures - (result.status == FAILED):
        notes.append(f"earlier attempts that failed: {earlier}; see {step}.failed-*.log")
    return "\n    ".join([f"{step:14} {result.status:8} {duration:>6}  {result.summary}".rstrip(), *notes])


def output_of(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the output of deploy/release.sh")
    parser.add_argument("steps", nargs="*", help="run these steps, even if they have passed")
    parser.add_argument("--skip", action="append", default=[], metavar="STEP", help="do not run this step now")
    parser.add_argument("--report", action="store_true", help="only print the results so far")
    parser.add_argument("--public-key", type=Path, help="the expected key; default: the key in the directory")
    options = parser.parse_intermixed_args()
    steps = [*SCRIPTS, *(line.split()[0] for line in output_of("deploy/test.sh", "--list").splitlines())]
    if unknown := {*options.steps, *options.skip}.difference(steps):
        parser.error(f"there is no step {min(unknown)}; the steps are: {' '.join(steps)}")
    if not options.directory.is_dir():
        parser.error(f"{options.directory} is not a directory")
    directory = options.directory.resolve()
    release = verify(directory, (options.public_key or directory / "atoll-release.pub").resolve())
    commit = output_of("git", "describe", "--always", "--dirty", "--exclude=*")
    state = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release-check" / release
    state.mkdir(parents=True, exist_ok=True)

    if not options.report:
        with (state.parent / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                sys.exit("error: another release check is running; --report shows its results so far")
            for step in options.steps or [step for step in steps if load(state, step).status != PASSED]:
                if step in options.skip:
                    continue
                print(f"running {step}; its log is {state / step}.log", file=sys.stderr, flush=True)
                failures = load(state, step).failures
                save(state, step, Result(NOT_RUN, "it has not finished", failures=failures))
                started = time.monotonic()
                result = run_step(step, directory, state)
                result.seconds, result.commit = round(time.monotonic() - started), commit
                result.failures = failures + (result.status == FAILED)
                if result.status == FAILED:
                    shutil.copy(state / f"{step}.log", state / f"{step}.failed-{result.failures}.log")
                save(state, step, result)
                print(describe(step, result, commit), file=sys.stderr, flush=True)

    results = {step: load(state, step) for step in steps}
    print(f"\nRelease {release}, with the tests of {commit}:")
    print(*(describe(step, result, commit) for step, result in results.items()), sep="\n")
    statuses = {result.status for result in results.values()}
    return 1 if FAILED in statuses else 2 if NOT_RUN in statuses else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("\nInterrupted. Run the same command to resume.")
