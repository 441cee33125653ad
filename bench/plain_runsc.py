"""Runs containers with `runsc` alone, as the floor for Atoll's figures. They have no cgroups and no disks."""

import contextlib
import itertools
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

TIMEOUT_S = 600
SERVER_ADDRESS, CLIENT_ADDRESS = "192.0.2.2", "192.0.2.1"
ENVIRONMENT = ["PATH=/usr/local/bin:/usr/bin:/bin", "HOME=/tmp", "LANG=C.UTF-8"]


def call(*command: str | Path) -> str:
    """Collects the output in a file, because a detached container would keep a pipe open."""
    with tempfile.TemporaryFile("w+") as output:
        code = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=TIMEOUT_S)
        output.seek(0)
        assert code == 0, f"{command}: {output.read()}"
        return output.read().strip()


def unpack(layout: Path, root: Path) -> None:
    """Unpacks the first image of an OCI layout. Whiteouts are not applied."""

    def blob(descriptor: dict[str, str]) -> Path:
        return layout / "blobs" / descriptor["digest"].replace(":", "/")

    manifest = blob(json.loads((layout / "index.json").read_text())["manifests"][0])
    root.mkdir()
    for layer in json.loads(manifest.read_text())["layers"]:
        call("tar", "--numeric-owner", "-xf", blob(layer), "-C", root)


@contextlib.contextmanager
def linked_namespaces() -> Iterator[tuple[str, str]]:
    """Yields the names of a server's and a client's network namespace."""
    server, client = (f"atoll-bench-{os.getpid()}-{side}" for side in ("server", "client"))
    with contextlib.ExitStack() as stack:
        for name in server, client:
            call("ip", "netns", "add", name)
            stack.callback(call, "ip", "netns", "delete", name)
        call("ip", "-n", server, "link", "add", "eth0", "type", "veth", "peer", "eth0", "netns", client)
        for name, address in (server, SERVER_ADDRESS), (client, CLIENT_ADDRESS):
            call("ip", "-n", name, "address", "add", f"{address}/30", "dev", "eth0")
            call("ip", "-n", name, "link", "set", "eth0", "up")
            call("ip", "-n", name, "link", "set", "lo", "up")
        yield server, client


class Runsc:
    """Pins each container to one CPU, with the scheduling policy and the flag that Atoll uses for that."""

    def __init__(self, root: Path, work: Path) -> None:
        self.root, self.work, self.numbers = root, work, itertools.count()
        self.command = ["runsc", f"--root={work}/state", "--ignore-cgroups", "--host-settings=ignore"]
        self.command += ["--overlay2=root:memory", "--systrap-disable-fast-path", "--gofer-network-namespace=new"]

    def start(self, image: Path | None = None, network: str | None = None) -> str:
        number, cpus = next(self.numbers), sorted(os.sched_getaffinity(0))
        # runsc treats an ID as a prefix.
        name = f"c{number:06}"
        namespace = {"type": "network"} | ({"path": f"/run/netns/{network}"} if network else {})
        spec = {
            "ociVersion": "1.0.2",
            "root": {"path": str(self.root)},
            "process": {"user": {"uid": 0, "gid": 0}, "args": ["sleep", "infinity"], "env": ENVIRONMENT, "cwd": "/"},
            "linux": {"namespaces": [{"type": "pid"}, {"type": "mount"}, namespace]},
        }
        bundle = self.work / name
        bundle.mkdir()
        (bundle / "config.json").write_text(json.dumps(spec))
        pinned = ["chrt", "--batch", "0", "taskset", "-c", str(cpus[number % len(cpus)])]
        action = ["restore", f"--image-path={image}"] if image else ["run"]
        mode = "sandbox" if network else "none"
        call(*pinned, *self.command, f"--network={mode}", *action, "--detach", f"--bundle={bundle}", name)
        return name

    def run(self, name: str, command: str) -> str:
        return call(*self.command, "exec", name, "bash", "-c", command)

    def save(self, name: str) -> Path:
        image = self.work / name / "image"
        call(*self.command, "checkpoint", "--leave-running", f"--image-path={image}", name)
        return image

    def delete_all(self) -> None:
        for name in call(*self.command, "list", "--quiet").split():
            call(*self.command, "delete", "--force", name)
