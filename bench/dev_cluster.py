"""Starts `atoll dev` clusters and calls their API, for the benchmarks and the Python test suites."""

import http.client
import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

TIMEOUT_S = 120
STARTUP_TIMEOUT_S = 900
STOP_TIMEOUT_S = 600
POLL_INTERVAL_S = 0.1
PANIC_CHARACTERS = 6000
# Connections are reused for less time than a node keeps them open.
KEEP_ALIVE_S = 2


class ApiError(Exception):
    pass


def wait_until(
    condition: Callable[[], object], description: str, timeout_s: float = TIMEOUT_S, interval_s: float = POLL_INTERVAL_S
) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(interval_s)


class Client:
    """A client of one node, with a connection for each thread."""

    timeout_s = TIMEOUT_S

    def __init__(self, url: str, key: str) -> None:
        self.address, self.key, self.local = urlsplit(url).netloc, key, threading.local()

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.address, timeout=self.timeout_s)

    def close(self) -> None:
        """Closes this thread's connection."""
        if hasattr(self.local, "connection"):
            self.local.connection.close()

    def request(self, method: str, path: str, body: object = None) -> str:
        if time.monotonic() > getattr(self.local, "expires_at", 0):
            self.local.connection = self.connect()
        # A request that fails leaves its connection unusable.
        self.local.expires_at = 0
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
    """A running cluster. `nodes` are the entries of its ready file, and `directory` is deleted when it stops."""

    def __init__(self, pid: int, directory: Path, ready: Any) -> None:
        self.pid, self.directory, self.nodes, self.key = pid, directory, ready["nodes"], ready["api_key"]
        self.clients = [Client(node["http"], self.key) for node in self.nodes]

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

    def mesh_handshakes(self) -> int:
        """Returns the number of connections that the nodes have opened to each other, according to their logs."""
        logs = (Path(node["data_dir"], "node.log").read_text(errors="replace") for node in self.nodes)
        return sum(log.count("dial: connected") for log in logs)


def process_cpu_seconds(pid: int) -> float:
    """Includes reaped children. Uses the clock of clock_getcpuclockid(3), because /proc rounds to ticks."""
    try:
        children_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
        return time.clock_gettime(~pid << 3 | 2) + sum(map(int, children_ticks)) / os.sysconf("SC_CLK_TCK")
    except OSError:
        return 0


def runner_dir(node: Any) -> Path:
    return Path(f"{node['data_dir']}.runner")


@contextmanager
def start_cluster(
    atoll: str, *options: str, variables: Mapping[str, str] | None = None, save_logs_to: Path | None = None
) -> Iterator[Cluster]:
    """Runs `atoll dev` with these options. Fails if a process panics or the cluster does not stop cleanly."""
    if not any(option.startswith("--runtime") for option in options):
        options = (*options, "--runtime=embedded")
    with tempfile.TemporaryDirectory(prefix="atoll-cluster-") as name:
        directory = Path(name)
        # Each node runs as a separate user.
        directory.chmod(0o755)
        ready, log = directory / "ready.json", directory / "dev.log"
        command = [atoll, "dev", *options, f"--data-dir={directory}/data", f"--ready-file={ready}"]
        # Keep this cluster's login out of the developer's own CLI configuration.
        environment = {**os.environ, "XDG_CONFIG_HOME": f"{directory}/config", **(variables or {})}
        with log.open("w") as output:
            dev = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            wait_until(lambda: ready.exists() or dev.poll() is not None, "the cluster is ready", STARTUP_TIMEOUT_S)
            assert dev.poll() is None, f"the cluster did not start:\n{log.read_text()}"
            yield Cluster(dev.pid, directory, json.loads(ready.read_text()))
        finally:
            stop(dev)
            logs = [log, *directory.glob("data/*/*.log")]
            if save_logs_to:
                for path in logs:
                    shutil.copy(path, save_logs_to / (path.name if path == log else f"{path.parent.name}.log"))
            assert_no_panics(logs)
        assert dev.returncode == 0, f"the cluster did not stop cleanly:\n{log.read_text()}"


def stop(dev: subprocess.Popen[bytes]) -> None:
    dev.terminate()
    try:
        dev.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        dev.kill()
        dev.wait()


def assert_no_panics(logs: list[Path]) -> None:
    for log in logs:
        _, panic, details = log.read_text(errors="replace").partition("panicked at")
        assert not panic, f"{log}: {panic}{details[:PANIC_CHARACTERS]}"


def dev_cluster(
    atoll: str, nodes: int, regions: int = 1, sandboxes_per_node: int = 100, runtime: str = "embedded"
) -> AbstractContextManager[Cluster]:
    """Starts a cluster whose capacity does not depend on the machine."""
    names = ",".join(f"r{number}" for number in range(regions))
    options = f"--nodes={nodes}", f"--regions={names}", f"--sandboxes-max={sandboxes_per_node}", f"--runtime={runtime}"
    return start_cluster(atoll, *options)
