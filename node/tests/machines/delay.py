"""Delays packets in user space, because not every kernel has netem."""

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque

from .host import run

TUNSETIFF = 0x400454CA
IFF_TAP, IFF_NO_PI = 0x0002, 0x1000
FRAME_BYTES_MAX = 65536
QUEUED_FRAMES_MAX = 20_000
IDLE_POLL_S = 0.1


class DelayLine:
    """A tap device that passes each frame that is sent through it to a bridge, after a fixed delay."""

    def __init__(self, name, bridge, delay_s):
        self.name, self.bridge, self.delay_s = name, bridge, delay_s
        self.closing = threading.Event()
        self.thread = threading.Thread(target=self._relay, daemon=True)

    def __enter__(self):
        self.tap = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.tap, TUNSETIFF, struct.pack("16sH22x", self.name.encode(), IFF_TAP | IFF_NO_PI))
        # The bridge must send nothing to this port, because the frames would loop.
        commands = f"""link set {self.name} master {self.bridge} txqueuelen {QUEUED_FRAMES_MAX} addrgenmode none
            link set {self.name} type bridge_slave learning off flood off mcast_flood off bcast_flood off
            link set {self.name} up"""
        run("ip", "-batch", "-", input=commands)
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.closing.set()
        self.thread.join()
        os.close(self.tap)

    def _relay(self):
        queue = deque()
        while queue or not self.closing.is_set():
            timeout_s = max(0, queue[0][0] - time.monotonic()) if queue else IDLE_POLL_S
            if select.select([self.tap], [], [], timeout_s)[0]:
                frame = os.read(self.tap, FRAME_BYTES_MAX)
                if len(queue) < QUEUED_FRAMES_MAX and not self.closing.is_set():
                    queue.append((time.monotonic() + self.delay_s, frame))
            while queue and queue[0][0] <= time.monotonic():
                os.write(self.tap, queue.popleft()[1])
