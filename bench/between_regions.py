"""Measures requests and transfers through another region, beside TCP on the same link.

    ATOLL_BINARY=target/release/atoll node/tests/machines/run.sh join between_regions

Needs root and `ssh`. ATOLL_BENCH_MBIT sets the link's rate (default 500; a debug build needs about 16).
ATOLL_BENCH_QUICK=1 takes fewer and shorter samples. A missed target is printed, and does not fail the run.
"""

# The machine fixture is test code without annotations.
# mypy: disable-error-code="import-not-found, misc"

import ctypes
import http.client
import json
import os
import socket
import statistics
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from machines import ClusterTest, network, wait_until
from machines.machine import Machine

MBIT_PER_S = float(os.environ.get("ATOLL_BENCH_MBIT", "500"))
IS_QUICK = bool(os.environ.get("ATOLL_BENCH_QUICK"))
# The number of requests for each pause in seconds.
SAMPLES = {0: 9, 2: 1, 30: 1} if IS_QUICK else {0: 9, 2: 3, 30: 2}
TRANSFER_S = 4 if IS_QUICK else 8
# The mesh's connections keep the congestion windows of earlier transfers, and need this long to adapt to loss.
SETTLE_S = 20
ROUND_TRIP_S = 0.083
TIMEOUT_S = 120
CLONE_NEWNET = 0x40000000
SSH_OPTIONS = ["-F/dev/null", "-oBatchMode=yes", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]


def socket_on(machine: Machine) -> socket.socket:
    def create() -> socket.socket:
        with open(f"/proc/{machine.pid}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
        return socket.socket()

    # Only this thread changes its namespace.
    with ThreadPoolExecutor(1) as thread:
        created = thread.submit(create).result()
    created.settimeout(TIMEOUT_S)
    created.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return created


def send(via: Machine, path: str, headers: dict[str, str], body: bytes | None = None) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection("127.0.0.1", 9100)) as connection:
        connection.sock = socket_on(via)
        connection.sock.connect(("127.0.0.1", 9100))
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return response.status, response.read()


def preview(via: Machine, link: dict[str, str], *, is_signed: bool) -> int:
    url = urlsplit(link["url"])
    token = {} if is_signed else {"X-Daytona-Preview-Token": link["token"]}
    return send(via, url.path.rstrip("/") + "/", {"Host": url.netloc, **token})[0]


def tcp_transfer(sender: Machine, receiver: Machine, size: int, algorithm: str) -> None:
    with socket_on(receiver) as listener, socket_on(sender) as source, ThreadPoolExecutor(1) as thread:
        listener.bind((receiver.address, 0))
        listener.listen()
        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm.encode())
        source.connect(listener.getsockname())
        thread.submit(source.sendall, bytes(size))
        with listener.accept()[0] as sink, sink.makefile("rb") as received:
            sink.settimeout(TIMEOUT_S)
            assert len(received.read(size)) == size


def seconds(action: Callable[[], object], flows: int = 1) -> float:
    started = time.monotonic()
    with ThreadPoolExecutor(flows) as threads:
        for flow in [threads.submit(action) for _ in range(flows)]:
            flow.result()
    return time.monotonic() - started


def transfer_bytes(expected_mbit_per_s: float) -> int:
    return int(min(expected_mbit_per_s, MBIT_PER_S) * TRANSFER_S * 1e6 / 8)


def median_seconds(action: Callable[[], object], idle_s: int = 0) -> float:
    samples = []
    for _ in range(SAMPLES[idle_s]):
        time.sleep(idle_s)
        samples.append(seconds(action))
    return statistics.median(samples)


def report(name: str, result: str, target: str, *, is_met: bool) -> None:
    print(f"| {name} | {result} | {target} | {'met' if is_met else 'MISSED'} |", flush=True)


def report_round_trips(name: str, extra_s: float) -> None:
    trips = extra_s / ROUND_TRIP_S
    report(name, f"{trips:.2f} round trips", "≤ 1.3", is_met=trips <= 1.3)


class BetweenRegions(ClusterTest):
    def test_requests_and_transfers(self) -> None:
        self.owner, self.gateway = self.create_cluster(), self.machine()
        # The mesh judges distance by a connection's shortest round trip, so the delay precedes the join.
        with network.delay(self.owner, self.gateway, round_trip_ms=1000 * ROUND_TRIP_S, mbit_per_s=MBIT_PER_S):
            self.join("us", self.gateway)
            self.wait_until_unpacked(self.gateway)
            self.sandbox = self.owner.output("atoll sandbox create --region eu")
            print(f"\n| {1000 * ROUND_TRIP_S:.0f} ms, {MBIT_PER_S:g} Mbit/s | Result | Target | |\n|---|---|---|---|")
            for measure in (
                self.measure_requests,
                self.measure_named_creates,
                self.measure_without_loss,
                self.measure_saturation,
                self.measure_low_loss,
                self.measure_high_loss,
            ):
                with self.subTest(measure.__name__):
                    measure()

    def call(self, via: Machine, path: str, body: bytes | None = None, kind: str = "application/json") -> bytes:
        status, response = send(via, path, {"Authorization": f"Bearer {self.key}", "Content-Type": kind}, body)
        self.assertLess(status, 300, response[:300])
        return response

    def post(self, via: Machine, path: str, body: object) -> Any:
        return json.loads(self.call(via, path, json.dumps(body).encode()))

    def command(self, via: Machine) -> None:
        self.post(via, f"/toolbox/{self.sandbox}/process/execute", {"command": "true"})

    def upload(self, via: Machine, size: int = 1000) -> None:
        head = b'--end\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\n'
        path = f"/toolbox/{self.sandbox}/files/upload?path=/var/tmp/data"
        self.call(via, path, head + bytes(size) + b"\r\n--end--\r\n", "multipart/form-data; boundary=end")

    def download(self) -> None:
        self.call(self.gateway, f"/toolbox/{self.sandbox}/files/download?path=/var/tmp/data")

    def prepare_download(self, expected_mbit_per_s: float) -> int:
        size = transfer_bytes(expected_mbit_per_s)
        self.upload(self.owner, size)
        return size

    def measure_requests(self) -> None:
        """Counts the time beyond that of the same request on the owner."""
        self.owner.run(f"atoll service set {self.sandbox} web -- python3 -m http.server -d /var/tmp 8000")
        port = f"/api/sandbox/{self.sandbox}/ports/8000"
        plain, signed = (
            json.loads(self.call(self.owner, f"{port}/{kind}"))
            for kind in ("preview-url", "signed-preview-url?expiresInSeconds=3600")
        )
        wait_until(lambda: preview(self.gateway, plain, is_signed=False) == 200, timeout_s=60)
        requests: list[tuple[str, Callable[[Machine], None], list[int]]] = [
            ("Command", self.command, [0, 2, 30]),
            ("Small upload", self.upload, [0]),
            ("Preview", lambda via: self.assertEqual(preview(via, plain, is_signed=False), 200), [2, 30]),
            ("Signed preview", lambda via: self.assertEqual(preview(via, signed, is_signed=True), 200), [0]),
        ]
        for name, request, pauses in requests:
            local_s = median_seconds(partial(request, self.owner))
            for idle_s in pauses:
                remote_s = median_seconds(partial(request, self.gateway), idle_s)
                report_round_trips(f"{name} after {idle_s} s", remote_s - local_s)

        self.call(self.owner, f"{port}/signed-preview-url/{signed['token']}/expire", b"")
        time.sleep(1 + ROUND_TRIP_S)
        self.assertNotEqual(preview(self.gateway, signed, is_signed=True), 200, "a watch outlived a revocation")

    def measure_named_creates(self) -> None:
        """Counts the time beyond that of a create without a name, in the region that does not lead the cluster."""

        def create_s(**options: str) -> float:
            # The node replaces its standby gVisor instance during the pause.
            time.sleep(1)
            started = time.monotonic()
            sandbox = self.post(self.gateway, "/api/sandbox", {"target": "us", **options})["id"]
            elapsed = time.monotonic() - started
            self.owner.run(f"atoll sandbox delete {sandbox}")
            return elapsed

        extra_s = [create_s(name=f"named-{number}") - create_s() for number in range(SAMPLES[0])]
        report_round_trips("Named create within a region", statistics.median(extra_s))

    def measure_saturation(self) -> None:
        """The link's own queue delays every packet, so the baseline is a link that TCP saturates."""
        size = self.prepare_download(min(250, MBIT_PER_S) / 4)
        token = self.post(self.owner, f"/api/sandbox/{self.sandbox}/ssh-access", {})["token"]
        # The machines have no SSH client.
        ssh = [*self.gateway.enter_network(), "ssh", *SSH_OPTIONS, "-p9102", "-l", token, self.gateway.address, "cat"]
        with (
            subprocess.Popen(ssh, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as terminal,
            ThreadPoolExecutor(1) as thread,
        ):

            def keystroke() -> None:
                assert terminal.stdout
                print("x", file=terminal.stdin, flush=True)
                self.assertEqual(terminal.stdout.readline().strip(), "x")

            def keystroke_ms(transfer: Callable[[], None]) -> float:
                load, samples = thread.submit(seconds, transfer, 4), []
                while not load.done():
                    samples.append(seconds(keystroke))
                load.result()
                return 1000 * statistics.median(samples)

            keystroke()
            own = keystroke_ms(self.download)
            tcp = keystroke_ms(partial(tcp_transfer, self.owner, self.gateway, size, "cubic"))
            terminal.kill()
        result = f"{own:.0f} ms; beside TCP {tcp:.0f}"
        report("Keystroke beside four downloads", result, "≤ 1.3 times", is_met=own <= 1.3 * tcp)

    def measure_without_loss(self) -> None:
        self.compare_transfers(0, self.prepare_download(250), "cubic", transfer_bytes(250), target=0.9)

    def measure_low_loss(self) -> None:
        size = self.prepare_download(10)
        with network.loss(self.owner, self.gateway, percent=0.1):
            self.compare_transfers(0.1, size, "bbr", transfer_bytes(100), target=0.5)

    def measure_high_loss(self) -> None:
        size = self.prepare_download(2)
        with network.loss(self.owner, self.gateway, percent=1):
            self.compare_transfers(1, size, "cubic", size, target=1, flows=4)

    def compare_transfers(
        self, percent: float, size: int, algorithm: str, tcp_size: int, *, target: float, flows: int = 1
    ) -> None:
        transfers: dict[str, Callable[[], None]] = {"download": self.download}
        if flows == 1:
            transfers["upload"] = partial(self.upload, self.gateway, size)
        tcp_s = seconds(partial(tcp_transfer, self.owner, self.gateway, tcp_size, algorithm), flows)
        tcp = flows * tcp_size * 8 / 1e6 / tcp_s
        for name, transfer in transfers.items():
            settled_at = time.monotonic() + (SETTLE_S if percent else 0)
            while time.monotonic() < settled_at:
                seconds(transfer, flows)
            own = flows * size * 8 / 1e6 / seconds(transfer, flows)
            row, result = f"{flows} {name} at {percent} % loss", f"{own:.1f} Mbit/s; {algorithm} {tcp:.1f}"
            report(row, result, f"≥ {target} times", is_met=own >= target * tcp)
