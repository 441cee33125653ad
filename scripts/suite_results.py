"""Collects the counts of each suite, and prints the summary at the end of deploy/test.sh.

    suite_results.py DIRECTORY SUITE=EXIT_CODE...

While a suite runs, ATOLL_TEST_RESULTS names its file in DIRECTORY. The test runners append to it with `record`, and
shell scripts with `count_passed` and `count_skipped` from deploy/lib.sh. Each line is `OUTCOME COUNT [REASON]`.
"""

import os
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

OUTCOMES = ("passed", "failed", "skipped")


def record(passed: int, failed: int, skip_reasons: Iterable[str]) -> None:
    """`skip_reasons` has an entry for each test that this machine cannot run."""
    if path := os.environ.get("ATOLL_TEST_RESULTS"):
        skips = (f"skipped 1 {' '.join(reason.split())}" for reason in skip_reasons)
        with open(path, "a") as file:
            print(f"passed {passed}", f"failed {failed}", *skips, sep="\n", file=file)


def parse(lines: Iterable[str]) -> tuple[Counter[str], Counter[str]]:
    """Returns a suite's counts by outcome, and its skipped tests by reason."""
    counts, reasons = Counter[str](), Counter[str]()
    for line in lines:
        outcome, count, *reason = line.split(maxsplit=2)
        counts[outcome] += int(count)
        if outcome == "skipped":
            reasons["".join(reason)] += int(count)
    return counts, reasons


def read(path: Path, exit_code: int) -> tuple[Counter[str], Counter[str]]:
    counts, reasons = parse(path.read_text().splitlines() if path.exists() else [])
    # A script stops at its first failure without counting it. A suite that ran nothing has failed too.
    if exit_code != 0 or not counts["passed"]:
        counts["failed"] = max(counts["failed"], 1)
    return counts, reasons


def describe(name: str, counts: Counter[str]) -> str:
    return f"{name}: " + ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES)


def summarize(directory: Path, exit_codes: dict[str, int]) -> int:
    total, failed = Counter[str](), []
    for suite, exit_code in exit_codes.items():
        counts, reasons = read(directory / suite, exit_code)
        print(describe(suite, counts))
        for reason, count in reasons.items():
            print(f"  {count} skipped: {reason}")
        total += counts
        if counts["failed"]:
            failed.append(suite)
    if len(exit_codes) > 1:
        print(describe("all", total))
    if failed:
        sys.stdout.flush()
        print(f"\nerror: failed suites: {' '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    suites = (argument.split("=") for argument in sys.argv[2:])
    sys.exit(summarize(Path(sys.argv[1]), {suite: int(exit_code) for suite, exit_code in suites}))
