"""Detects a sandbox that runs twice, from the packets that it sends instead of the cluster's own reports."""

import socket
import threading
import time
from collections import defaultdict
from contextlib import suppress
from typing import Self

# A restart draws a new instance ID. A move keeps the ID and continues the count.
BEACON = """
import contextlib, itertools, socket, sys, time, uuid
sandbox, host, port, instance = *sys.argv[1:], uuid.uuid4()
for count in itertools.count():
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(f"{sandbox} {instance} {count}".encode(), (host, int(port)))
    time.sleep(0.2)
"""
RECENT_S = 5


class Witness:
    def __init__(self, address: str) -> None:
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((address, 0))
        self.socket.settimeout(0.2)
        self.port = self.socket.getsockname()[1]
        self.ran_twice: set[str] = set()
        # The last count of each instance of a sandbox, from the oldest instance to the newest.
        self.counts: dict[str, dict[str, int]] = defaultdict(dict)
        self.seen_at: dict[str, dict[str, float]] = defaultdict(dict)
        self.closing, self.thread = threading.Event(), threading.Thread(target=self._listen)

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.closing.set()
        self.thread.join()
        self.socket.close()

    def hosts(self, sandbox: str) -> set[str]:
        """Returns the addresses of the machines on which the sandbox has run in the last few seconds."""
        return {host for host, at in self.seen_at[sandbox].copy().items() if time.monotonic() - at < RECENT_S}

    def _listen(self) -> None:
        while not self.closing.is_set():
            with suppress(TimeoutError):
                packet, (host, _) = self.socket.recvfrom(256)
                sandbox, instance, count = packet.decode().split()
                counts = self.counts[sandbox]
                if instance in counts and (instance != next(reversed(counts)) or int(count) <= counts[instance]):
                    self.ran_twice.add(sandbox)
                counts[instance] = int(count)
                self.seen_at[sandbox][host] = time.monotonic()
