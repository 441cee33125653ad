#!/usr/bin/env python3
"""Measures workspaces that pause while they are idle, on three gVisor nodes on which few can run at once.

sudo PATH=$(deploy/gvisor.sh --cached):$PATH bench/workspaces.py target/release/atoll
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from dev_cluster import ApiError, Client, Cluster, start_cluster, wait_until

NODES, MEMORY_MIB, CONCURRENT_REQUESTS = 3, 100, 50
# Responds with the number of its requests, after it has checked a part of its memory and changed 1 % of the pages.
SERVER = f"""
import http.server, itertools, os, random
memory, numbers = bytearray(os.urandom({MEMORY_MIB} << 20)), itertools.count(1)
sample = list(memory[::1 << 20])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        assert list(memory[::1 << 20]) == sample
        pages = range(1, len(memory), 4096)
        for offset in random.sample(pages, len(pages) // 100): memory[offset] ^= 1
        self.send_response(200); self.end_headers(); self.wfile.write(b"%d" % next(numbers))
http.server.HTTPServer.request_queue_size = 64
http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
"""
WAIT_FOR_SERVER = "until /bin/bash -c ': </dev/tcp/127.0.0.1/8000'; do /bin/sleep 0.1; done"


class Workspace:
    def __init__(self, client: Client, creator: Client) -> None:
        """Placement prefers the node that receives the create."""
        self.client, self.requests = client, 0
        self.sandbox = creator.create(public=True, disk=1, labels={"atoll/pause-after-idle": "3600"})
        client.run(self.sandbox, f"setsid python3 -c '{SERVER}' </dev/null >/dev/null 2>&1 &")
        client.run(self.sandbox, WAIT_FOR_SERVER)

    def get(self) -> int:
        with closing(self.client.connect()) as connection:
            connection.request("GET", "/", headers={"Host": f"8000-{self.sandbox['id']}.preview.localhost"})
            response = connection.getresponse()
            if response.status != 200:
                raise ApiError(response.read().decode())
            return int(response.read())

    def wake(self) -> None:
        """Fails unless the same process responds."""
        assert self.get() == self.requests + 1
        self.requests += 1

    def pause_when_idle(self, seconds: int) -> None:
        labels = {"labels": {"atoll/pause-after-idle": str(seconds)}}
        self.client.api("PUT", f"/sandbox/{self.sandbox['id']}/labels", labels)

    def pause(self) -> None:
        self.client.api("POST", f"/sandbox/{self.sandbox['id']}/pause")

    def wait_until_paused(self) -> None:
        wait_until(lambda: self.client.get(self.sandbox)["state"] == "paused", "an idle workspace has paused")

    def owner(self) -> Any:
        return self.client.get(self.sandbox)["runnerId"]


def seconds(action: Callable[[], object]) -> float:
    started = time.perf_counter()
    action()
    return time.perf_counter() - started


def summary(times: list[float]) -> str:
    p99 = sorted(times)[len(times) * 99 // 100]
    return f"{statistics.median(times) * 1000:.0f} ms; p99 of {len(times)}: {p99 * 1000:.0f} ms"


def plain_restores(count: int) -> list[float]:
    """Times `runsc restore` of the same server, without a network. Its root is the host's, which is read-only."""
    with tempfile.TemporaryDirectory() as bundle:

        def runsc(*arguments: str) -> None:
            command = ["runsc", f"--root={bundle}/state", "--network=none", "--ignore-cgroups", "--overlay2=none"]
            quiet = subprocess.DEVNULL
            subprocess.run([*command, *arguments], cwd=bundle, stdin=quiet, stdout=quiet, stderr=quiet, check=True)

        process = {"args": ["/usr/bin/python3", "-c", SERVER], "cwd": "/", "user": {"uid": 0, "gid": 0}}
        spec = {"ociVersion": "1.0.0", "process": process, "root": {"path": "/", "readonly": True}}
        Path(bundle, "config.json").write_text(json.dumps(spec))
        times = []
        try:
            runsc("run", "--detach", "server")
            runsc("exec", "server", "/bin/bash", "-c", WAIT_FOR_SERVER)
            runsc("checkpoint", "--image-path=image", "server")
            for _ in range(count):
                runsc("delete", "--force", "server")
                times.append(seconds(lambda: runsc("restore", "--detach", "--image-path=image", "server")))
        finally:
            runsc("delete", "--force", "server")
            subprocess.run(["umount", f"{bundle}/state/null-netns"], check=False)
        return times


def stored_blobs(cluster: Cluster) -> dict[Path, int]:
    return {blob: blob.stat().st_size for blob in Path(cluster.directory).glob("data/*/store/blobs/*/*")}


def replicated_mib(cluster: Cluster, workspace: Workspace) -> float:
    """Returns what a pause adds to each of its two replicas."""
    workspace.wake()
    before = stored_blobs(cluster)
    workspace.pause()
    return sum(size for blob, size in stored_blobs(cluster).items() if blob not in before) / 2 / (1 << 20)


def wake_and_pause(workspaces: list[Workspace]) -> tuple[list[float], list[float]]:
    times = [(seconds(workspace.wake), seconds(workspace.pause)) for workspace in workspaces]
    return [wake for wake, _ in times], [pause for _, pause in times]


def wake_together(workspaces: list[Workspace]) -> str:
    """Those that do not fit must wait until others have been idle for ten seconds."""
    for workspace in workspaces:
        workspace.pause_when_idle(10)
    with ThreadPoolExecutor(len(workspaces)) as pool:
        started = time.perf_counter()
        errors = [wake.exception() for wake in [pool.submit(workspace.wake) for workspace in workspaces]]
        elapsed = time.perf_counter() - started
    assert all(isinstance(error, ApiError | None) for error in errors), errors
    for workspace in workspaces:
        workspace.wait_until_paused()
        workspace.pause_when_idle(3600)
        # This waits for the replica of the memory.
        workspace.pause()
    return f"{elapsed:.1f} s; {len(errors) - errors.count(None)} failed"


def idle_cpus(cluster: Cluster, settle_s: int) -> float:
    time.sleep(settle_s)
    before = cluster.cpu_seconds()
    time.sleep(15)
    return (cluster.cpu_seconds() - before) / 15


def measure(cluster: Cluster, count: int) -> Iterator[tuple[str, str]]:
    client, workspaces = cluster.client(0), []
    empty_cpus = idle_cpus(cluster, 10)
    for number in range(count):
        workspaces.append(Workspace(client, cluster.client(number)))
        workspaces[-1].pause()
    wakes, pauses = wake_and_pause(workspaces * 2)
    yield "Workspaces held, each woken twice", str(count)
    yield "First preview response from a paused workspace", summary(wakes)
    yield "A plain `runsc restore`", summary(plain_restores(20))
    yield "Pause, with the replica of the memory", summary(pauses)
    yield "Replicated by a pause after 1 % has changed", f"{replicated_mib(cluster, workspaces[-1]):.1f} MiB"
    # A paused workspace keeps its loop device for two minutes.
    yield "Idle CPU of the cluster", f"{idle_cpus(cluster, 125):.1%}; empty: {empty_cpus:.1%}"
    stored = sum(stored_blobs(cluster).values())
    yield "Stored for each workspace after three pauses", f"{stored // count >> 20} MiB"

    first, burst = workspaces[0], workspaces[:CONCURRENT_REQUESTS]
    with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
        numbers = sorted(pool.map(Workspace.get, [first] * CONCURRENT_REQUESTS))
        assert numbers == list(range(first.requests + 1, first.requests + CONCURRENT_REQUESTS + 1))
        first.requests += CONCURRENT_REQUESTS
    first.pause()
    yield f"{len(burst)} workspaces woken at once", wake_together(burst)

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
    parser.add_argument("--count", type=int, default=50, help="the number of workspaces; each takes 0.5 GiB of disk")
    parser.add_argument("--slots", type=int, default=7, help="how many can run on each node")
    arguments = parser.parse_args()
    options = f"--nodes={NODES}", "--regions=eu", "--runtime=gvisor", f"--sandboxes-max={arguments.slots}"
    variables = {"ATOLL_CAPACITY_DISK_GIB": str(arguments.count)}
    with start_cluster(arguments.binary, *options, variables=variables) as cluster:
        for row in measure(cluster, arguments.count):
            print("|", " | ".join(row), "|", flush=True)


if __name__ == "__main__":
    main()
