"""Samples the disk, memory and mounts of a cluster's nodes while a benchmark runs."""

import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from dev_cluster import Cluster, runner_dir

INTERVAL_S = 10


@dataclass(frozen=True)
class Usage:
    """Each figure is that of the node for which it is largest."""

    store_mib: int
    layers_mib: int
    state_mib: int
    memory_mib: int
    mounts: int


def disk_mib(path: Path, *options: str) -> int:
    # du fails if a file disappears during the scan, but still prints the total.
    return int(subprocess.run(["du", "-scxm", *options, path], check=False, capture_output=True).stdout.split()[-2])


def memory_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) >> 10


def sample(cluster: Cluster) -> Usage:
    dirs = [Path(node["data_dir"]) for node in cluster.nodes]
    # The runners may have mount namespaces of their own.
    children = subprocess.check_output(["ps", "-o", "pid=", "--ppid", str(cluster.pid)], text=True).split()
    return Usage(
        store_mib=max(disk_mib(path / "store") for path in dirs),
        layers_mib=max(disk_mib(runner_dir(node) / "layers") for node in cluster.nodes),
        state_mib=max(disk_mib(path, "--exclude=store", "--exclude=*.log") for path in dirs),
        memory_mib=max(memory_mib(node["pid"]) for node in cluster.nodes),
        mounts=max(Path(f"/proc/{pid}/mountinfo").read_text().count("\n") for pid in children),
    )


@contextmanager
def sampling(cluster: Cluster) -> Iterator[list[Usage]]:
    """Yields a list that grows until the block ends."""
    samples, done = [sample(cluster)], threading.Event()

    def run() -> None:
        while not done.wait(INTERVAL_S):
            samples.append(sample(cluster))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield samples
    finally:
        done.set()
        thread.join()
    samples.append(sample(cluster))
