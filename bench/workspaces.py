#!/usr/bin/env python3
"""Measures workspaces that pause while they are idle, on three gVisor nodes on which 21 can run at once.

sudo bench/workspaces.py target/release/atoll
"""

import argparse
import os
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from dev_cluster import Client, Cluster, start_cluster, wait_until

NODES, SLOTS_PER_NODE, MEMORY_MIB, CONCURRENT_REQUESTS = 3, 7, 100, 50
# Responds with the number of its requests, after it has checked a part of its memory.
SERVER = f"""
import http.server, itertools, os
memory, numbers = os.urandom({MEMORY_MIB} << 20), itertools.count(1)
sample = list(memory[::1 << 20])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        assert list(memory[::1 << 20]) == sample
        self.send_response(200); self.end_headers(); self.wfile.write(b"%d" % next(numbers))
http.server.HTTPServer.request_queue_size = 64
http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
"""


class Workspace:
    def __init__(self, client: Client) -> None:
        self.client, self.requests = client, 0
        self.sandbox = client.create(public=True, disk=1, labels={"atoll/pause-after-idle": "3600"})
        client.run(self.sandbox, f"setsid python3 -c '{SERVER}' </dev/null >/dev/null 2>&1 &")
        client.run(self.sandbox, "until bash -c ': </dev/tcp/127.0.0.1/8000'; do sleep 0.1; done")

    def get(self) -> int:
        with closing(self.client.connect()) as connection:
            connection.request("GET", "/", headers={"Host": f"8000-{self.sandbox['id']}.preview.localhost"})
            return int(connection.getresponse().read())

    def wake(self) -> None:
        """Fails unless the same process responds."""
        self.requests += 1
        assert self.get() == self.requests

    def pause(self) -> None:
        self.client.api("POST", f"/sandbox/{self.sandbox['id']}/pause")

    def owner(self) -> Any:
        return self.client.get(self.sandbox)["runnerId"]


def seconds(action: Callable[[], object]) -> float:
    started = time.perf_counter()
    action()
    return time.perf_counter() - started


def summary(times: list[float]) -> str:
    return f"{statistics.median(times) * 1000:.0f} ms; slowest of {len(times)}: {max(times) * 1000:.0f} ms"


def wake_and_pause(workspaces: list[Workspace]) -> tuple[list[float], list[float]]:
    times = [(seconds(workspace.wake), seconds(workspace.pause)) for workspace in workspaces]
    return [wake for wake, _ in times], [pause for _, pause in times]


def idle_cpus(cluster: Cluster) -> float:
    time.sleep(10)
    before = cluster.cpu_seconds()
    time.sleep(15)
    return (cluster.cpu_seconds() - before) / 15


def measure(cluster: Cluster, count: int) -> Iterator[tuple[str, str]]:
    client, workspaces = cluster.client(0), []
    empty_cpus = idle_cpus(cluster)
    for _ in range(count):
        workspaces.append(Workspace(client))
        workspaces[-1].pause()
    wakes, pauses = wake_and_pause(workspaces * 2)
    yield "Workspaces held, each woken twice", str(count)
    yield "First preview response from a paused workspace", summary(wakes)
    yield "Pause, with the replica of the memory", summary(pauses)
    yield "Idle CPU of the cluster", f"{idle_cpus(cluster):.1%}; empty: {empty_cpus:.1%}"
    stored = sum(blob.stat().st_size for blob in Path(cluster.directory).glob("data/*/store/blobs/*/*"))
    yield "Stored for each workspace after three pauses", f"{stored // count >> 20} MiB"

    first, awake = workspaces[0], workspaces[1 : NODES * SLOTS_PER_NODE]
    with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
        numbers = sorted(pool.map(Workspace.get, [first] * CONCURRENT_REQUESTS))
        assert numbers == list(range(first.requests + 1, first.requests + CONCURRENT_REQUESTS + 1))
        first.requests += CONCURRENT_REQUESTS
        elapsed = seconds(lambda: list(pool.map(Workspace.wake, awake)))
    yield f"{len(awake)} workspaces woken at once", f"{elapsed:.1f} s"
    for workspace in [first, *awake]:
        workspace.pause()

    # The client talks to the first node.
    owners = {workspace: workspace.owner() for workspace in workspaces}
    victim = max(cluster.nodes[1:], key=lambda node: list(owners.values()).count(node["id"]))
    os.kill(victim["pid"], signal.SIGKILL)
    wait_until(lambda: any(node["health"] == "down" for node in client.api("GET", "/cluster")["nodes"]), "it is down")
    wakes, _ = wake_and_pause([workspace for workspace in workspaces if owners[workspace] == victim["id"]])
    yield "First response on another node, after a node is killed", summary(wakes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--count", type=int, default=40, help="the number of workspaces; each takes 1 GiB of disk")
    arguments = parser.parse_args()
    options = f"--nodes={NODES}", "--regions=eu", "--runtime=gvisor", f"--sandboxes-max={SLOTS_PER_NODE}"
    with start_cluster(arguments.binary, *options) as cluster:
        for row in measure(cluster, arguments.count):
            print("|", " | ".join(row), "|", flush=True)


if __name__ == "__main__":
    main()
