"""Starts `atoll dev` clusters and calls their API, for benchmarks that compare sizes or builds."""

import http.client
import json
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

TIMEOUT_S = 120
STARTUP_TIMEOUT_S = 900
POLL_INTERVAL_S = 0.1
# Connections are reused for less time than a node keeps them open.
KEEP_ALIVE_S = 2


class ApiError(Exception):
    pass


def wait_until(condition: Callable[[], object], description: str, timeout_s: float = TIMEOUT_S) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(POLL_INTERVAL_S)


class Client:
    """A client of one node, with a connection for each thread."""

    def __init__(self, url: str, key: str) -> None:
        self.address, self.key, self.local = urlsplit(url).netloc, key, threading.local()

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.address, timeout=TIMEOUT_S)

    def request(self, method: str, path: str, body: object = None) -> str:
        if time.monotonic() > getattr(self.local, "expires_at", 0):
            self.local.connection = self.connect()
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json"}
        self.local.connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = self.local.connection.getresponse()
        text: str = response.read().decode()
        self.local.expires_at = time.monotonic() + KEEP_ALIVE_S
        if response.status >= 300:
            raise ApiError(f"{method} {path}: {response.status} {text}")
        return text

    def api(self, method: str, path: str, body: object = None) -> Any:
        return json.loads(self.request(method, f"/api{path}", body))

    def create(self, **options: object) -> Any:
        return self.api("POST", "/sandbox", {"autoStopInterval": 0, **options})

    def get(self, sandbox: Any) -> Any:
        return self.api("GET", f"/sandbox/{sandbox['id']}")

    def wait_until_started(self, sandbox: Any) -> None:
        if sandbox["state"] != "started":
            wait_until(lambda: self.get(sandbox)["state"] == "started", f"{sandbox['id']} has started")

    def run(self, sandbox: Any, command: str) -> str:
        result = json.loads(self.request("POST", f"/toolbox/{sandbox['id']}/process/execute", {"command": command}))
        assert result["exitCode"] == 0, result
        return str(result["result"]).strip()

    def delete(self, sandbox: Any) -> None:
        self.request("DELETE", f"/api/sandbox/{sandbox['id']}")

    def preview(self, sandbox: Any, port: int, path: str) -> str:
        url = self.api("GET", f"/sandbox/{sandbox['id']}/ports/{port}/preview-url")["url"]
        with closing(self.connect()) as connection:
            connection.request("GET", path, headers={"Host": urlsplit(url).netloc})
            return connection.getresponse().read().decode().strip()

    def metric(self, name: str) -> float:
        lines = self.request("GET", "/metrics").splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


class Cluster:
    def __init__(self, pid: int, ready: Any) -> None:
        self.pid, self.nodes = pid, ready["nodes"]
        self.clients = [Client(node["http"], ready["api_key"]) for node in self.nodes]

    def client(self, number: int) -> Client:
        return self.clients[number % len(self.clients)]

    def new_organization(self, name: str) -> list[Client]:
        """Returns the organization's client for each node."""
        organization = self.client(0).api("POST", "/organizations", {"name": name})
        key = self.client(0).api("POST", "/api-keys", {"name": name, "organizationId": organization["id"]})
        return [Client(node["http"], key["value"]) for node in self.nodes]

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the live nodes, runners and sandboxes, which excludes kernel threads."""
        children: dict[int, list[int]] = {}
        for line in subprocess.check_output(["ps", "-e", "-o", "pid=,ppid="], text=True).splitlines():
            pid, parent = map(int, line.split())
            children.setdefault(parent, []).append(pid)
        pids = list(children[self.pid])
        for pid in pids:
            pids.extend(children.get(pid, []))
        return sum(map(process_cpu_seconds, pids))


def process_cpu_seconds(pid: int) -> float:
    """Includes reaped children. Uses the clock of clock_getcpuclockid(3), because /proc rounds to ticks."""
    try:
        children_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
        return time.clock_gettime(~pid << 3 | 2) + sum(map(int, children_ticks)) / os.sysconf("SC_CLK_TCK")
    except OSError:
        return 0


@contextmanager
def dev_cluster(atoll: str, nodes: int, regions: int = 1, sandboxes_per_node: int = 100) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="atoll-bench-") as directory:
        ready, log = Path(directory, "ready.json"), Path(directory, "log")
        command = [atoll, "dev", f"--nodes={nodes}", f"--sandboxes-max={sandboxes_per_node}", f"--ready-file={ready}"]
        command.append("--regions=" + ",".join(f"r{number}" for number in range(regions)))
        with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as dev:
            try:
                wait_until(lambda: ready.exists() or dev.poll() is not None, "the cluster is ready", STARTUP_TIMEOUT_S)
                assert dev.poll() is None, log.read_text()
                yield Cluster(dev.pid, json.loads(ready.read_text()))
            finally:
                dev.terminate()
        assert dev.returncode == 0, f"the cluster did not stop cleanly:\n{log.read_text()}"
