#!/usr/bin/env python3
"""Simulates three distant regions by adding delay and packet loss between local nodes.

    bench/wan.py [--delay-ms 150] [--loss 0.01] [--minutes 10] [--atoll target/release/atoll]

Needs root. Prints the number of elections in the `cluster` group, the latency of a cluster-wide write (a join
token), and the latency of a create in the local region.
"""

import argparse
import asyncio
import json
import os
import random
import re
import statistics
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import cast

REGIONS = ["eu", "us", "asia"]
BASE_PORT = 12_300
SERVES_WITHIN_S = 120


class Relay(asyncio.DatagramProtocol):
    """Stands in front of a node's mesh port. Each sender gets a socket of its own behind it."""

    def __init__(self, target: tuple[str, int], delay_s: float, loss: float) -> None:
        self.target, self.delay_s, self.loss = target, delay_s, loss
        self.behind: dict[tuple[str, int], asyncio.DatagramTransport] = {}
        self.transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.later(lambda: asyncio.ensure_future(self.pass_on(data, addr)))

    async def pass_on(self, data: bytes, sender: tuple[str, int]) -> None:
        if sender not in self.behind:
            loop = asyncio.get_running_loop()
            transport, _ = await loop.create_datagram_endpoint(lambda: Answers(self, sender), remote_addr=self.target)
            self.behind[sender] = transport
        self.behind[sender].sendto(data)

    def later(self, send) -> None:
        if random.random() >= self.loss:
            asyncio.get_running_loop().call_later(self.delay_s, send)


class Answers(asyncio.DatagramProtocol):
    def __init__(self, relay: Relay, sender: tuple[str, int]) -> None:
        self.relay, self.sender = relay, sender

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        assert self.relay.transport is not None
        self.relay.later(lambda: self.relay.transport.sendto(data, self.sender))


class Cluster:
    def __init__(self, atoll: str, folder: Path) -> None:
        self.atoll, self.folder, self.key = atoll, folder, ""
        self.processes: list[tuple[subprocess.Popen[bytes], int]] = []

    def port(self, node: int) -> int:
        return BASE_PORT + 10 * node

    def relay(self, node: int) -> int:
        return self.port(node) + 5

    def config(self, node: int) -> Path:
        return self.folder / f"n{node}" / "node.toml"

    def make(self, node: int) -> None:
        common = ["--region", REGIONS[node], "--data-dir", str(self.config(node).parent), "--name", f"n{node}"]
        common += ["--base-port", str(self.port(node))]
        if node == 0:
            self.key = self.run("cluster", "init", *common).split()[0]
        else:
            token = self.run("cluster", "token", "create", *self.api(0))
            peer = f"127.0.0.1:{self.relay(0)}"
            self.run("node", "join", "--no-start", "--peer", peer, "--token", token.strip(), *common)
        text = self.config(node).read_text()
        text = re.sub(r"(?m)^\[advertise\]\n", f'[advertise]\nmesh = "127.0.0.1:{self.relay(node)}"\n', text)
        assert "mesh = \"127.0.0.1:%d\"" % self.relay(node) in text, text
        self.config(node).write_text(text)

    def start(self, node: int) -> None:
        # When the shell is killed, the node ends, and the runner removes all it has made.
        script = (
            'trap "" TERM; "$0" runner --config "$1" --parent $$ --remove-with-parent & echo $!; '
            '"$0" node start --config "$1" --parent $$ & wait'
        )
        with open(self.folder / f"n{node}.log", "wb") as log:
            command = ["bash", "-c", script, self.atoll, str(self.config(node))]
            shell = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
        assert shell.stdout is not None
        self.processes.append((shell, int(shell.stdout.readline())))

    def end(self) -> None:
        for shell, _ in self.processes:
            shell.kill()
            shell.wait()
        for _, runner in self.processes:
            while Path(f"/proc/{runner}/fd").exists() and list(Path(f"/proc/{runner}/task").glob("*/children")):
                time.sleep(0.1)

    def api(self, node: int) -> list[str]:
        return ["--api-url", f"http://127.0.0.1:{self.port(node)}/api", "--api-key", self.key]

    def run(self, *arguments: str) -> str:
        done = subprocess.run([self.atoll, *arguments], capture_output=True, text=True)
        if done.returncode != 0:
            raise RuntimeError(f"atoll {' '.join(arguments[:2])}: {done.stderr}")
        return done.stdout

    def ask(self, node: int, method: str, path: str, body: object = None) -> dict:
        request = urllib.request.Request(f"http://127.0.0.1:{self.port(node)}/api{path}", method=method)
        request.add_header("authorization", f"Bearer {self.key}")
        request.add_header("content-type", "application/json")
        data = None if body is None else json.dumps(body).encode()
        with urllib.request.urlopen(request, data, timeout=60) as answer:
            return json.loads(answer.read() or b"null")

    def until_serves(self, node: int) -> None:
        deadline = time.monotonic() + SERVES_WITHIN_S
        while True:
            try:
                self.ask(node, "GET", "/health/ready")
                return
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.3)

    def group(self) -> dict:
        return next(group for group in self.ask(0, "GET", "/cluster")["groups"] if group["name"] == "cluster")


def measure(cluster: Cluster, minutes: float) -> None:
    for node in range(len(REGIONS)):
        cluster.make(node)
        cluster.start(node)
        cluster.until_serves(node)
    while len(cluster.group()["voters"]) < len(REGIONS):
        time.sleep(0.5)
    before, tokens, creates = cluster.group()["term"], [], []
    until = time.monotonic() + 60 * minutes
    while time.monotonic() < until:
        node = random.randrange(len(REGIONS))
        began = time.monotonic()
        cluster.ask(node, "POST", "/cluster/tokens", {"ttlSeconds": 60})
        tokens.append(time.monotonic() - began)
        began = time.monotonic()
        made = cluster.ask(node, "POST", "/sandbox", {"target": REGIONS[node]})
        creates.append(time.monotonic() - began)
        assert made["state"] == "started", made
        cluster.ask(node, "DELETE", f"/sandbox/{made['id']}")
        time.sleep(1)
    print(f"elections in {minutes:g} minutes: {cluster.group()['term'] - before}")
    for name, seconds in (("cluster-wide write", tokens), ("create in the local region", creates)):
        p99 = sorted(seconds)[int(len(seconds) * 0.99)]
        print(f"{name}: {1e3 * statistics.median(seconds):.0f} ms p50, {1e3 * p99:.0f} ms p99, of {len(seconds)}")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--delay-ms", type=float, default=150, help="the one-way delay")
    parser.add_argument("--loss", type=float, default=0.01)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--atoll", default="target/release/atoll")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(os.path.abspath(options.atoll), Path(folder))
        loop = asyncio.get_running_loop()
        for node in range(len(REGIONS)):
            mesh = ("127.0.0.1", cluster.port(node) + 3)
            listen = ("127.0.0.1", cluster.relay(node))
            relay = lambda mesh=mesh: Relay(mesh, options.delay_ms / 1e3, options.loss)  # noqa: E731
            await loop.create_datagram_endpoint(relay, local_addr=listen)
        try:
            await loop.run_in_executor(None, measure, cluster, options.minutes)
        except BaseException:
            for log in Path(folder).glob("*.log"):
                print(f"--- {log.name}\n{log.read_text()[-3000:]}")
            raise
        finally:
            cluster.end()


if __name__ == "__main__":
    asyncio.run(main())
