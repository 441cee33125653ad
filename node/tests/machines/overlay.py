"""Machines that run the host's programs, such as SDKs, a browser or a kubelet."""

import os
import sys
from pathlib import Path

from .host import run
from .lan import GATEWAY
from .machine import BindMount, Machine

CHECKOUT = Path(__file__).resolve().parents[3]


class OverlayMachine(Machine):
    """A machine without systemd. Its root is a copy-on-write view of the host's root, with an empty /var."""

    def __init__(self, number=None):
        super().__init__(number)
        var = self.disk.path / "var"
        for name in ("cache", "lib/root", "log", "tmp"):
            (var / name).mkdir(parents=True)
        (var / "run").symlink_to("/run")
        self.bind_mounts.append(BindMount(var, "/var", "rw"))
        self.environment["HOME"] = "/var/lib/root"
        # The file may be a symbolic link, which would lead to the host's own file.
        (self.root / "etc/resolv.conf").unlink(missing_ok=True)
        (self.root / "etc/resolv.conf").write_text(f"nameserver {GATEWAY}\n")
        run("sync", "--file-system", var)

    @property
    def root(self):
        return self.directory / "root"

    def mount(self):
        super().mount()
        upper, work = self.disk.path / "upper", self.disk.path / "work"
        for directory in (upper, work, self.root):
            directory.mkdir(exist_ok=True)
        run("mount", "-t", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={work}", "overlay", self.root)

    def unmount(self):
        run("umount", self.root)
        super().unmount()


class ClientMachine(OverlayMachine):
    """A user's computer, with the CLI, the checkout and the SDKs of scripts/fixtures.sh."""

    # The shell reaps orphaned processes.
    init = ["/bin/sh", "-c", "sleep infinity & wait"]

    def __init__(self):
        super().__init__()
        self.bind_mounts.append(BindMount(os.environ["ATOLL_BINARY"], "/run/bin/atoll"))
        # The overlay lacks the host's other file systems.
        for path in (CHECKOUT, os.environ["ATOLL_CACHE_DIR"], sys.base_prefix):
            self.bind_mounts.append(BindMount(path, path))
        self.environment["PATH"] = f"/run/bin:{os.environ['PATH']}"
