#!/usr/bin/env python3
"""Measures two builds in turn, and fails if a row of bench/RESULTS.md has become worse.

Needs root, Docker, runsc in PATH and an otherwise idle machine. Raw tables and logs are kept in target/bench/compare/.
"""

import argparse
import os
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

import measure
from figures import Figure, format_quantity
from plan import SOURCES, STEPS
from raw_tables import ParseError

MAIN_STEPS = ["create-gvisor", "operations-gvisor", "create", "preview", "commit", "spread"]
PREVIOUS, CURRENT = "previous", "current"
COST_RATIO_MAX = 1.15
ROUNDS_MAX = 3


class StepFailed(Exception):
    pass


@dataclass(frozen=True)
class Comparison:
    key: str
    # One figure for each round.
    previous: list[Figure]
    current: list[Figure]

    @property
    def cost_ratio(self) -> float:
        """Above 1 if the current build is worse. Each round has its own ratio, because a machine's speed drifts."""
        ratio = median(new.value / old.value for old, new in zip(self.previous, self.current, strict=True))
        return 1 / ratio if self.current[0].unit == "/s" else ratio

    @property
    def is_regression(self) -> bool:
        return self.cost_ratio > COST_RATIO_MAX

    def __str__(self) -> str:
        old, new = (
            "; ".join(format_quantity(it.value, it.unit) for it in side) for side in (self.previous, self.current)
        )
        return f"| {self.key} | {old} | {new} | {self.cost_ratio:.2f} × | {'WORSE' if self.is_regression else 'ok'} |"


def compare(run: Callable[[str, int], dict[str, Figure]]) -> list[Comparison]:
    """`run` measures a build in a round. One round is enough unless it shows a regression."""
    runs: dict[str, list[dict[str, Figure]]] = {PREVIOUS: [], CURRENT: []}
    for number in range(ROUNDS_MAX):
        for build in (CURRENT, PREVIOUS) if number % 2 else (PREVIOUS, CURRENT):
            runs[build].append(run(build, number))
        old, new = runs[PREVIOUS], runs[CURRENT]
        rows = [Comparison(key, [it[key] for it in old], [it[key] for it in new]) for key in new[0]]
        if number == 0 and not any(row.is_regression for row in rows):
            break
    return rows


def extract(step: str, output: str) -> dict[str, Figure]:
    """Ignores the other references, so Docker needs no runsc."""
    return {key: replace(it, reference=None).extract(output) for key, it in SOURCES.items() if it.step == step}


def run_step(step: str, environments: dict[str, dict[str, str]], build: str, number: int) -> dict[str, Figure]:
    state, name = measure.State(measure.TARGET / "bench/compare"), f"{step}-{build}-{number + 1}"
    if not measure.wait_until_idle():
        print(f"warning: the machine is not idle before {name}", file=sys.stderr)
    tables = state.path(name, "md")
    if failure := measure.execute(STEPS[step], environments[build], tables, state.path(name, "log")):
        raise StepFailed(failure)
    try:
        return extract(step, tables.read_text())
    except ParseError as error:
        raise StepFailed(f"{error}; see {tables}") from None


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("steps", nargs="*", default=MAIN_STEPS, metavar="STEP", help="steps of bench/measure.py")
    parser.add_argument("--atoll", type=Path, required=True, help="the build to judge")
    parser.add_argument("--previous", type=Path, required=True, help="the build to compare with")
    parser.add_argument("--previous-gvisor", type=Path, help="the directory of that build's own runsc")
    parser.add_argument("--atoll-bench", type=Path, default=measure.TARGET / "release/atoll-bench", help="the client")
    parser.add_argument("--image-tree", type=Path, default=Path("/usr/local/go"), help="for the image steps")
    args = parser.parse_args()
    if unknown := set(args.steps).difference(STEPS):
        parser.error(f"there is no step {min(unknown)}; `bench/measure.py --help` lists the steps")
    for program in args.atoll, args.previous:
        if not program.is_file() or measure.is_debug_build(program):
            parser.error(f"{program} is missing or a debug build; compare two release builds")
    return args


def main() -> int:
    args = parse_arguments()
    current = measure.prepare({name: replace(STEPS[name], needs_runsc=False) for name in args.steps}, args)
    previous = current | {"ATOLL": str(args.previous.resolve())}
    if args.previous_gvisor:
        previous["PATH"] = f"{args.previous_gvisor.resolve()}:{os.environ['PATH']}"
    old, new = (measure.output_of(build["ATOLL"], "--version") for build in (previous, current))
    print(f"| Row | {old} | {new} | Cost ratio | Result |\n|---|---|---|---|---|", flush=True)
    problems = []
    for step in args.steps:
        try:
            rows = compare(partial(run_step, step, {PREVIOUS: previous, CURRENT: current}))
        except StepFailed as error:
            problems.append(f"{step} was not compared: {error}")
            continue
        print(*rows, sep="\n", flush=True)
        problems += [f"{row.key} is worse than in {old}" for row in rows if row.is_regression]
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    # A background job ignores SIGINT, and its steps would inherit that and could not be stopped.
    for stop_signal in signal.SIGINT, signal.SIGTERM:
        signal.signal(stop_signal, signal.default_int_handler)
    sys.exit(main())
