"""Delays packets in user space, because not every kernel has netem."""

import fcntl
import os
import struct
import subprocess
import sys

from . import relay
from .host import run

TUNSETIFF = 0x400454CA
IFF_TAP, IFF_NO_PI = 0x0002, 0x1000


class DelayLine:
    """A tap device that passes each frame that is sent through it to a bridge, with a delay and a rate limit."""

    def __init__(self, name: str, bridge: str, delay_s: float, bits_per_s: float) -> None:
        self.name, self.bridge = name, bridge
        self.command = [sys.executable, "-I", relay.__file__, str(delay_s), str(bits_per_s)]

    def __enter__(self):
        self.tap = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.tap, TUNSETIFF, struct.pack("16sH22x", self.name.encode(), IFF_TAP | IFF_NO_PI))
        # The bridge must send nothing to this port, because the frames would loop.
        commands = f"""link set {self.name} master {self.bridge} txqueuelen {relay.QUEUED_FRAMES_MAX} addrgenmode none
            link set {self.name} type bridge_slave learning off flood off mcast_flood off bcast_flood off
            link set {self.name} up"""
        run("ip", "-batch", "-", input=commands)
        self.process = subprocess.Popen(self.command, stdin=self.tap, stdout=subprocess.PIPE)
        assert self.process.stdout.readline() == b"ready\n", f"the relay of {self.name} did not start"
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.communicate()
        os.close(self.tap)
