#!/usr/bin/env python3
"""Measures sandboxes that read one dataset from a read-only version of a volume, on three gVisor nodes.

sudo PATH=$(deploy/gvisor.sh --cached):$PATH bench/dataset.py target/release/atoll
"""

import argparse
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from dev_cluster import ApiError, Client, Cluster, runner_dir, start_cluster, wait_until

NODES, PART_MIB, CONCURRENT_CREATES, TIMEOUT_S = 3, 64, 6, 1800
CHECKSUM = "sh -c 'cat /data/part-* | cksum'"
# A pipe would cost more than the reads.
READ = "sh -c 'for part in /data/part-*; do dd if=$part of=/dev/null bs=4M status=none || exit; done'"


def write_dataset(client: Client, parts: int) -> str:
    """Returns the dataset's checksum."""
    volume = client.api("POST", "/volumes", {"name": "dataset", "size": parts * PART_MIB * 9 // 8 // 1024 + 1})
    wait_until(lambda: client.api("GET", f"/volumes/{volume['id']}")["state"] == "ready", "it is ready", TIMEOUT_S)
    writer = client.create(volumes=[{"volumeId": "dataset", "mountPath": "/data"}])
    for part in range(parts):
        client.run(writer, f"sh -c 'head -c {PART_MIB}M /dev/urandom > /data/part-{part}'")
    checksum = client.run(writer, CHECKSUM)
    client.delete(writer)
    return checksum


def create_reader(client: Client) -> tuple[Any, float]:
    """Returns the sandbox, and the seconds until it has started."""
    started = time.perf_counter()
    while True:
        try:
            sandbox = client.create(disk=1, volumes=[{"volumeId": "dataset@latest", "mountPath": "/data"}])
            break
        except ApiError as error:
            if "still being saved" not in str(error) or time.perf_counter() > started + TIMEOUT_S:
                raise
    wait_until(lambda: client.get(sandbox)["state"] in ("started", "error"), "a reader has started", TIMEOUT_S)
    sandbox = client.get(sandbox)
    assert sandbox["state"] == "started", sandbox
    return sandbox, time.perf_counter() - started


def unpacked_parts(node: Any) -> list[Path]:
    return list(runner_dir(node).glob("layers/*/root/volume/part-*"))


def cached_bytes(files: list[Path]) -> int:
    command = ["fincore", "--bytes", "--noheadings", "--output=RES", *map(str, files)]
    return sum(map(int, subprocess.check_output(command, text=True).split())) if files else 0


def measure(cluster: Cluster, count: int, parts: int) -> Iterator[tuple[str, str]]:
    client, size = cluster.client(0), parts * PART_MIB << 20
    checksum = write_dataset(client, parts)
    with ThreadPoolExecutor(CONCURRENT_CREATES) as pool:
        readers, times = zip(*pool.map(create_reader, map(cluster.client, range(count))), strict=True)
    owners = Counter(reader["runnerId"] for reader in readers)
    yield "Readers on each node", ", ".join(str(owners[node["id"]]) for node in cluster.nodes)
    yield "Create", f"{statistics.median(times) * 1000:.0f} ms; slowest, with the fetch: {max(times):.1f} s"

    started = time.perf_counter()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(lambda reader: client.run(reader, READ), readers))
    elapsed = time.perf_counter() - started
    yield f"All read {size >> 20} MiB at once", f"{elapsed:.1f} s, {count * (size >> 20) / elapsed:.0f} MiB/s"
    for reader in {reader["runnerId"]: reader for reader in readers}.values():
        assert client.run(reader, CHECKSUM) == checksum, f"{reader['id']} has another dataset"

    def copies(sizes: Iterator[int]) -> str:
        return ", ".join(f"{total / size:.2f}" for total in sizes)

    unpacked = [unpacked_parts(node) for node in cluster.nodes]
    yield "Unpacked copies on each node", copies(sum(part.stat().st_blocks * 512 for part in it) for it in unpacked)
    yield "Copies of those in the page cache", copies(map(cached_bytes, unpacked))
    blobs = (Path(node["data_dir"]).glob("store/blobs/*/*") for node in cluster.nodes)
    stored = (sum(blob.stat().st_size for blob in it) for it in blobs)
    yield "Each node's image store", ", ".join(f"{total >> 20} MiB" for total in stored)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--count", type=int, default=60, help="the number of sandboxes")
    parser.add_argument("--size-mib", type=int, default=5120, help="the dataset's size; allow 8 times this on disk")
    arguments = parser.parse_args()
    Client.timeout_s = TIMEOUT_S
    options = f"--nodes={NODES}", "--regions=eu", "--runtime=gvisor", f"--sandboxes-max={arguments.count + 2}"
    with start_cluster(arguments.binary, *options, "--separate-layers") as cluster:
        for row in measure(cluster, arguments.count, max(1, arguments.size_mib // PART_MIB)):
            print("|", " | ".join(row), "|", flush=True)


if __name__ == "__main__":
    main()
