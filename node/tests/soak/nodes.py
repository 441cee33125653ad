"""Signals and restarts the processes of one node. `atoll dev` restarts nothing itself."""

import contextlib
import os
import signal
import subprocess
from pathlib import Path

from dev_cluster import runner_dir, wait_until

EXIT_TIMEOUT_S = 60
CGROUPS = Path("/sys/fs/cgroup")


class Process:
    def __init__(self, name, pid, command, log):
        self.name, self.pid, self.command, self.log = name, pid, command, log
        self.child = None

    def has_exited(self):
        if self.child:
            return self.child.poll() is not None
        try:
            status = Path(f"/proc/{self.pid}/status").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return True
        # The main thread may be a zombie while other threads still hold files and locks.
        return "State:\tZ" in status and "Threads:\t1\n" in status

    def send(self, number):
        if not self.has_exited():
            os.kill(self.pid, number)

    def end(self, number):
        self.send(number)
        wait_until(self.has_exited, f"{self.name} has exited after {number.name}", EXIT_TIMEOUT_S)

    def start(self):
        with self.log.open("a") as log:
            self.child = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )
        self.pid = self.child.pid


class Node:
    def __init__(self, entry):
        self.id, self.name = entry["id"], entry["name"]
        self.data_dir, self.runner_dir = Path(entry["data_dir"]), runner_dir(entry)
        command = entry["restart_command"]
        self.process = Process(f"node {self.name}", entry["pid"], command, self.data_dir / "node.log")
        self.runner = Process(
            f"the runner of {self.name}",
            int((self.runner_dir / "runner.pid").read_text()),
            [command[0], "runner", "--config", command[-1]],
            self.runner_dir / "runner.log",
        )
        self.cgroup = (self.runner_dir / "runner.cgroup").resolve(strict=True)

    def cgroups(self):
        """Returns the cgroups of the node's sandboxes, in all hierarchies."""
        roots = {self.cgroup, *CGROUPS.glob(f"*/{self.cgroup.name}")}
        return {Path(path) for root in roots for path, _, _ in os.walk(root.resolve())}

    def sandbox_pids(self, excluded_cgroups=()):
        pids = set()
        for path, _, _ in os.walk(self.cgroup):
            if Path(path).name in excluded_cgroups:
                continue
            # The cgroup may be removed at any time.
            with contextlib.suppress(OSError):
                pids.update(map(int, Path(path, "cgroup.procs").read_text().split()))
        return pids

    def kill_sandboxes(self):
        def kill_remaining():
            pids = self.sandbox_pids()
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            # With cgroup v1, a frozen process survives SIGKILL until it is thawed.
            for cgroup in self.cgroups():
                if (cgroup / "freezer.state").exists():
                    (cgroup / "freezer.state").write_text("THAWED")
            return not pids

        wait_until(kill_remaining, f"the sandboxes of {self.name} have exited", EXIT_TIMEOUT_S)
