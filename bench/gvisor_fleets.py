#!/usr/bin/env python3
"""Measures bursts, forks, previews, commands and builds on gVisor, beside an earlier release and plain runsc.

    bench/gvisor_fleets.py [--atoll target/release/atoll] [--baseline ATOLL --baseline-gvisor DIR] [--only ROW …]
    bench/gvisor_fleets.py --only creates --count 300 --busy-loops 2 --rounds 1 --no-plain

Needs root, wrk, the default snapshot (deploy/base/build.sh) and a recent runsc in PATH. The projects also run in
Docker, with runsc too if it was started with `--add-runtime runsc=PATH`. A failed measurement is left out of the
table, and fails the run at its end.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import dev_cluster
import gvisor_operations as operations
import gvisor_workloads as workloads
import plain_runsc
from gvisor_operations import ATOLL, BASELINE, RUNC, RUNSC, Sample, timed

PLAIN = "plain runsc"
ROWS = ["creates", "forks", "previews", "commands", "launches", "projects"]
CREATES = "{} concurrent creates, and a command in each"
FORKS = "{} forks, and a command in each"
PREVIEWS = "small preview requests"
LAUNCHES = {1: "100 launches of `/bin/true`, 1 CPU", 2: "100 launches of `/bin/true`, 2 CPUs"}
COMMAND_SAMPLES = 10
LOAD = ["wrk", "--threads=1", "--connections=32", "--duration=5s", "--timeout=5s"]
BURST_TIMEOUT_S = 900
BURST_POLL_INTERVAL_S = 1
CONCURRENT_DELETES = 8
IDLE_SHARE_MIN = 0.85
IDLE_INTERVAL_S = 0.3
IDLE_TIMEOUT_S = 20


def wait_until_idle() -> None:
    """Waits for background work, such as the removal of deleted sandboxes and the boot of standby instances."""

    def idle_seconds() -> float:
        return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)

    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while time.monotonic() < deadline:
        before = idle_seconds()
        time.sleep(IDLE_INTERVAL_S)
        if idle_seconds() - before >= IDLE_SHARE_MIN * IDLE_INTERVAL_S:
            return
    print("warning: the machine is not idle", file=sys.stderr)


def request_rate(*command: str) -> float:
    report = plain_runsc.call(*command)
    rate = re.search(r"Requests/sec: +([\d.]+)", report)
    assert rate and "Non-2xx" not in report and "Socket errors" not in report, report
    return float(rate[1])


def later_commands(run: Callable[[str], str]) -> Iterator[Sample]:
    for kind, command in ("a builtin", "true"), ("a program", "uname -r"):
        run(command)
        for _ in range(COMMAND_SAMPLES):
            yield f"a later command, {kind}", timed(run, command)


def time_concurrently(count: int, action: Callable[[], object]) -> float:
    with ThreadPoolExecutor(count) as pool:
        return timed(lambda: list(pool.map(lambda _: action(), range(count))))


class OnAtoll:
    """Has a method for each of ROWS. `clean_up` deletes the sandboxes of the last one."""

    def __init__(self, cluster: dev_cluster.Cluster, count: int) -> None:
        self.cluster, self.client, self.count = cluster, cluster.client(0), count
        self.client.timeout_s = BURST_TIMEOUT_S
        self.sandboxes: list[Any] = []

    def start(self, **options: object) -> Any:
        def has_started() -> bool:
            current = self.client.get(sandbox)
            assert current["state"] != "error", current
            return bool(current["state"] == "started")

        sandbox = self.client.create(**options)
        self.sandboxes.append(sandbox)
        if sandbox["state"] != "started":
            dev_cluster.wait_until(has_started, f"{sandbox['id']} has started", BURST_TIMEOUT_S, BURST_POLL_INTERVAL_S)
        self.client.run(sandbox, "true")
        return sandbox

    def start_alone(self, **options: object) -> Any:
        sandbox = self.start(**options)
        wait_until_idle()
        return sandbox

    def clean_up(self) -> None:
        sandboxes, self.sandboxes = self.sandboxes, []
        with ThreadPoolExecutor(CONCURRENT_DELETES) as pool:
            list(pool.map(self.client.delete, sandboxes))

    def creates(self) -> Iterator[Sample]:
        yield CREATES.format(self.count), time_concurrently(self.count, self.start)

    def forks(self) -> Iterator[Sample]:
        for _, seconds in operations.Release(self.cluster).forks(self.count):
            yield FORKS.format(self.count), seconds

    def previews(self) -> Iterator[Sample]:
        sandbox = self.start_alone(public=True)
        self.client.run(sandbox, workloads.SERVE)
        url = self.client.api("GET", f"/sandbox/{sandbox['id']}/ports/{workloads.PORT}/preview-url")["url"]
        yield PREVIEWS, request_rate(*LOAD, f"--header=Host: {urlsplit(url).netloc}", f"http://{self.client.address}/")

    def commands(self) -> Iterator[Sample]:
        yield from later_commands(partial(self.client.run, self.start_alone()))

    def launches(self) -> Iterator[Sample]:
        for cpus, label in LAUNCHES.items():
            yield label, int(self.client.run(self.start_alone(cpu=cpus), workloads.LAUNCHES)) / 1e6

    def projects(self) -> Iterator[Sample]:
        for label, command in workloads.PROJECTS.items():
            yield label, timed(self.client.run, self.start_alone(), command)


class OnRunsc:
    """Like OnAtoll. One measurement is the floor of both rows of launches."""

    def __init__(self, runsc: plain_runsc.Runsc, count: int) -> None:
        self.runsc, self.count = runsc, count

    def clean_up(self) -> None:
        self.runsc.delete_all()

    def burst(self, image: Path | None) -> float:
        return time_concurrently(self.count, lambda: self.runsc.run(self.runsc.start(image), "true"))

    def creates(self) -> Iterator[Sample]:
        yield CREATES.format(self.count), self.burst(None)

    def forks(self) -> Iterator[Sample]:
        parent = self.runsc.start()
        yield FORKS.format(self.count), timed(lambda: self.burst(self.runsc.save(parent)))

    def previews(self) -> Iterator[Sample]:
        with plain_runsc.linked_namespaces() as (server, client):
            self.runsc.run(self.runsc.start(network=server), workloads.SERVE)
            url = f"http://{plain_runsc.SERVER_ADDRESS}:{workloads.PORT}/"
            rate = request_rate("ip", "netns", "exec", client, *LOAD, url)
        yield PREVIEWS, rate

    def commands(self) -> Iterator[Sample]:
        yield from later_commands(partial(self.runsc.run, self.runsc.start()))

    def launches(self) -> Iterator[Sample]:
        seconds = int(self.runsc.run(self.runsc.start(), workloads.LAUNCHES)) / 1e6
        yield from ((label, seconds) for label in LAUNCHES.values())

    def projects(self) -> Iterator[Sample]:
        for label, command in workloads.PROJECTS.items():
            yield label, timed(self.runsc.run, self.runsc.start(), command)


def start_subjects(args: argparse.Namespace, stack: contextlib.ExitStack) -> dict[str, OnAtoll | OnRunsc]:
    subjects: dict[str, OnAtoll | OnRunsc] = {}
    releases = [(ATOLL, args.atoll, None), (BASELINE, args.baseline, args.baseline_gvisor)]
    for number, (name, binary, gvisor) in enumerate(releases):
        if not binary:
            continue
        options = [f"--nodes={args.nodes}", "--regions=eu", "--runtime=gvisor"]
        options.append(f"--sandboxes-max={args.count + operations.MIN_SANDBOXES_PER_NODE}")
        options.append(f"--base-port={operations.BASE_PORT + number * operations.PORTS_PER_CLUSTER}")
        path = os.pathsep.join(filter(None, [gvisor, os.environ["PATH"]]))
        cluster = stack.enter_context(dev_cluster.start_cluster(binary, *options, variables={"PATH": path}))
        subject = OnAtoll(cluster, args.count)
        # The first sandbox of a node also unpacks the snapshot and copies gVisor.
        time_concurrently(args.nodes, subject.start)
        subject.clean_up()
        subjects[name] = subject
    if not args.no_plain:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-runsc-", dir="/var/tmp")))
        cache = Path(os.environ.get("ATOLL_CACHE_DIR", "/var/cache/atoll"))
        plain_runsc.unpack(cache / "base/atoll-base.oci", work / "root")
        subjects[PLAIN] = OnRunsc(plain_runsc.Runsc(work / "root", work), args.count)
        stack.callback(subjects[PLAIN].clean_up)
    return subjects


def print_table(rows: dict[str, dict[str, list[float]]]) -> None:
    columns = [ATOLL, BASELINE, PLAIN, RUNSC, RUNC]
    print(f"| On gVisor | {' | '.join(columns)} |\n{'|---' * (len(columns) + 1)}|")
    for label, samples in rows.items():
        medians = {name: statistics.median(values) for name, values in samples.items()}
        cells = dict.fromkeys(columns, "–")
        for name, median in medians.items():
            cells[name] = f"{median:,.0f}/s" if label == PREVIEWS else f"{1000 * median:,.0f} ms"
            cells[name] += f" ({medians[ATOLL] / median:.2f} ×)" if name != ATOLL and ATOLL in medians else ""
        print(f"| {label} | {' | '.join(cells.values())} |")
    print("\n- The figures are medians, and the ratios are Atoll ÷ that column.")
    print("- Plain runsc is pinned to one CPU, writes to memory, has no proxy, and runs commands with `runsc exec`.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--atoll", default="target/release/atoll")
    parser.add_argument("--baseline", help="the binary of an earlier release")
    parser.add_argument("--baseline-gvisor", metavar="DIR", help="the directory of its runsc, if that differs")
    parser.add_argument("--only", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--count", type=int, default=50, help="the size of a burst and of a batch of forks")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--busy-loops", type=int, default=0, help="the processes that compete for the CPUs")
    parser.add_argument("--no-plain", action="store_true")
    parser.add_argument("--no-docker", action="store_true")
    args = parser.parse_args()
    for program in ["runsc", "wrk"] if "previews" in args.only else ["runsc"]:
        if not shutil.which(program):
            parser.error(f"{program} is not in PATH")
    has_docker = "projects" in args.only and not args.no_docker
    available = json.loads(operations.docker("info", "--format", "{{json .Runtimes}}")) if has_docker else {}
    rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    failures: list[str] = []
    load = os.getloadavg()[0]

    def record(name: str, row: str, samples: Iterator[Sample]) -> None:
        if not args.busy_loops:
            wait_until_idle()
        try:
            for label, value in samples:
                rows[label][name].append(value)
                print(f"{name}: {label}: {value:.4f}", file=sys.stderr)
        except Exception:
            traceback.print_exc()
            failures.append(f"{row} ({name})")

    with contextlib.ExitStack() as stack:
        subjects = start_subjects(args, stack)
        for _ in range(args.busy_loops):
            stack.callback(stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"])).kill)
        for row in args.only * args.rounds:
            for name, subject in subjects.items():
                record(name, row, getattr(subject, row)())
                subject.clean_up()
            for name, runtime in (RUNSC, "runsc"), (RUNC, "runc"):
                if row == "projects" and runtime in available:
                    record(name, row, operations.in_container(runtime, list(workloads.PROJECTS.items())))
        # Stopping the clusters can fail too.
        print_table(rows)
        print(f"- Rounds: {args.rounds}. Nodes: {args.nodes}. Busy loops: {args.busy_loops}.", end=" ")
        print(f"Cores: {os.cpu_count()}. Load before: {load:.2f}.", flush=True)
    if failures:
        sys.exit(f"error: these measurements failed: {', '.join(failures)}")


if __name__ == "__main__":
    main()
