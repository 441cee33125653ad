"""A machine's disk: an ext4 image on a loop device."""

import fcntl
import os
import struct

from .host import run, wait_until

SIZE = "40G"
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


class Disk:
    def __init__(self, directory, template=None):
        self.image, self.path = directory / "disk.ext4", directory / "disk"
        self.path.mkdir()
        if template:
            run("cp", "--reflink=auto", template, self.image)
        else:
            run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_journal_init", self.image, SIZE)

    def mount(self):
        # The host's page cache survives the machine's power cut, so barriers would only wait for the host's disk.
        run("mount", "-o", "loop,noinit_itable,nobarrier", self.image, self.path)

    def unmount(self):
        run("umount", self.path)
        # The loop devices of sandboxes release the file system asynchronously. An earlier mount would reuse its cache.
        wait_until(
            lambda: not run("losetup", "--associated", self.image).stdout,
            description=f"nothing uses {self.image}",
            interval_s=0.1,
        )

    def cut_power(self):
        """Discards dirty pages and uncommitted journal entries, and fails all writes until the next mount."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        finally:
            os.close(descriptor)
