#!/usr/bin/env python3
"""Measures large clusters and jobs on this machine. Needs root.

Each scenario starts its own clusters. It fails on an error or a wrong result, but never on a measurement.
"""

import argparse
import math
import os
import random
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Hashable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import mean, median, quantiles
from typing import Any

from dev_cluster import ApiError, Client, Cluster, dev_cluster, start_cluster, wait_until

BASELINE_NODES = 3
CLIENTS = 16
SECOND_BASE_PORT = 21_000
LATENCY_SAMPLES = 30
# New sandboxes have their disks checked after 5, 15 and 35 s, and from 75 s on once per minute. After this
# delay, each minute contains one check of every sandbox.
SETTLE_S = 40
# Time for a node to refill its pools after a create.
REFILL_S = 0.2
QUEUE_TIMEOUT_MINUTES = 600
PROGRESS_TASKS = 1000
# Shorter than the 20 s for which unused connections between nodes stay open.
AFTERMATH_S = 5
SPREAD_TOTAL = "create and first command through any node"


def report(label: str, value: float, unit: str) -> None:
    print(f"| {label} | {value:.2f} {unit} |", flush=True)


def create_latency_ms(client: Client, **options: object) -> float:
    start = time.monotonic()
    sandbox = client.create(**options)
    client.wait_until_started(sandbox)
    elapsed = time.monotonic() - start
    client.delete(sandbox)
    time.sleep(REFILL_S)
    return elapsed * 1000


def median_create_ms(cluster: Cluster) -> float:
    """Creates sandboxes through every node in its own region, after one warm-up each."""
    count = len(cluster.nodes)
    nodes = (number % count for number in range(count + max(count, LATENCY_SAMPLES)))
    samples = [create_latency_ms(cluster.client(node), target=cluster.nodes[node]["region"]) for node in nodes]
    return median(samples[count:])


def cpu_percent(cluster: Cluster, seconds: float) -> float:
    before, start = cluster.cpu_seconds(), time.monotonic()
    time.sleep(seconds)
    return 100 * (cluster.cpu_seconds() - before) / (time.monotonic() - start)


def idle_percent(cluster: Cluster, seconds: float) -> float:
    time.sleep(SETTLE_S)
    return cpu_percent(cluster, seconds)


def stalls_ms() -> dict[str, float]:
    """Returns the total time in which a task has waited for each resource. Empty if the kernel has no PSI."""
    try:
        words = {name: Path("/proc/pressure", name).read_text().split() for name in ("cpu", "io")}
    except OSError:
        return {}
    return {name: int(fields[4].removeprefix("total=")) / 1000 for name, fields in words.items()}


def interleaved_builds(args: argparse.Namespace) -> Iterator[tuple[str, str]]:
    for _ in range(args.rounds):
        if args.reference:
            yield "reference", args.reference
        yield "this build", args.atoll


def check_previews(cluster: Cluster, sandbox: Any) -> None:
    first = cluster.client(0)
    first.run(sandbox, "cd; echo kept > file; nohup python3 -m http.server 8000 >/dev/null 2>&1 &")
    wait_until(lambda: first.preview(sandbox, 8000, "/file") == "kept", "the server listens")
    for client in cluster.clients:
        assert client.preview(sandbox, 8000, "/file") == "kept", client.address


def failover_seconds(cluster: Cluster, sandbox: Any) -> float:
    owner = [node["id"] for node in cluster.nodes].index(sandbox["runnerId"])
    client = cluster.client(owner + 1)
    assert client.api("POST", f"/sandbox/{sandbox['id']}/backup")["backupCopies"] >= 2
    os.kill(cluster.nodes[owner]["pid"], signal.SIGKILL)
    start = time.monotonic()

    def has_moved() -> bool:
        try:
            current = client.get(sandbox)
        except ApiError:
            # The owner may also have been the region's leader.
            return False
        return bool(current["state"] == "started" and current["runnerId"] != sandbox["runnerId"])

    wait_until(has_moved, "the sandbox has failed over")
    assert client.run(sandbox, "cat ~/file") == "kept"
    return time.monotonic() - start


def nodes(args: argparse.Namespace) -> None:
    """Joins, idle CPU, creates, previews and a failover in a large cluster, beside three nodes."""
    for count, regions in [(BASELINE_NODES, 1), (args.nodes, args.regions)] * args.rounds:
        with dev_cluster(args.atoll, count, regions) as cluster:
            report(f"{count} nodes: idle CPU per node", idle_percent(cluster, args.seconds) / count, "% of a core")
            report(f"{count} nodes: median create", median_create_ms(cluster), "ms")
            sandbox = cluster.client(0).create(public=True)
            check_previews(cluster, sandbox)
            report(f"{count} nodes: failover", failover_seconds(cluster, sandbox), "s")


def spread_latencies_ms(cluster: Cluster, args: argparse.Namespace) -> dict[str, list[float]]:
    """Returns the latencies of creates and first commands, grouped by the properties of their paths."""
    rng = random.Random(args.seed)
    by_id = {node["id"]: node for node in cluster.nodes}
    groups: dict[str, list[float]] = defaultdict(list)
    used: set[Hashable] = set()

    def record(request: str, elapsed_ms: float, entry: Any, owner: Any) -> None:
        route = "through another region"
        if entry["region"] == owner["region"]:
            route = "through the owner" if entry is owner else "through another node of the region"
        groups[request].append(elapsed_ms)
        groups[f"{request} {route}"].append(elapsed_ms)
        parts = {"entry node": entry["id"], "owner": owner["id"]}
        if entry is not owner:
            parts["pair"] = (entry["id"], owner["id"])
        for part, key in parts.items():
            use = "later" if (request, part, key) in used else "first"
            groups[f"{request}, {use} use of the {part}"].append(elapsed_ms)
            used.add((request, part, key))

    for _ in range(args.creates):
        create_entry, command_entry, target = rng.choices(cluster.nodes, k=3)
        # A reused connection would favor the small cluster, whose nodes are chosen more often.
        with (
            closing(Client(create_entry["http"], cluster.key)) as first,
            closing(Client(command_entry["http"], cluster.key)) as second,
        ):
            stalled, start = stalls_ms(), time.monotonic()
            sandbox = first.create(target=(create_entry if args.local_creates else target)["region"])
            created = time.monotonic()
            assert second.run(sandbox, "echo ready") == "ready"
            end = time.monotonic()
            for resource, total in stalls_ms().items():
                groups[f"host's {resource} stall during both requests"].append(total - stalled[resource])
            first.delete(sandbox)
        groups[SPREAD_TOTAL].append((end - start) * 1000)
        record("create", (created - start) * 1000, create_entry, by_id[sandbox["runnerId"]])
        record("command", (end - created) * 1000, command_entry, by_id[sandbox["runnerId"]])
        time.sleep(args.pause)
    return groups


def spread(args: argparse.Namespace) -> None:
    """Creates in a random region and first commands, each through a random node, beside three nodes."""
    for count, regions in [(BASELINE_NODES, 1), (args.nodes, args.regions)] * args.rounds:
        with dev_cluster(args.atoll, count, regions) as cluster:
            idle_load = idle_percent(cluster, args.seconds)
            cpu, handshakes, start = cluster.cpu_seconds(), cluster.mesh_handshakes(), time.monotonic()
            groups = spread_latencies_ms(cluster, args)
            cpu, elapsed = cluster.cpu_seconds() - cpu, time.monotonic() - start
            handshakes = cluster.mesh_handshakes() - handshakes

            name, totals = f"{count} nodes", groups.pop(SPREAD_TOTAL)
            report(f"{name}: {SPREAD_TOTAL}", median(totals), "ms")
            report(f"{name}: the same, mean", mean(totals), "ms")
            for rank in (10, 99):
                report(f"{name}: the same, p{rank}", quantiles(totals, n=100, method="inclusive")[rank - 1], "ms")
            # A node fills its disk pool after its first create, so a large cluster warms up for longer.
            quarter = math.ceil(len(totals) / 4)
            report(f"{name}: the same, first quarter", median(totals[:quarter]), "ms")
            report(f"{name}: the same, last quarter", median(totals[-quarter:]), "ms")
            for label, samples in sorted(groups.items()):
                report(f"{name}: {label} (n = {len(samples)})", median(samples), "ms")
            report(f"{name}: CPU of the idle cluster", idle_load, "% of a core")
            report(f"{name}: CPU during the creates", 100 * cpu / elapsed, "% of a core")
            report(f"{name}: CPU just after the creates", cpu_percent(cluster, AFTERMATH_S), "% of a core")
            report(f"{name}: CPU above idle", (1000 * cpu - 10 * idle_load * elapsed) / args.creates, "ms per sandbox")
            report(f"{name}: QUIC handshakes", handshakes / args.creates, "per sandbox")


def random_path_ms(cluster: Cluster, nodes: list[Any], rng: random.Random) -> float:
    """Returns the latency of a create in a random region and a first command, each through one of `nodes`."""
    create_entry, command_entry, target = rng.choices(nodes, k=3)
    with (
        closing(Client(create_entry["http"], cluster.key)) as first,
        closing(Client(command_entry["http"], cluster.key)) as second,
    ):
        start = time.monotonic()
        sandbox = first.create(target=target["region"])
        assert second.run(sandbox, "echo ready") == "ready"
        elapsed = time.monotonic() - start
        first.delete(sandbox)
    return elapsed * 1000


def contention(args: argparse.Namespace) -> None:
    """The workload of `spread` with both clusters up, so that the large cluster's load delays both."""
    rng = random.Random(args.seed)
    small_options = [f"--nodes={BASELINE_NODES}", f"--base-port={SECOND_BASE_PORT}", "--sandboxes-max=100"]
    with start_cluster(args.atoll, *small_options) as small, dev_cluster(args.atoll, args.nodes, args.regions) as large:
        for cluster in small, large:
            for node in cluster.nodes:
                random_path_ms(cluster, [node], rng)
        time.sleep(SETTLE_S)
        # The connections among a few nodes stay open.
        few = list({node["region"]: node for node in large.nodes}.values())[:BASELINE_NODES]
        for name, entries in ("any node", large.nodes), (f"{len(few)} nodes of different regions", few):
            # Two clusters and two choices of entry nodes share the creates.
            handshakes, count = large.mesh_handshakes(), math.ceil(args.creates / 4)
            samples: dict[int, list[float]] = defaultdict(list)
            for cluster, choices in [(large, entries), (small, small.nodes)] * count:
                samples[len(cluster.nodes)].append(random_path_ms(cluster, choices, rng))
                time.sleep(args.pause)
            report(f"{args.nodes} nodes, through {name}", median(samples[args.nodes]), "ms")
            report("… QUIC handshakes", (large.mesh_handshakes() - handshakes) / count, "per sandbox")
            report(f"… {BASELINE_NODES} nodes at the same time", median(samples[BASELINE_NODES]), "ms")


def idle(args: argparse.Namespace) -> None:
    """The CPU usage of idle nodes and sandboxes."""
    for name, atoll in interleaved_builds(args):
        with dev_cluster(atoll, BASELINE_NODES, sandboxes_per_node=args.sandboxes) as cluster:
            empty = idle_percent(cluster, args.seconds)
            report(f"{name}: idle CPU per node", empty / BASELINE_NODES, "% of a core")
            for number in range(args.sandboxes):
                assert cluster.client(number).create()["state"] == "started"
            added = idle_percent(cluster, args.seconds) - empty
            report(f"{name}: added by {args.sandboxes} idle sandboxes", added, "% of a core")


def first_command_ms(client: Client) -> float:
    start = time.monotonic()
    sandbox = client.create()
    assert client.run(sandbox, "echo ready") == "ready"
    elapsed = time.monotonic() - start
    client.delete(sandbox)
    time.sleep(REFILL_S)
    return elapsed * 1000


def create(args: argparse.Namespace) -> None:
    """The latency of a create from a cached image, alone and with the first command."""
    for name, atoll in interleaved_builds(args):
        with dev_cluster(atoll, BASELINE_NODES) as cluster:
            report(f"{name}: median create", median_create_ms(cluster), "ms")
            samples = [first_command_ms(cluster.client(number)) for number in range(LATENCY_SAMPLES)]
            report(f"{name}: median create and first command", median(samples), "ms")


def run_task(client: Client, sandbox: Any) -> None:
    client.wait_until_started(sandbox)
    assert client.run(sandbox, "echo $HOSTNAME") == sandbox["id"]
    client.delete(sandbox)


def cycles_per_second(cluster: Cluster, seconds: float) -> float:
    start = time.monotonic()

    def repeat(client: Client) -> int:
        cycles = 0
        while time.monotonic() - start < seconds:
            run_task(client, client.create())
            cycles += 1
        return cycles

    with ThreadPoolExecutor(CLIENTS) as pool:
        return sum(pool.map(repeat, map(cluster.client, range(CLIENTS)))) / (time.monotonic() - start)


def churn(args: argparse.Namespace) -> None:
    """Sustained create, exec and delete."""
    for name, atoll in interleaved_builds(args):
        with dev_cluster(atoll, BASELINE_NODES) as cluster:
            cycles_per_second(cluster, args.seconds / 10)
            report(f"{name}: cycles of {CLIENTS} clients", cycles_per_second(cluster, args.seconds), "per second")


def job(args: argparse.Namespace) -> None:
    """A job that is queued all at once, beside another organization's creates."""
    per_node = math.ceil(args.capacity / BASELINE_NODES)
    with dev_cluster(args.atoll, BASELINE_NODES, sandboxes_per_node=per_node) as cluster:
        neighbor = cluster.new_organization("neighbor")[0]
        report(
            "other organization: usual create",
            median(create_latency_ms(neighbor) for _ in range(LATENCY_SAMPLES)),
            "ms",
        )
        clients = [cluster.client(number) for number in range(args.tasks)]
        pool = ThreadPoolExecutor(args.workers)
        try:
            start = time.monotonic()
            sandboxes = list(pool.map(lambda client: client.create(queueTimeout=QUEUE_TIMEOUT_MINUTES), clients))
            report(f"{args.tasks} creates accepted", time.monotonic() - start, "s")
            queued = max(args.tasks - per_node * BASELINE_NODES, 0)
            wait_until(lambda: clients[0].metric("atoll_queue_sandboxes") >= queued, "the metrics show the queue")

            latencies = []
            tasks = [pool.submit(run_task, *task) for task in zip(clients, sandboxes, strict=True)]
            for count, task in enumerate(tasks, 1):
                while not task.done():
                    latencies.append(create_latency_ms(neighbor, queueTimeout=QUEUE_TIMEOUT_MINUTES))
                task.result()
                if count % PROGRESS_TASKS == 0:
                    progress = f"{count} tasks in {time.monotonic() - start:.0f} s"
                    print(f"{progress}; other organization: {median(latencies):.1f} ms", file=sys.stderr)
        finally:
            pool.shutdown(cancel_futures=True)
        report(f"{args.tasks} tasks completed", time.monotonic() - start, "s")
        report("other organization: create during the job", median(latencies), "ms")
        assert clients[0].metric("atoll_queue_cpus") == 0


def main() -> None:
    scenarios = {scenario.__name__: scenario for scenario in (nodes, spread, contention, idle, create, churn, job)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("scenarios", nargs="+", choices=scenarios)
    parser.add_argument("--atoll", default="target/release/atoll", help="the build to measure")
    parser.add_argument("--reference", help="idle, create, churn: a build to compare with")
    parser.add_argument("--rounds", type=int, default=2, help="nodes, spread, idle, create, churn: repetitions")
    parser.add_argument("--seconds", type=float, default=60, help="nodes, spread, idle, churn: length of a measurement")
    parser.add_argument("--nodes", type=int, default=50, help="nodes, spread, contention: at least 3 per region")
    parser.add_argument("--regions", type=int, default=5, help="nodes, spread, contention: number of regions")
    parser.add_argument("--creates", type=int, default=400, help="spread, contention: number of sandboxes, at least 2")
    parser.add_argument("--pause", type=float, default=REFILL_S, help="spread, contention: seconds between sandboxes")
    parser.add_argument("--local-creates", action="store_true", help="spread: create in the entry node's region")
    parser.add_argument("--seed", type=int, default=0, help="spread, contention: seed for the choice of nodes")
    parser.add_argument("--sandboxes", type=int, default=1000, help="idle: number of sandboxes")
    parser.add_argument("--tasks", type=int, default=32_000, help="job: number of creates")
    parser.add_argument("--capacity", type=int, default=500, help="job: sandboxes that fit at a time")
    parser.add_argument("--workers", type=int, default=4, help="job: concurrent requests")
    args = parser.parse_args()
    print("| Measurement | Result |\n|---|---|")
    for name in args.scenarios:
        scenarios[name](args)


if __name__ == "__main__":
    main()
