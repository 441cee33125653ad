"""Clients that never retry, behind a load balancer that drains a node before its upgrade."""

import http.client
import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Self
from urllib.parse import SplitResult, urlsplit

from dev_cluster import ApiError
from machines import wait_until
from machines.machine import Machine
from modeled import URL_LIFETIME_S
from world import REQUEST_ERRORS, REQUEST_TIMEOUT_S

PAUSE_S = 0.2


class Load:
    """Each kind of call has its own thread, which takes turns with the entry nodes and with the sandboxes."""

    def __init__(self, deployment) -> None:
        self.world = deployment
        self.urls = [self._serve(sandbox.id) for sandbox in deployment.running]
        self.succeeded: Counter[str] = Counter()
        self.failures: list[str] = []
        # The last acknowledged value of each sandbox's label.
        self.labels: dict[str, str] = {}
        self.drained: Machine | None = None
        self.in_flight: dict[str, Machine] = {}
        self.lock, self.stop = threading.Lock(), threading.Event()
        self.calls = [self.label, self.execute, self.preview, self.create_and_delete]
        self.threads = [threading.Thread(target=self._repeat, args=[call]) for call in self.calls]

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join()

    @contextmanager
    def draining(self, node: Machine) -> Iterator[None]:
        """No call enters through `node`, but its sandboxes still get calls through the other nodes."""
        with self.lock:
            self.drained = node
        wait_until(lambda: node not in self.in_flight.copy().values(), description=f"{node.name} has no calls")
        before = self.succeeded.copy()
        yield
        self.drained = None
        wait_until(lambda: len(self.succeeded - before) == len(self.calls), description="each kind of call succeeds")

    def label(self, node: Machine, step: int) -> None:
        sandbox = self.world.running[step % len(self.world.running)].id
        self.world.api(node, "PUT", f"/sandbox/{sandbox}/labels", {"labels": {"step": str(step)}})
        self.labels[sandbox] = str(step)

    def execute(self, node: Machine, step: int) -> None:
        self.world.execute(node, self.world.running[step % len(self.world.running)].id, "true")

    def preview(self, node: Machine, step: int) -> None:
        url = self.urls[step % len(self.urls)]
        connection = http.client.HTTPSConnection(node.address, 9101, timeout=REQUEST_TIMEOUT_S, context=self.world.tls)
        with closing(connection):
            connection.request("GET", url.path, headers={"Host": url.netloc})
            response = connection.getresponse()
            if response.status != 200:
                raise ApiError(f"status {response.status} {response.read(300)}")

    def create_and_delete(self, node: Machine, _step: int) -> None:
        sandbox = self.world.create(node)
        self.world.execute(node, sandbox, "true")
        self.world.api(node, "DELETE", f"/sandbox/{sandbox}")

    def _serve(self, sandbox: str) -> SplitResult:
        """The databases cannot serve the previews, because they close a connection that is idle for a second."""
        self.world.admin.run(f"atoll service set {sandbox} web --port 8000 -- python3 -m http.server 8000")
        return urlsplit(self.world.admin.output(f"atoll sandbox url {sandbox} 8000 --ttl-s {URL_LIFETIME_S}"))

    def _repeat(self, call) -> None:
        name, steps = call.__name__, itertools.count()
        while not self.stop.wait(PAUSE_S):
            step = next(steps)
            with self.lock:
                nodes = [node for node in self.world.all_nodes() if node is not self.drained]
                # Each sandbox gets calls through every node.
                node = self.in_flight[name] = nodes[step // len(self.world.running) % len(nodes)]
            try:
                call(node, step)
                self.succeeded[name] += 1
            except REQUEST_ERRORS as error:
                self.failures.append(f"{time.strftime('%X')} {name} through {node.name}: {error!r}")
                print(self.failures[-1], flush=True)
            finally:
                del self.in_flight[name]
