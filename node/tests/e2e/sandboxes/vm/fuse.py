"""Mounts a FUSE file system that has only a root directory, and prints that directory's mode."""

import ctypes
import os
import struct
import subprocess
import threading

GETATTR, INIT, ENOSYS = 3, 26, 38
device = os.open("/dev/fuse", os.O_RDWR)


def serve() -> None:
    while True:
        _, opcode, unique = struct.unpack_from("IIQ", os.read(device, 1 << 20))
        body = {
            INIT: struct.pack("II56x", 7, 31),
            GETATTR: struct.pack("16xQ52xII20x", 1, 0o40751, 2),
        }.get(opcode, b"")
        os.write(device, struct.pack("IiQ", 16 + len(body), 0 if body else -ENOSYS, unique) + body)


os.mkdir("/fuse")
options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
assert ctypes.CDLL(None).mount(b"test", b"/fuse", b"fuse", 0, options) == 0
threading.Thread(target=serve, daemon=True).start()
subprocess.run(["stat", "--format=%a", "/fuse"], check=True)
