#!/usr/bin/env python3
"""Runs one sandbox for each of thousands of images, on three gVisor nodes with a fifth of the disk that all need.

    sudo PATH=$(deploy/gvisor.sh --cached):$PATH bench/evaluation.py target/release/atoll

Needs busybox-static. Docker is measured too if it has the same runsc (`dockerd --add-runtime runsc=FILE`). All images
need two copies of their blobs and one of their files. Budgets are whole GiB, so a small --count evicts nothing.
"""

import argparse
import functools
import http.client
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dev_cluster import ApiError, Client, Cluster, start_cluster, wait_until
from node_usage import sampling
from task_images import DEPENDENCIES, MIB, TASK_MIB, total_mib
from task_registry import Health, Registry, start_registry

NODES, CONCURRENT_TASKS, COPIES, DISK_DIVISOR = 3, 32, 3, 5
TASK_TIMEOUT_S, BUILD_TIMEOUT_S = 600, 3600
FAILED_STATES = "error", "build_failed"
PREFIX_FILE = "common-prefix"
Row = tuple[str, str]


class TaskError(Exception):
    pass


@dataclass(frozen=True)
class Run:
    seconds: float
    # The duration of each task, in their order.
    durations: list[float]
    failures: int

    def __str__(self) -> str:
        return f"{self.failures} of {len(self.durations)} failed; {self.per_minute():.0f} tasks per minute"

    def per_minute(self) -> float:
        return 60 * (len(self.durations) - self.failures) / self.seconds

    def slowdown(self) -> str:
        tenth = max(1, len(self.durations) // 10)
        return f"{sum(self.durations[-tenth:]) / sum(self.durations[:tenth]):.2f} times the duration"


def run_tasks(task: Callable[[int], None], numbers: range) -> Run:
    def attempt(number: int) -> tuple[float, bool]:
        started, has_failed = time.monotonic(), False
        try:
            task(number)
        except (TaskError, ApiError, AssertionError, OSError, http.client.HTTPException) as error:
            print(f"task {number} failed: {error!r}", file=sys.stderr)
            has_failed = True
        return time.monotonic() - started, has_failed

    started = time.monotonic()
    with ThreadPoolExecutor(CONCURRENT_TASKS) as pool:
        results = list(pool.map(attempt, numbers))
    return Run(time.monotonic() - started, [took for took, _ in results], sum(failed for _, failed in results))


def wait_for_state(client: Client, path: str, state: str, timeout_s: float, interval_s: float) -> None:
    def has_state() -> bool:
        found = client.api("GET", path)
        if found["state"] in FAILED_STATES:
            raise TaskError(found.get("errorReason"))
        return bool(found["state"] == state)

    wait_until(has_state, f"{path} is {state}", timeout_s, interval_s)


def check_output(output: str, number: int) -> None:
    if output != str(number):
        raise TaskError(f"the sandbox has the image of task {output}")


def atoll_task(cluster: Cluster, registry: Registry, number: int) -> None:
    """Creates the sandbox as Daytona's SDKs do for an image."""
    client = cluster.client(number)
    sandbox = client.create(buildInfo={"dockerfileContent": f"FROM {registry.image(number)}"}, disk=1)
    try:
        wait_for_state(client, f"/sandbox/{sandbox['id']}", "started", TASK_TIMEOUT_S, 0.25)
        check_output(client.run(sandbox, "cat /task"), number)
    finally:
        client.delete(sandbox)


def docker(*arguments: str) -> str:
    result = subprocess.run(["docker", *arguments], check=False, capture_output=True, text=True)
    if result.returncode != 0:
        raise TaskError(result.stderr.strip())
    return result.stdout.strip()


def docker_has_runsc() -> bool:
    try:
        return '"runsc"' in docker("info", "--format", "{{json .Runtimes}}")
    except (TaskError, FileNotFoundError):
        return False


def run_in_docker(registry: Registry, count: int, disk_mib: int) -> Run:
    """Docker has no budget, so each task removes the oldest image that no longer fits."""
    kept = max(2 * CONCURRENT_TASKS, (disk_mib - total_mib(DEPENDENCIES)) // TASK_MIB)

    def remove(numbers: range) -> None:
        subprocess.run(["docker", "rmi", "--force", *map(registry.image, numbers)], check=False, capture_output=True)

    def task(number: int) -> None:
        options = "--runtime=runsc", "--network=none", "--cpus=1", "--memory=1g"
        container = docker("run", "--detach", *options, registry.image(number))
        try:
            check_output(docker("exec", container, "sh", "-c", "cat /task"), number)
        finally:
            docker("rm", "--force", container)
        if number >= kept:
            remove(range(number - kept, number - kept + 1))

    try:
        return run_tasks(task, range(count))
    finally:
        remove(range(max(0, count - kept - CONCURRENT_TASKS), count))


def measure_tasks(cluster: Cluster, registry: Registry, count: int, budget_gib: int) -> tuple[Run, list[Row]]:
    with sampling(cluster) as samples:
        run = run_tasks(functools.partial(atoll_task, cluster, registry), range(count))
    served, unique = registry.served_and_unique_bytes()

    def peaks(field: str) -> str:
        values = [getattr(usage, field) for usage in samples]
        tenth = max(1, len(values) // 10)
        return f"{max(values)}; first tenth: {max(values[:tenth])}; last tenth: {max(values[-tenth:])}"

    return run, [
        (f"One sandbox per image, {CONCURRENT_TASKS} at once", str(run)),
        ("The last tenth of the tasks against the first", run.slowdown()),
        (f"Peak of a node's image store, of {budget_gib << 10} MiB", peaks("store_mib")),
        (f"Peak of a node's unpacked layers, of {budget_gib << 10} MiB", peaks("layers_mib")),
        ("Peak of a node's Raft logs and other state (MiB)", peaks("state_mib")),
        ("Peak of a node's memory (MiB)", peaks("memory_mib")),
        ("Peak of the mounts", peaks("mounts")),
        ("Bytes from the registry", f"{served / max(unique, 1):.2f} times the unique {unique // MIB} MiB"),
    ]


def measure_faults(cluster: Cluster, registry: Registry, count: int, outage_s: float) -> Iterator[Row]:
    task, batch = functools.partial(atoll_task, cluster, registry), min(count, CONCURRENT_TASKS)
    limited, delayed = range(count, count + batch), range(count + batch, count + 2 * batch)
    registry.health = Health.LIMITING
    yield "New images while the registry responds with 429", str(run_tasks(task, limited))
    registry.health = Health.DOWN
    with ThreadPoolExecutor() as pool:
        new, cached = (pool.submit(run_tasks, task, numbers) for numbers in (delayed, limited))
        time.sleep(outage_s)
        registry.health = Health.UP
    yield f"New images while the registry is down for {outage_s:.0f} s", str(new.result())
    yield "Cached images during that outage", f"{cached.result()}; all done in {cached.result().seconds:.0f} s"


def prefix_layers(cluster: Cluster) -> set[str]:
    """Each run of the prefix writes other random bytes, and so leaves another layer."""

    def is_prefix(blob: Path) -> bool:
        try:
            content = blob.read_bytes() if blob.stat().st_size < MIB else b""
        except FileNotFoundError:
            return False
        return f"{PREFIX_FILE}\0".encode() in content

    return {blob.name for blob in cluster.directory.glob("data/*/store/blobs/*/*") if is_prefix(blob)}


def measure_builds(cluster: Cluster, registry: Registry, count: int) -> Row:
    prefix = f"FROM {registry.image(0)}\nRUN head -c 16 /dev/urandom >/{PREFIX_FILE}\n"

    def submit(number: int) -> None:
        build: dict[str, Any] = {"dockerfileContent": f"{prefix}RUN echo {number} >/task"}
        cluster.client(number).api("POST", "/snapshots", {"name": f"build-{number}", "buildInfo": build})

    def wait(number: int) -> None:
        wait_for_state(cluster.client(number), f"/snapshots/build-{number}", "active", BUILD_TIMEOUT_S, 1)

    submitted, built = run_tasks(submit, range(count)), run_tasks(wait, range(count))
    result = f"{built.failures} failed; {submitted.seconds + built.seconds:.0f} s"
    return f"{count} Dockerfiles with a common prefix", f"{result}; runs of the prefix: {len(prefix_layers(cluster))}"


def measure(args: argparse.Namespace, registry: Registry) -> Iterator[Row]:
    needed_mib = COPIES * total_mib(args.count)
    # Each node has one budget for its store, and one for its layers.
    budget_gib = max(1, round(needed_mib / DISK_DIVISOR / NODES / 2 / 1024))
    disk_mib = 2 * NODES * budget_gib << 10
    yield "Disk of all nodes", f"{disk_mib} MiB, or {disk_mib / needed_mib:.0%} of what {args.count} images need"
    variables = {f"ATOLL_RUNTIME_{name}_BUDGET_GIB": str(budget_gib) for name in ("STORE", "LAYERS")}
    options = f"--nodes={NODES}", "--regions=eu", "--runtime=gvisor", "--separate-layers", "--sandboxes-max=100"
    with start_cluster(args.atoll, *options, variables=variables, save_logs_to=args.logs) as cluster:
        logs = [Path(node["data_dir"], "node.log") for node in cluster.nodes]
        wait_until(lambda: all("base image is" in log.read_text() for log in logs), "nodes are idle", TASK_TIMEOUT_S)
        run, rows = measure_tasks(cluster, registry, args.count, budget_gib)
        yield from rows
        yield from measure_faults(cluster, registry, args.count, args.outage_s)
        yield measure_builds(cluster, registry, args.count // 5 if args.builds is None else args.builds)
    docker_count = args.count if args.docker_count is None else args.docker_count
    if not docker_count or not docker_has_runsc():
        yield "Docker with runsc", "not measured"
        return
    reference = run_in_docker(registry, docker_count, disk_mib)
    yield "Docker with runsc and the same disk", f"{reference}; last tenth: {reference.slowdown()}"
    if reference.per_minute():
        yield "Tasks per minute against Docker", f"{run.per_minute() / reference.per_minute():.2f} times"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("atoll")
    parser.add_argument("--count", type=int, default=5000, help="the number of images")
    parser.add_argument("--builds", type=int, help="the number of Dockerfiles (default: a fifth of --count)")
    parser.add_argument("--outage-s", type=float, default=60)
    parser.add_argument("--docker-count", type=int, help="the number of images for Docker (default: --count)")
    parser.add_argument("--logs", type=Path, help="an existing directory for the nodes' logs")
    args = parser.parse_args()
    print("| Measurement | Result |\n|---|---|")
    with start_registry() as registry:
        for label, result in measure(args, registry):
            print(f"| {label} | {result} |", flush=True)


if __name__ == "__main__":
    main()
