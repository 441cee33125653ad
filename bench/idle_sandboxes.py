#!/usr/bin/env python3
"""Measures what many stopped sandboxes cost three nodes: idle CPU time, memory, and the latency of a create.

sudo bench/idle_sandboxes.py target/release/atoll
"""

import argparse
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from dev_cluster import Client, Cluster, start_cluster

NODES, CONCURRENT_CREATES, LATENCY_SAMPLES = 3, 8, 50


class Costs(NamedTuple):
    idle_cpus: float
    node_memory_kib: float
    create_s: float


def create_s(client: Client) -> float:
    started = time.perf_counter()
    sandbox = client.create(disk=1)
    client.wait_until_started(sandbox)
    client.run(sandbox, "true")
    elapsed = time.perf_counter() - started
    client.delete(sandbox)
    # The runner finishes the deletion, and prepares its next slot.
    time.sleep(0.2)
    return elapsed


def add_stopped(client: Client) -> None:
    sandbox = client.create(disk=1)
    client.wait_until_started(sandbox)
    client.api("POST", f"/sandbox/{sandbox['id']}/stop")


def anonymous_kib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0])


def measure(cluster: Cluster, settle_s: int, idle_s: int) -> Costs:
    latency = statistics.median(create_s(cluster.client(number)) for number in range(LATENCY_SAMPLES))
    time.sleep(settle_s)
    before = cluster.cpu_seconds()
    time.sleep(idle_s)
    memory = statistics.mean(anonymous_kib(node["pid"]) for node in cluster.nodes)
    return Costs((cluster.cpu_seconds() - before) / idle_s, memory, latency)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--count", type=int, default=10_000)
    arguments = parser.parse_args()
    binary, count = arguments.binary, arguments.count
    variables = {"ATOLL_CAPACITY_DISK_GIB": str(count)}
    with start_cluster(binary, f"--nodes={NODES}", "--regions=eu", variables=variables) as cluster:
        empty = measure(cluster, settle_s=10, idle_s=30)
        with ThreadPoolExecutor(CONCURRENT_CREATES) as pool:
            list(pool.map(add_stopped, map(cluster.client, range(count))))
        # A stopped sandbox keeps its loop device for two minutes, and the first count of the replicas covers all.
        full = measure(cluster, settle_s=150, idle_s=120)
        print(f"| Idle CPU | {full.idle_cpus:.1%}; empty: {empty.idle_cpus:.1%} |")
        print(f"| Create | {full.create_s * 1000:.0f} ms; empty: {empty.create_s * 1000:.0f} ms |")
        each = (full.node_memory_kib - empty.node_memory_kib) / count
        print(f"| A node's memory for each sandbox | {each:.1f} KiB |", flush=True)


if __name__ == "__main__":
    main()
