#!/usr/bin/env python3
"""Overloads three nodes with one organization's sandboxes, and measures the effect on another. Needs root.

Each build gets a new cluster for each workload. The trial fails on an error in its setup, but never on a measurement.

The nodes have the default timings, except that `atoll dev` sets `region_round_trip_ms` to 0. The `cluster` group
therefore starts an election as early as a region does, which makes the trial stricter.
"""

import argparse
import math
import os
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime
from http.client import HTTPException
from pathlib import Path
from statistics import median
from typing import Any

from dev_cluster import ApiError, Client, Cluster, dev_cluster, runner_dir

NODES = 3
THIS_BUILD, REFERENCE = "this build", "reference"

MAX_COMMAND_RATIO = 3
MAX_CREATE_RATIO = 5
MIN_THROUGHPUT_RATIO = 0.8
MAX_CHECKPOINT_AGE_S = 60

# The other organization calls at a fixed pace, so that a faster build does not get more load.
COMMAND_INTERVAL_S = 0.2
CREATE_INTERVAL_S = 1
WATCH_INTERVAL_S = 1
# Real clients run on other machines, so the measuring threads must not wait for this machine's CPUs.
CLIENT_NICENESS = -15
# Time to hand the workload to one sandbox. All sandboxes then start it at the same moment.
LAUNCH_S = {"embedded": 0.1, "gvisor": 0.25}
# New sandboxes get their first checkpoint after 5 s.
SETTLE_S = 8
# Limit for the last round of a workload, after the measurement.
FINISH_TIMEOUT_S = 600

MIB = 1 << 20
LIBRARY_MIB = 60
REPLICAS = 2
# An estimate of how fast overloaded nodes store checkpoints. The trial also watches the free space while it runs.
CHECKPOINT_MIB_PER_S = 150
# With less free space, nodes refuse creates and checkpoints, which would distort the results.
RESERVE_MIB = 3 * 1024

# No metric counts lost leases. The node and the runner each log one of these messages.
NODE_LEASE_LOST = "lease expired; freezing this node's sandboxes"
RUNNER_LEASE_LOST = "the node has no lease: its sandboxes are frozen"

CALL_ERRORS = (ApiError, HTTPException, OSError, AssertionError)
# Each loop completes its last round, and then prints the number of rounds and the time.
SCRIPT = """
library=$(echo /usr/lib/python3.*)
loop() {{
  local rounds=0
  while ((EPOCHSECONDS < {end})); do {round} || exit; ((++rounds)); done
  echo $rounds $EPOCHREALTIME
}}
sleep $(({start} - EPOCHSECONDS - 1)).$(printf %06d $((999999 - 10#${{EPOCHREALTIME#*.}}))) || exit
for _ in {{1..{loops}}}; do loop & done
wait
rm -f data
"""


@dataclass(frozen=True)
class Workload:
    title: str
    round: str
    loops: int
    # The size of the files that a sandbox keeps changing.
    disk_mib: int


def workloads(write_mib: int) -> dict[str, Workload]:
    write = f"dd if=/dev/zero of=data bs=1M count={write_mib} conv=notrunc,fsync status=none"
    return {
        "cpu": Workload("Four busy loops", "for ((i = 0; i < 1000; i++)); do :; done", 4, 0),
        "files": Workload("Copy and delete Python's library", 'cp -r "$library" copy && rm -r copy', 1, LIBRARY_MIB),
        "fsync": Workload(f"Write {write_mib} MiB with fsync", write, 1, write_mib),
    }


@dataclass
class Calls:
    """The latencies of one kind of call. A failed call counts with the time that it took to fail."""

    latencies_ms: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def record(self, call: Callable[..., Any], *arguments: object) -> Any:
        start = time.monotonic()
        try:
            return call(*arguments)
        except CALL_ERRORS as error:
            self.errors.append(f"{type(error).__name__}: {error}")
            return None
        finally:
            self.latencies_ms.append(1000 * (time.monotonic() - start))


@dataclass
class Results:
    """The results of one build under one workload, over all rounds."""

    idle: dict[str, Calls] = field(default_factory=lambda: defaultdict(Calls))
    loaded: dict[str, Calls] = field(default_factory=lambda: defaultdict(Calls))
    elections: int = 0
    lost_leases: int = 0
    rounds_per_s: list[float] = field(default_factory=list)
    # The greatest age that each sandbox's checkpoint reached.
    checkpoint_ages_s: list[float] = field(default_factory=list)


def free_mib() -> int:
    return shutil.disk_usage(tempfile.gettempdir()).free // MIB


def require_disk(workload: Workload, args: argparse.Namespace) -> None:
    files_mib = args.sandboxes * workload.disk_mib
    checkpoints_mib = CHECKPOINT_MIB_PER_S * args.seconds if files_mib else 0
    # A sandbox gets checkpoints after 5, 15 and 35 s, and then once per minute.
    checkpoints_mib = min(checkpoints_mib, REPLICAS * files_mib * (3 + args.seconds // 60))
    needed_mib = files_mib + checkpoints_mib + RESERVE_MIB
    if free_mib() < needed_mib:
        sys.exit(
            f'error: "{workload.title}" needs about {needed_mib / 1024:.1f} GiB for its files and checkpoints, but '
            f"{tempfile.gettempdir()} has {free_mib() / 1024:.1f} GiB free; "
            "set TMPDIR to a larger disk, or lower --sandboxes, --seconds or --write-mib"
        )


def require_lease_messages(atoll: str) -> None:
    binary = Path(atoll).read_bytes()
    for message in NODE_LEASE_LOST, RUNNER_LEASE_LOST:
        if message.encode() not in binary:
            sys.exit(f'error: {atoll} never logs "{message}", so lost leases cannot be counted; update this script')


def terms(cluster: Cluster) -> int:
    """Returns the sum of the Raft groups' terms, which each election increases by one."""
    groups = ["cluster", f"region/{cluster.nodes[0]['region']}"]
    metrics = (f'atoll_raft_term{{group="{group}"}}' for group in groups)
    return int(sum(max(client.metric(name) for client in cluster.clients) for name in metrics))


def lost_leases(cluster: Cluster) -> int:
    def count(node: Any) -> int:
        node_log, runner_log = Path(node["data_dir"], "node.log"), runner_dir(node) / "runner.log"
        return max(node_log.read_text().count(NODE_LEASE_LOST), runner_log.read_text().count(RUNNER_LEASE_LOST))

    return sum(map(count, cluster.nodes))


def ticks(interval_s: float, done: threading.Event) -> Iterator[int]:
    """Counts at this pace until `done` is set, and raises the priority of the calling thread."""
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), CLIENT_NICENESS)
    number = 0
    while not done.is_set():
        start = time.monotonic()
        yield number
        number += 1
        done.wait(start + interval_s - time.monotonic())


def create_started(client: Client) -> Any:
    sandbox = client.create()
    assert sandbox["state"] != "error", sandbox["errorReason"]
    client.wait_until_started(sandbox)
    return sandbox


class Neighbor:
    """The other organization. It sends its calls to each node in turn."""

    def __init__(self, cluster: Cluster) -> None:
        self.clients = cluster.new_organization("neighbor")
        self.sandboxes = [create_started(client) for client in self.clients]

    def measure(self, calls: dict[str, Calls], seconds: float) -> None:
        done = threading.Event()
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(loop, calls, done) for loop in (self.run_commands, self.run_creates)]
            try:
                sleep_with_free_disk(seconds)
            finally:
                done.set()
        for future in futures:
            future.result()

    def run_commands(self, calls: dict[str, Calls], done: threading.Event) -> None:
        for number in ticks(COMMAND_INTERVAL_S, done):
            calls["command"].record(self.clients[number % NODES].run, self.sandboxes[number // NODES % NODES], "true")

    def run_creates(self, calls: dict[str, Calls], done: threading.Event) -> None:
        for number in ticks(CREATE_INTERVAL_S, done):
            client = self.clients[number % NODES]
            if sandbox := calls["create"].record(create_started, client):
                calls["delete"].record(client.delete, sandbox)


def sleep_with_free_disk(seconds: float) -> None:
    end = time.monotonic() + seconds
    while (remaining := end - time.monotonic()) > 0:
        if free_mib() < RESERVE_MIB:
            sys.exit(
                f"error: less than {RESERVE_MIB} MiB are left in {tempfile.gettempdir()}, so the trial was stopped; "
                "set TMPDIR to a larger disk, or lower --sandboxes, --seconds or --write-mib"
            )
        time.sleep(min(remaining, WATCH_INTERVAL_S))


class CheckpointWatcher:
    """Tracks how many seconds of work a failover of each busy sandbox would lose."""

    def __init__(self, client: Client, start: float, end: float) -> None:
        self.client, self.start, self.end = client, start, end
        self.ages_s: dict[str, float] = defaultdict(float)
        self.are_all_saved = False

    def watch(self, calls: Calls, done: threading.Event) -> None:
        for _ in ticks(WATCH_INTERVAL_S, done):
            if page := calls.record(self.client.api, "GET", "/sandbox/paginated?limit=200"):
                sandboxes = page["items"]
                for number in range(2, page["totalPages"] + 1):
                    more = calls.record(self.client.api, "GET", f"/sandbox/paginated?limit=200&page={number}")
                    sandboxes += more["items"] if more else []
                self.update(sandboxes, time.time())

    def update(self, sandboxes: list[Any], now: float) -> None:
        unsaved = 0
        for sandbox in sandboxes:
            taken = sandbox.get("backupCreatedAt")
            saved_until = max(self.start, datetime.fromisoformat(taken).timestamp() if taken else 0)
            # After the measurement, only sandboxes that have none of their work saved keep ageing.
            if now <= self.end or saved_until == self.start:
                self.ages_s[sandbox["id"]] = max(self.ages_s[sandbox["id"]], now - saved_until)
            unsaved += saved_until == self.start
        self.are_all_saved = not unsaved


def launch(clients: list[Client], sandboxes: list[Any], workload: Workload, start: int, end: int) -> None:
    script = shlex.quote(SCRIPT.format(start=start, end=end, round=workload.round, loops=workload.loops))
    # The output is in memory, so that the busy loops leave their disks unchanged.
    command = f"cd /tmp; (setsid bash -c {script}; echo finished) >/dev/shm/rounds 2>&1 &"
    for number, sandbox in enumerate(sandboxes):
        clients[number % NODES].run(sandbox, command)
    assert time.time() < start - 1, "the machine is too busy to start the workload in all sandboxes at once"


def rounds_per_second(client: Client, sandboxes: list[Any], workload: Workload, start: int) -> float:
    """Waits for the last rounds, and returns the throughput of all sandboxes until then."""
    deadline = time.monotonic() + FINISH_TIMEOUT_S
    rounds, end = 0, 0.0
    for sandbox in sandboxes:
        polls = Calls()
        while not (output := polls.record(client.run, sandbox, "cat /dev/shm/rounds") or "").endswith("finished"):
            assert time.monotonic() < deadline, f"the workload did not finish in {sandbox['id']}: {polls.errors[-1:]}"
            sleep_with_free_disk(WATCH_INTERVAL_S)
        loops = [line.split() for line in output.splitlines()[:-1]]
        assert [loop[0].isdigit() for loop in loops] == [True] * workload.loops, f"the workload failed: {output}"
        rounds += sum(int(loop[0]) for loop in loops)
        end = max(end, *(float(loop[1]) for loop in loops))
    return rounds / (end - start)


def run_trial(atoll: str, workload: Workload, args: argparse.Namespace, results: Results) -> None:
    require_disk(workload, args)
    # Each node also has room for the other organization's sandboxes.
    capacity = math.ceil(args.sandboxes / NODES) + 8
    with dev_cluster(atoll, NODES, sandboxes_per_node=capacity, runtime=args.runtime) as cluster:
        neighbor, busy = Neighbor(cluster), cluster.new_organization("busy")
        sandboxes = [create_started(busy[number % NODES]) for number in range(args.sandboxes)]
        time.sleep(SETTLE_S)
        neighbor.measure(results.idle, args.idle_seconds)

        start = math.ceil(time.time() + 3 + LAUNCH_S[args.runtime] * args.sandboxes)
        end = start + args.seconds
        launch(busy, sandboxes, workload, start, end)
        terms_before, leases_before = terms(cluster), lost_leases(cluster)
        time.sleep(max(start - time.time(), 0))

        watcher, done = CheckpointWatcher(busy[0], start, end), threading.Event()
        with ThreadPoolExecutor() as pool:
            watching = pool.submit(watcher.watch, results.loaded["list"], done)
            try:
                neighbor.measure(results.loaded, end - time.time())
                results.rounds_per_s.append(rounds_per_second(busy[0], sandboxes, workload, start))
                while workload.disk_mib and not watcher.are_all_saved and time.time() < end + MAX_CHECKPOINT_AGE_S:
                    sleep_with_free_disk(WATCH_INTERVAL_S)
            finally:
                done.set()
        watching.result()
        if workload.disk_mib:
            assert len(watcher.ages_s) == len(sandboxes), "the busy sandboxes could not be listed"
            results.checkpoint_ages_s += watcher.ages_s.values()
        results.elections += terms(cluster) - terms_before
        results.lost_leases += lost_leases(cluster) - leases_before


def p99(samples: list[float]) -> float:
    return sorted(samples)[math.ceil(0.99 * len(samples)) - 1]


def rows(results: Results, reference: Results | None) -> Iterator[tuple[str, str, str, bool | None]]:
    """Yields each measurement's label, result and target, and whether the target is met."""
    yield "Raft elections", str(results.elections), "0", results.elections == 0
    yield "lost leases", str(results.lost_leases), "0", results.lost_leases == 0
    failed = sum(len(calls.errors) for calls in results.loaded.values())
    total = sum(len(calls.latencies_ms) for calls in results.loaded.values())
    yield "failed calls", f"{failed} of {total}", "0", failed == 0
    for kind, limit in ("command", MAX_COMMAND_RATIO), ("create", MAX_CREATE_RATIO):
        idle, loaded = results.idle[kind].latencies_ms, results.loaded[kind].latencies_ms
        for name, statistic in ("median", median), ("p99", p99):
            ratio = statistic(loaded) / statistic(idle)
            result = f"{statistic(loaded):.1f} ms, {ratio:.2f} × {statistic(idle):.1f} ms (n = {len(loaded)})"
            yield f"other organization's {kind}, {name}", result, f"≤ {limit} × idle", ratio <= limit
    throughput = median(results.rounds_per_s)
    result, is_met = f"{throughput:.2f} rounds per second", None
    if reference:
        ratio = throughput / median(reference.rounds_per_s)
        result, is_met = f"{result}, {ratio:.2f} ×", ratio >= MIN_THROUGHPUT_RATIO
    yield "busy sandboxes' throughput", result, f"≥ {MIN_THROUGHPUT_RATIO} × reference", is_met
    if ages := results.checkpoint_ages_s:
        result = f"{max(ages):.0f} s (median sandbox: {median(ages):.0f} s)"
        yield "oldest checkpoint", result, f"≤ {MAX_CHECKPOINT_AGE_S} s", max(ages) <= MAX_CHECKPOINT_AGE_S


def report(workload: Workload, builds: dict[str, Results]) -> None:
    reference = builds.get(REFERENCE)
    references = {label: result for label, result, _, _ in rows(reference, None)} if reference else {}
    for label, result, target, is_met in rows(builds[THIS_BUILD], reference):
        status = {True: "Met", False: "**Missed**", None: "–"}[is_met]
        print(f"| {workload.title}: {label} | {result} | {references.get(label, '–')} | {target} | {status} |")
    sys.stdout.flush()
    for name, results in builds.items():
        for phase, calls in ("idle", results.idle), ("loaded", results.loaded):
            for error, count in Counter(error for kind in calls.values() for error in kind.errors).items():
                print(f"{name}, {phase}: {count} × {error}", file=sys.stderr)


def main() -> None:
    names = list(workloads(0))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--workloads", nargs="+", choices=names, default=names, help="the work of each sandbox")
    parser.add_argument("--atoll", default="target/release/atoll", help="the build to measure")
    parser.add_argument("--reference", help="a build to compare with")
    parser.add_argument("--runtime", default="embedded", choices=["embedded", "gvisor"], help="gvisor needs runsc")
    parser.add_argument("--rounds", type=int, default=1, help="repetitions of each workload")
    parser.add_argument("--sandboxes", type=int, default=100, help="number of busy sandboxes")
    parser.add_argument("--seconds", type=int, default=60, help="length of a workload")
    parser.add_argument("--idle-seconds", type=int, default=20, help="length of the measurement before a workload")
    parser.add_argument("--write-mib", type=int, default=200, help="fsync: size of each sandbox's file")
    args = parser.parse_args()
    if min(args.rounds, args.sandboxes, args.seconds, args.idle_seconds, args.write_mib) < 1:
        parser.error("every number must be at least 1")
    # This is the only timing that `atoll dev` takes from its environment.
    os.environ.pop("ATOLL_TIMING_NO_LEADER_MS", None)
    builds = {REFERENCE: args.reference, THIS_BUILD: args.atoll} if args.reference else {THIS_BUILD: args.atoll}
    selected = [workloads(args.write_mib)[name] for name in args.workloads]
    for atoll in builds.values():
        require_lease_messages(atoll)
    for workload in selected:
        require_disk(workload, args)

    print("| Measurement | Result | Reference | Target | Status |\n|---|---|---|---|---|", flush=True)
    for workload in selected:
        results = {name: Results() for name in builds}
        for _ in range(args.rounds):
            for name, atoll in builds.items():
                run_trial(atoll, workload, args, results[name])
        report(workload, results)


if __name__ == "__main__":
    main()
