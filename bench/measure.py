#!/usr/bin/env python3
"""Measures a release for bench/RESULTS.md, and prints the table. Needs root and an otherwise idle machine.

    bench/measure.py --atoll FILE --save           runs the steps that have not passed for this binary
    bench/measure.py --atoll FILE --save STEP...   repeats these steps

The steps on gVisor need the same runsc in PATH and in Docker (`dockerd --add-runtime runsc=FILE`).
The image steps need docker-registry, skopeo and busybox-static. The fsync step needs 22 GiB in TMPDIR,
database-tenfold needs 35 GiB, and database-postgresql needs micromamba.
Raw tables and logs are kept in target/bench/. The exit status is 1 if a figure is missing.
"""

import argparse
import contextlib
import fcntl
import hashlib
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

import figures
import render
from figures import Figure, Results
from plan import SOURCES, STEPS, Step
from raw_tables import ParseError

ROOT = Path(__file__).resolve().parents[1]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# A step is stopped after this multiple of its estimate, plus the time to install packages.
TIMEOUT_FACTOR, INSTALL_S = 4, 300
STOP_TIMEOUT_S = 660
# A step waits this long for the machine to use less than this share of its CPU time.
IDLE_TIMEOUT_S, IDLE_CPU_SHARE, IDLE_SAMPLE_S = 60, 0.1, 2
# These variables of bench/run.sh would change what the steps measure.
IGNORED_VARIABLES = ["RUNTIME", "MANY", "SMOKE"]
# Only a build with debug assertions contains this message of Rust's standard library.
DEBUG_MESSAGE = b"unsafe precondition(s) violated"
REFERENCES = {
    "Docker": "docker version --format {{.Server.Version}}",
    "etcd": "etcd --version",
    "nginx": "nginx -v",
    "OpenSSH": "ssh -V",
}


@dataclass
class Outcome:
    # Empty if the step has passed.
    error: str
    date: str = ""
    seconds: int = 0
    was_busy: bool = False
    had_debug_client: bool = False


class State:
    """The directory with each step's outcome, raw tables and log, for one binary."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)

    def path(self, name: str, extension: str) -> Path:
        return self.directory / f"{name}.{extension}"

    def load(self, step: str) -> Outcome:
        path = self.path(step, "json")
        return Outcome(**json.loads(path.read_text())) if path.exists() else Outcome("it has not been started")

    def save(self, step: str, outcome: Outcome) -> None:
        partial = self.directory / "partial"
        partial.write_text(json.dumps(asdict(outcome)))
        partial.replace(self.path(step, "json"))

    def pending(self, steps: dict[str, Step]) -> list[str]:
        return [name for name in steps if self.load(name).error]


def output_of(*command: str | Path) -> str:
    """Returns both output streams, or nothing if the command fails."""
    try:
        return subprocess.check_output(command, cwd=ROOT, stderr=subprocess.STDOUT, text=True).strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def wait_until_idle() -> bool:
    """Samples the CPU time, because the load average stays high for minutes after a step."""

    def ticks() -> tuple[int, int]:
        counts = [int(count) for count in Path("/proc/stat").read_text().split()[1:9]]
        return counts[3], sum(counts)

    os.sync()
    for _ in range(IDLE_TIMEOUT_S // IDLE_SAMPLE_S):
        idle_before, total_before = ticks()
        time.sleep(IDLE_SAMPLE_S)
        idle, total = ticks()
        if idle - idle_before >= (1 - IDLE_CPU_SHARE) * (total - total_before):
            return True
    return False


def stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupts the step as Ctrl-C would, so that it removes its cluster."""
    os.killpg(process.pid, signal.SIGINT)
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)


def execute(step: Step, environment: dict[str, str], tables: Path, log: Path) -> str:
    """Returns why the step failed, or nothing."""
    timeout_s = TIMEOUT_FACTOR * 60 * step.minutes + INSTALL_S
    with tempfile.TemporaryDirectory(prefix="atoll-measure-") as scratch, tables.open("w") as out, log.open("w") as err:
        # This directory becomes the root of an image.
        os.chmod(scratch, 0o755)
        command = ["bash", "-euo", "pipefail", "-c", step.command]
        variables = environment | {"SCRATCH": scratch}
        with subprocess.Popen(
            command, cwd=ROOT, env=variables, stdin=subprocess.DEVNULL, stdout=out, stderr=err, start_new_session=True
        ) as process:
            try:
                return f"it exited with status {status}; see {log}" if (status := process.wait(timeout_s)) else ""
            except subprocess.TimeoutExpired:
                return f"it was stopped after {timeout_s:.0f} s; see {log}"
            finally:
                if process.returncode is None:
                    stop(process)


def run_steps(state: State, steps: dict[str, Step], environment: dict[str, str], settle: Callable[[], bool]) -> None:
    has_debug_client = is_debug_build(Path(environment["ATOLL_BENCH"]))
    for name, step in steps.items():
        print(f"running {name}, about {step.minutes:g} min", file=sys.stderr, flush=True)
        state.save(name, Outcome("it has not finished"))
        was_busy, start = not settle(), time.monotonic()
        error = execute(step, environment, state.path(name, "md"), state.path(name, "log"))
        seconds, today = round(time.monotonic() - start), time.strftime("%Y-%m-%d", time.gmtime())
        state.save(name, Outcome(error, today, seconds, was_busy, has_debug_client and "run.sh" in step.command))
        print(f"    {seconds} s: {error or 'passed'}", file=sys.stderr, flush=True)


def collect(state: State) -> tuple[dict[str, Figure | None], list[str]]:
    """Returns all figures, and the reasons why some are missing."""
    found: dict[str, Figure | None] = dict.fromkeys(SOURCES)
    problems = [f"{name}: {state.load(name).error}" for name in state.pending(STEPS)]
    for key, source in SOURCES.items():
        if not state.load(source.step).error:
            tables = state.path(source.step, "md")
            try:
                found[key] = source.extract(tables.read_text())
            except ParseError as error:
                problems.append(f"{source.step}: {error}; see {tables}")
    return found, problems


def describe_conditions(state: State) -> tuple[str, list[str]]:
    """Returns the date of the steps that have passed, and notes on their validity."""
    passed = {name: outcome for name in STEPS if not (outcome := state.load(name)).error}
    dates = sorted({outcome.date for outcome in passed.values()})
    notes = []
    if busy := [f"`{name}`" for name, outcome in passed.items() if outcome.was_busy]:
        notes.append(f"The machine was not idle before these steps: {', '.join(busy)}.")
    if any(outcome.had_debug_client for outcome in passed.values()):
        notes.append("`atoll-bench` was a debug build, which slows the client and the previews' server.")
    return " to ".join(dates[:1] + dates[1:][-1:]) or "never", notes


def describe_machine() -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    cores = f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else os.uname().machine})"
    return f"{cores} with {gib:.0f} GiB of memory and Linux {os.uname().release}"


def describe_references() -> str:
    versions = {name: re.search(r"\d+(\.\d+)+", output_of(*command.split())) for name, command in REFERENCES.items()}
    return ", ".join(f"{name} {version[0] if version else '(unknown version)'}" for name, version in versions.items())


def is_debug_build(program: Path) -> bool:
    return DEBUG_MESSAGE in program.read_bytes()


def prepare(steps: dict[str, Step], args: argparse.Namespace) -> dict[str, str]:
    """Fails early if a step lacks something. Returns the steps' environment."""
    if os.geteuid():
        sys.exit("error: the benchmarks run sandboxes; run this as root")
    if not args.atoll_bench.is_file():
        sys.exit(f"error: {args.atoll_bench} is missing; run `cargo build --release --locked -p atoll-bench`")
    runtimes = output_of("docker", "info", "--format", "{{json .Runtimes}}")
    needs_runsc = any(step.needs_runsc for step in steps.values())
    if not runtimes or needs_runsc and not (shutil.which("runsc") and '"runsc"' in runtimes):
        sys.exit(
            "error: Docker must be running, and the steps on gVisor need runsc in Docker and in PATH; run\n"
            '    PATH=$(deploy/gvisor.sh --cached):$PATH; dockerd --add-runtime runsc="$(command -v runsc)" &'
        )
    if any("IMAGE_TREE" in step.command for step in steps.values()):
        if not all(map(shutil.which, ["docker-registry", "skopeo", "busybox"])):
            sys.exit("error: the image steps need the packages docker-registry, skopeo and busybox-static")
        if not args.image_tree.is_dir():
            sys.exit(f"error: {args.image_tree} is missing; set --image-tree to a Go installation")
    if is_debug_build(args.atoll_bench):
        print(f"warning: {args.atoll_bench} is a debug build, and the page will say so", file=sys.stderr)
    if subprocess.call([ROOT / "deploy/base/build.sh"], stdout=subprocess.DEVNULL):
        sys.exit("error: the default snapshot could not be built; see the messages above")
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    paths = {"ATOLL": args.atoll, "ATOLL_BENCH": args.atoll_bench, "IMAGE_TREE": args.image_tree}
    inherited = {name: value for name, value in os.environ.items() if name not in IGNORED_VARIABLES}
    return inherited | {name: str(path.resolve()) for name, path in paths.items()}


def parse_arguments() -> argparse.Namespace:
    estimates = "\n".join(f"  {name:22}{step.minutes:4g} min" for name, step in STEPS.items())
    total = sum(step.minutes for step in STEPS.values())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"steps, estimated at {total:.0f} minutes on two cores:\n{estimates}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("steps", nargs="*", metavar="STEP", help="run these steps, even if they have passed")
    parser.add_argument("--atoll", type=Path, default=TARGET / "dist/atoll", help="default: target/dist/atoll")
    parser.add_argument(
        "--atoll-bench", type=Path, default=TARGET / "release/atoll-bench", help="default: target/release/atoll-bench"
    )
    parser.add_argument("--commit", help="the commit of the binary; default: HEAD at its first measurement")
    parser.add_argument("--image-tree", type=Path, default=Path("/usr/local/go"), help="default: /usr/local/go")
    parser.add_argument("--skip", action="append", default=[], metavar="STEP", help="do not run this step now")
    parser.add_argument("--report", action="store_true", help="run nothing, and use the results so far")
    parser.add_argument("--save", action="store_true", help="replace results.json, the page's table and the chart")
    args = parser.parse_intermixed_args()
    if unknown := {*args.steps, *args.skip}.difference(STEPS):
        parser.error(f"there is no step {min(unknown)}; --help lists the steps")
    if not args.atoll.is_file():
        parser.error(f"{args.atoll} is missing; set --atoll, or run `cargo build --profile dist -p atoll-node`")
    if is_debug_build(args.atoll):
        parser.error(f"{args.atoll} is a debug build; measure a release build")
    return args


def main() -> int:
    args = parse_arguments()
    version = output_of(args.atoll.resolve(), "--version").removeprefix("atoll ")
    if not version:
        sys.exit(f"error: {args.atoll} does not run on this machine")
    state = State(TARGET / "bench" / hashlib.sha256(args.atoll.read_bytes()).hexdigest()[:12])
    commit, machine, references = (state.path(name, "txt") for name in ("commit", "machine", "references"))
    if args.commit or not commit.exists():
        commit.write_text(args.commit or output_of("git", "rev-parse", "--short=8", "HEAD") or "unknown")
    if not machine.exists():
        machine.write_text(describe_machine())
    steps = {name: STEPS[name] for name in args.steps or state.pending(STEPS) if name not in args.skip}
    if steps and not args.report:
        if machine.read_text() != describe_machine():
            sys.exit(f"error: the earlier steps ran on {machine.read_text()}; remove {state.directory} to start again")
        with (TARGET / "bench/lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                sys.exit("error: another measurement is running; --report shows its results so far")
            run_steps(state, steps, prepare(steps, args), wait_until_idle)
            references.write_text(describe_references())

    found, problems = collect(state)
    date, notes = describe_conditions(state)
    versions = references.read_text() if references.exists() else describe_references()
    results = Results(version, commit.read_text(), date, machine.read_text(), versions, notes, found)
    print(render.table(results))
    print(f"The raw tables are in {state.directory}.", *problems, sep="\n", file=sys.stderr)
    if args.save:
        if not any(found.values()):
            sys.exit("error: nothing was measured, so the saved results were kept")
        figures.save(results)
        render.update(results)
    return 1 if problems else 0


if __name__ == "__main__":
    # A background job ignores SIGINT, and its steps would inherit that and could not be stopped.
    for stop_signal in signal.SIGINT, signal.SIGTERM:
        signal.signal(stop_signal, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
    sys.exit("\nInterrupted. Run the same command to resume.")
