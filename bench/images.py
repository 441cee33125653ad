#!/usr/bin/env python3
"""Measures cold starts, deduplication and file operations on large images, interleaved with Docker.

    bench/images.py [--atoll target/release/atoll] [--runtime gvisor] [--rounds 3] [--nodes 3] DIR...

Needs root, Docker, docker-registry, skopeo and busybox-static. Each DIR becomes one layer, at the same path. The
second image has the same files with other timestamps. Each round starts a new cluster, in which each node has
its own layer directory. The last DIR is the source tree that is copied, searched and deleted.

A second cluster measures the disk of all nodes, with both images on every node and no sandboxes. Its nodes prune
blobs after seconds instead of an hour. Its reference is the growth of one Docker host, times the number of nodes.
"""

import argparse
import contextlib
import functools
import hashlib
import json
import shlex
import shutil
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dev_cluster

BASE_PORT = 12_500
REGISTRY = f"127.0.0.1:{BASE_PORT - 1}"
IMAGES = [f"{REGISTRY}/bench:{number}" for number in (1, 2)]
TIMEOUT_S = 600
MIB = 1 << 20
REPLICAS = 2
PRUNE_SOON = {"ATOLL_RUNTIME_BLOB_PRUNE_INTERVAL_S": "5"}
DISK_IN_USE = "Extra disk for a second image, on a node that runs it (MiB)"
OCI = "application/vnd.oci.image"

wait_until = functools.partial(dev_cluster.wait_until, timeout_s=TIMEOUT_S, interval_s=0.05)


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


@contextlib.contextmanager
def background(*command: str | Path) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def timed(action: Callable[[], object]) -> float:
    start = time.monotonic()
    action()
    return time.monotonic() - start


def disk_mib(*dirs: str | Path) -> int:
    # du fails if a file disappears during the scan, but still prints the total.
    return int(subprocess.run(["du", "-scxm", *dirs], check=False, capture_output=True).stdout.split()[-2])


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().split(" lo:")[1].split()[0])


def write_busybox_root(root: Path) -> None:
    for name in "bin", "etc", "root", "tmp":
        (root / name).mkdir(parents=True)
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    run(shutil.copy("/bin/busybox", root / "bin"), "--install", root / "bin")


def push(work: Path, root: Path, dirs: list[Path], image: str, mtime: int) -> int:
    """Pushes an image, and returns its compressed size."""
    layout = work / "layout"
    (layout / "blobs/sha256").mkdir(parents=True)

    def put(content: bytes, kind: str) -> dict[str, Any]:
        digest = hashlib.sha256(content).hexdigest()
        (layout / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": f"{OCI}.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    trees = [[str(root), "."]] + [["/", f".{path.resolve()}"] for path in dirs]
    tar = ["tar", "-c", f"--mtime=@{mtime}", "-C"]
    layers = [put(subprocess.check_output(tar + tree), "layer.v1.tar") for tree in trees]
    config = {
        "os": "linux",
        "architecture": run("docker", "version", "-f", "{{.Server.Arch}}"),
        "config": {"Cmd": ["sleep", "infinity"]},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
    }
    manifest = {"schemaVersion": 2, "config": put(json.dumps(config).encode(), "config.v1+json"), "layers": layers}
    index = {"schemaVersion": 2, "manifests": [put(json.dumps(manifest).encode(), "manifest.v1+json")]}
    (layout / "index.json").write_text(json.dumps(index))
    run("skopeo", "copy", "--dest-tls-verify=false", f"oci:{layout}", f"docker://{image}")
    shutil.rmtree(layout)
    pushed = json.loads(run("skopeo", "inspect", "--raw", "--tls-verify=false", f"docker://{image}"))
    return sum(layer["size"] for layer in pushed["layers"])


class Cluster:
    def __init__(self, dev: dev_cluster.Cluster) -> None:
        self.nodes, self.key = dev.nodes, dev.key
        self.dirs = [node["data_dir"] for node in self.nodes]
        # Each node unpacks the default snapshot at startup.
        wait_until(
            lambda: all("base image is" in Path(path, "node.log").read_text() for path in self.dirs),
            "every node has the base image",
        )

    def call(self, method: str, path: str, body: object = None) -> Any:
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.nodes[0]["http"] + path, data, headers, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S) as response:
            return json.loads(response.read() or "null")

    def wait_for(self, path: str, state: str) -> None:
        def has_state() -> bool:
            found = self.call("GET", path)
            assert found["state"] != "error", found
            return bool(found["state"] == state)

        wait_until(has_state, f"{path} is {state}")

    def pull(self, snapshot: str, image: str) -> None:
        self.call("POST", "/api/snapshots", {"name": snapshot, "imageName": image, "cpu": 1, "memory": 1})
        self.wait_for(f"/api/snapshots/{snapshot}", "active")

    def warm(self, snapshot: str) -> None:
        def is_warm() -> bool:
            progress = self.call("POST", f"/api/snapshots/{snapshot}/warm?target=eu")
            assert not progress["failures"], progress
            return bool(progress["pending"] == 0)

        wait_until(is_warm, f"{snapshot} is warm")

    def is_pruned(self) -> bool:
        blobs = (blob for path in self.dirs for blob in Path(path, "store/blobs/sha256").iterdir())
        try:
            copies = Counter(blob.name for blob in blobs if blob.stat().st_size >= MIB)
        except FileNotFoundError:
            return False
        return all(count == REPLICAS for count in copies.values())

    def start(self, snapshot: str, command: str) -> None:
        self.sandbox = self.call("POST", "/api/sandbox", {"snapshot": snapshot})
        self.wait_for(f"/api/sandbox/{self.sandbox['id']}", "started")
        self.execute(command)

    def execute(self, command: str) -> None:
        body = {"command": command, "timeout": TIMEOUT_S}
        result = self.call("POST", f"/toolbox/{self.sandbox['id']}/process/execute", body)
        assert result["exitCode"] == 0, result

    def schedule_on(self, node_id: str) -> None:
        for node in self.nodes:
            self.call("PATCH", f"/api/runners/{node['id']}/scheduling", {"unschedulable": node["id"] != node_id})
        # The region applies a cordon asynchronously.
        time.sleep(3)

    def data_dir(self, node_id: str) -> str:
        return next(str(node["data_dir"]) for node in self.nodes if node["id"] == node_id)


def measure(cluster: Cluster, args: argparse.Namespace, image_bytes: int) -> Iterator[tuple[str, list[float]]]:
    """Yields each row's label, with Atoll's figure and Docker's, if there is one."""

    def docker(image: str, command: str) -> str:
        return run("docker", "run", "--rm", "--network=none", image, "sh", "-c", command)

    cold = timed(lambda: cluster.pull("one", IMAGES[0])) + timed(lambda: cluster.start("one", args.command))
    yield "First command from a new image (s)", [cold, timed(lambda: docker(IMAGES[0], args.command))]

    holder = cluster.sandbox["runnerId"]
    cluster.schedule_on(holder)
    docker_dir = run("docker", "info", "-f", "{{.DockerRootDir}}")

    def usage() -> list[int]:
        node_dir = cluster.data_dir(holder)
        return [disk_mib(f"{node_dir}.runner/layers"), disk_mib(f"{node_dir}/store"), disk_mib(docker_dir)]

    before = usage()
    cluster.pull("two", IMAGES[1])
    cluster.start("two", args.command)
    docker(IMAGES[1], args.command)
    layers, blobs, reference = (new - old for new, old in zip(usage(), before, strict=True))
    yield DISK_IN_USE, [layers + blobs, reference]
    yield "… without the compressed blobs (MiB)", [layers, reference]

    cluster.start("one", "true")
    files = f"cp -a {shlex.quote(str(args.dirs[-1].resolve()))} /tmp/t && grep -rl e /tmp/t | wc -l && rm -r /tmp/t"
    container = run("docker", "run", "-d", "--network=none", "--cpus=1", "--memory=1g", IMAGES[0])
    try:
        in_docker = timed(lambda: run("docker", "exec", container, "sh", "-c", files))
    finally:
        run("docker", "rm", "-f", container)
    yield "Copy, search and delete a source tree (s)", [timed(lambda: cluster.execute(files)), in_docker]
    cluster.call("DELETE", f"/api/sandbox/{cluster.sandbox['id']}")

    empty = (node for node in cluster.nodes if node["id"] != holder)
    cluster.schedule_on(min(empty, key=lambda node: disk_mib(node["data_dir"] + ".runner/layers"))["id"])
    sent = loopback_bytes()
    yield "First command when another node has the image (s)", [timed(lambda: cluster.start("one", args.command))]
    yield "… loopback traffic (% of the compressed image)", [100 * (loopback_bytes() - sent) / image_bytes]
    assert cluster.sandbox["runnerId"] != holder


def measure_idle_disk(cluster: Cluster, docker_mib: float) -> Iterator[tuple[str, list[float]]]:
    def usage_with(snapshot: str, image: str) -> list[int]:
        cluster.pull(snapshot, image)
        cluster.warm(snapshot)
        wait_until(cluster.is_pruned, "the blobs are pruned")
        return [disk_mib(f"{path}.runner/layers", f"{path}/store") for path in cluster.dirs]

    before = usage_with("one", IMAGES[0])
    growth = [new - old for new, old in zip(usage_with("two", IMAGES[1]), before, strict=True)]
    nodes = len(growth)
    yield f"Extra disk for an idle second image, on all {nodes} nodes (MiB)", [sum(growth), docker_mib * nodes]
    yield f"… on each of the {REPLICAS} nodes that keep its blobs (MiB)", [max(growth), docker_mib]
    yield "… on each other node (MiB)", [sorted(growth)[-REPLICAS - 1], docker_mib]


@contextlib.contextmanager
def new_cluster(args: argparse.Namespace, variables: dict[str, str] | None = None) -> Iterator[Cluster]:
    options = [f"--nodes={args.nodes}", "--regions=eu", "--separate-layers"]
    options += [f"--runtime={args.runtime}", f"--base-port={BASE_PORT}"]
    with dev_cluster.start_cluster(args.atoll, *options, variables=variables) as dev:
        yield Cluster(dev)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--atoll", default="target/release/atoll")
    parser.add_argument("--runtime", default="embedded", choices=["embedded", "gvisor"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--root", type=Path, help="the root file system of the lowest layer (default: BusyBox)")
    parser.add_argument("--command", default="ls /", help="the first command")
    parser.add_argument("dirs", metavar="DIR", type=Path, nargs="+")
    args = parser.parse_args()
    if args.nodes <= REPLICAS:
        parser.error(f"--nodes must be more than {REPLICAS}")
    rows: dict[str, list[list[float]]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-bench-")))
        work.chmod(0o755)
        storage = {"filesystem": {"rootdirectory": str(work / "registry")}}
        (work / "config").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}))
        stack.enter_context(background("docker-registry", "serve", work / "config"))
        write_busybox_root(work / "root")
        sizes = [push(work, args.root or work / "root", args.dirs, image, at + 1) for at, image in enumerate(IMAGES)]
        for _ in range(args.rounds):
            try:
                with new_cluster(args) as cluster:
                    for label, figures in measure(cluster, args, sizes[0]):
                        rows[label].append(figures)
            finally:
                run("docker", "rmi", "-f", *IMAGES)
            with new_cluster(args, PRUNE_SOON) as cluster:
                for label, figures in measure_idle_disk(cluster, rows[DISK_IN_USE][-1][1]):
                    rows[label].append(figures)
    print(f"Medians of {args.rounds} rounds. The compressed image has {sizes[0] // MIB} MiB.\n")
    print("| Measurement | Atoll | Docker |\n|---|---|---|")
    for label, rounds in rows.items():
        cells = [f"{statistics.median(column):.2f}" for column in zip(*rounds, strict=True)] + [""]
        print(f"| {label} | {cells[0]} | {cells[1]} |")


if __name__ == "__main__":
    main()
