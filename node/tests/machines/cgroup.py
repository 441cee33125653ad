"""A machine's cgroup, which has a directory in each hierarchy on cgroup v1, and a single directory on v2."""

import os
import shlex
from contextlib import suppress
from pathlib import Path

from .host import run, wait_until

IS_V2 = Path("/sys/fs/cgroup/cgroup.controllers").exists()


class Cgroup:
    def __init__(self, name):
        self.directories = [Path(parent, name) for parent in os.environ["ATOLL_MACHINES_CGROUPS"].split()]

    def create(self):
        for directory in self.directories:
            parent = directory.parent
            directory.mkdir(parents=True)
            if IS_V2:
                controllers = (parent / "cgroup.controllers").read_text().split()
                (parent / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in controllers))
            elif (directory / "cpuset.cpus").exists():
                # A new cpuset is empty, and accepts no processes.
                for name in ("cpuset.cpus", "cpuset.mems"):
                    for group in (parent, directory):
                        (group / name).write_text((group.parent / name).read_text())

    def enter(self, child=""):
        """Returns a command prefix that runs a program in this cgroup, or in one of its children."""
        files = (shlex.quote(str(directory / child / "cgroup.procs")) for directory in self.directories)
        return ["sh", "-ec", "".join(f"echo 0 >{file}; " for file in files) + 'exec "$@"', "sh"]

    def thaw(self):
        """Lets killed processes exit, which frozen processes cannot do on cgroup v1."""
        for directory in self.directories:
            with suppress(OSError):
                for state in directory.rglob("freezer.state"):
                    state.write_text("THAWED")

    def remove(self):
        """Waits until all processes have exited, and removes the cgroup with its children."""

        def is_removed():
            self.thaw()
            run("find", *self.directories, "-depth", "-type", "d", "-delete", check=False)
            return not any(directory.exists() for directory in self.directories)

        wait_until(is_removed, description=f"{self.directories[0]} has no processes", interval_s=0.1)
