#!/usr/bin/env python3
"""Measures commands, pauses and file operations on gVisor, interleaved with Docker.

Needs root, Docker, the default snapshot (deploy/base/build.sh) and a recent runsc in PATH. Docker also uses runsc if
it was started with `--add-runtime runsc=PATH`. `--runtime embedded` measures the same operations on the shared kernel.
"""

import argparse
import contextlib
import json
import os
import shlex
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import dev_cluster

BASE_PORT = 12_700
SANDBOXES_PER_NODE = 10
IMAGE = "atoll-base:latest"
USER = "daytona"
REQUEST_TIMEOUT_S = 900
STATE_POLL_INTERVAL_S = 0.003
# A deleted sandbox is cleaned up in the background.
SETTLE_S = 0.2

ATOLL, RUNC, RUNSC = COLUMNS = "Atoll", "Docker with runc", "Docker with runsc"
SECOND_COMMAND = "the second command"
LATER_COMMAND = "a later command"
TREE = "copy, search and delete a tree"

Sample = tuple[str, float]


def timed(action: Callable[..., object], *arguments: object) -> float:
    start = time.monotonic()
    action(*arguments)
    return time.monotonic() - start


def docker(*arguments: str) -> str:
    return subprocess.run(["docker", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def docker_runtimes() -> dict[str, str]:
    """Returns the runtimes that Docker has, by their column."""
    available = json.loads(docker("info", "--format", "{{json .Runtimes}}"))
    return {name: runtime for name, runtime in [(RUNC, "runc"), (RUNSC, "runsc")] if runtime in available}


def tree_command(tree: str) -> str:
    return f"cp -a {shlex.quote(tree)} /tmp/t && grep -rl e /tmp/t | wc -l && rm -r /tmp/t"


class Atoll:
    """The measurements of one cluster. Each starts with a new sandbox."""

    def __init__(self, cluster: dev_cluster.Cluster) -> None:
        self.client = cluster.client(0)
        self.client.timeout_s = REQUEST_TIMEOUT_S

    @contextlib.contextmanager
    def sandbox(self) -> Iterator[Any]:
        sandbox = self.client.create()
        self.client.wait_until_started(sandbox)
        self.client.run(sandbox, "true")
        yield sandbox
        self.client.delete(sandbox)
        time.sleep(SETTLE_S)

    def commands(self) -> Iterator[Sample]:
        with self.sandbox() as sandbox:
            for label in [SECOND_COMMAND] + [LATER_COMMAND] * 5:
                yield label, timed(self.client.run, sandbox, "true")

    def pauses(self) -> Iterator[Sample]:
        with self.sandbox() as sandbox, ThreadPoolExecutor(1) as pool:
            path = f"/sandbox/{sandbox['id']}"

            def pause_without_replica() -> float:
                start = time.monotonic()
                response = pool.submit(self.client.api, "POST", f"{path}/pause")
                while not response.done() and self.client.get(sandbox)["state"] != "paused":
                    time.sleep(STATE_POLL_INTERVAL_S)
                elapsed = time.monotonic() - start
                response.result()
                return elapsed

            def resume() -> None:
                resumed = self.client.api("POST", f"{path}/start")
                # A sandbox that has lost its memory must not count as a fast one.
                assert resumed["state"] == "started" and not resumed.get("errorReason"), resumed

            yield "pause, until the response", timed(self.client.api, "POST", f"{path}/pause")
            yield "resume", timed(resume)
            self.client.run(sandbox, "true")
            yield "pause, until the state is `paused`", pause_without_replica()
            yield "resume", timed(resume)

    def tree(self, tree: str) -> Iterator[Sample]:
        with self.sandbox() as sandbox:
            yield TREE, timed(self.client.run, sandbox, tree_command(tree))


@contextlib.contextmanager
def start_cluster(binary: str, runtime: str, nodes: int) -> Iterator[Atoll]:
    options = [f"--nodes={nodes}", "--regions=eu", f"--runtime={runtime}"]
    options += [f"--sandboxes-max={SANDBOXES_PER_NODE}", f"--base-port={BASE_PORT}"]
    with dev_cluster.start_cluster(binary, *options) as cluster:
        atoll = Atoll(cluster)
        # The first sandbox also unpacks the snapshot and copies gVisor.
        list(atoll.commands())
        yield atoll


def in_container(runtime: str, commands: list[tuple[str, str]]) -> Iterator[Sample]:
    options = [f"--runtime={runtime}", "--network=none", "--cpus=1", "--memory=1g", f"--user={USER}"]
    container = docker("run", "--detach", *options, IMAGE, "sleep", "infinity")
    try:
        docker("exec", container, "true")
        for label, command in commands:
            yield label, timed(docker, "exec", container, "bash", "-c", command)
    finally:
        docker("rm", "--force", container)


def measure(atoll: Atoll, runtimes: dict[str, str], args: argparse.Namespace) -> Iterator[tuple[str, Iterator[Sample]]]:
    """Yields each column's name with its next samples."""
    for _ in range(args.rounds):
        yield ATOLL, atoll.commands()
        yield ATOLL, atoll.pauses()
        for name, runtime in runtimes.items():
            yield name, in_container(runtime, [(SECOND_COMMAND, "true"), (LATER_COMMAND, "true")])
    for _ in range(args.batches):
        yield ATOLL, atoll.tree(args.tree)
        for name, runtime in runtimes.items():
            yield name, in_container(runtime, [(TREE, tree_command(args.tree))])


def print_table(rows: dict[str, dict[str, list[float]]]) -> None:
    print("| measurement | Atoll: median | p99 | n | reference | median | p99 | n | Atoll ÷ reference |")
    print("|---|---|---|---|---|---|---|---|---|")
    for label, columns in rows.items():
        medians = {name: statistics.median(samples) for name, samples in columns.items()}
        cells = {name: f"{1000 * medians[name]:.1f} ms | – | {len(values)}" for name, values in columns.items()}
        if len(columns) == 1:
            print(f"| {label} | {cells[ATOLL]} | – | – | – | – | – |")
        for name in COLUMNS:
            if name != ATOLL and name in columns:
                print(f"| {label} | {cells[ATOLL]} | {name} | {cells[name]} | {medians[ATOLL] / medians[name]:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--atoll", default="target/release/atoll")
    parser.add_argument("--runtime", default="gvisor", choices=["gvisor", "embedded"])
    parser.add_argument("--rounds", type=int, default=20, help="the samples of commands and pauses")
    parser.add_argument("--batches", type=int, default=3, help="the samples of the tree")
    parser.add_argument("--tree", default="/usr/share", help="a directory of the default snapshot")
    parser.add_argument("--no-docker", action="store_true")
    parser.add_argument("--verbose", action="store_true", help="print each sample to stderr")
    args = parser.parse_args()
    runtimes = {} if args.no_docker else docker_runtimes()
    rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    load = os.getloadavg()[0]
    with start_cluster(args.atoll, args.runtime, nodes=3) as atoll:
        for name, samples in measure(atoll, runtimes, args):
            for label, seconds in samples:
                rows[label][name].append(seconds)
                if args.verbose:
                    print(f"{name}: {label}: {1000 * seconds:.1f} ms", file=sys.stderr)
    print_table(rows)
    print("\n- A pause responds once its files are replicated. Its state is `paused` before then, and is polled.")
    print(f"- The tree is `{args.tree}`. Machine: {os.cpu_count()} cores, with a load of {load:.2f} before the run.")


if __name__ == "__main__":
    main()
