"""The parts that all machines share: namespaces, a cgroup, a disk, a link, and a way to run commands."""

import itertools
import os
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from .cgroup import IS_V2, Cgroup
from .disk import Disk
from .host import TIMEOUT_S, WORK
from .lan import network

EVENTUALLY_S = 180
NUMBERS = itertools.count(1)


class BindMount(NamedTuple):
    source: Path | str
    target: Path | str
    mode: str = "ro"


class NamespacedProcess(subprocess.Popen):
    """An `unshare` or `nsenter` process. Both fork and report their child's status, but do not forward signals."""

    def children(self):
        return [int(pid) for pid in Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()]

    def send_signal(self, signal):
        if self.poll() is None:
            for pid in self.children() or [self.pid]:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal)


class Machine:
    """A machine that is off until `boot`. A subclass provides the root file system and the command of PID 1."""

    init: list[str]

    def __init__(self, number=None, template=None):
        number = number or next(NUMBERS)
        self.name, self.address, self.mac = f"m{number}", f"192.0.2.{number}", f"02:00:00:00:01:{number:02x}"
        self.environment = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root"}
        self.directory = WORK / self.name
        self.directory.mkdir()
        self.cgroup, self.disk = Cgroup(self.name), Disk(self.directory, template)
        self.bind_mounts, self.process, self.pid = [], None, None
        self.mount()

    @property
    def root(self):
        """The machine's root directory, for the test process. It is also accessible while the machine is off."""
        return self.disk.path

    @property
    def var_lib(self):
        return self.disk.path / "var/lib"

    def mount(self):
        self.disk.mount()

    def unmount(self):
        self.disk.unmount()

    def boot(self):
        assert not self.process, f"{self.name} is already running"
        self.cgroup.create()
        # The first `unshare` stays outside the cgroup, where the machine's systemd cannot see it.
        command = ["unshare", "--pid", "--kill-child", *self.cgroup.enter()]
        command += ["unshare", "--net", "--mount", "--uts", "--ipc", "--cgroup"]
        command += [Path(__file__).with_name("boot.sh"), self.name, self.root]
        for mount in self.bind_mounts:
            command += [mount.mode, mount.source, mount.target]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        self.process = NamespacedProcess([*command, "--", *self.init], text=True, start_new_session=True, **pipes)
        assert self.process.stdout.readline() == "booted\n", f"{self.name} did not boot: {self.process.stderr.read()}"
        [self.pid] = self.process.children()
        network.connect(self)
        print(file=self.process.stdin, flush=True)

    def cut_power(self):
        """Stops the machine at once. It loses its unsynced writes, and its peers get no FIN or RST."""
        # The link goes first, so that no peer sees how the processes react to the failing disk.
        network.disconnect(self)
        self.disk.cut_power()
        self.process.kill()
        self.release()

    def release(self):
        """Frees the resources of a boot whose PID 1 is exiting. Mounting the disk again replays its journal."""
        network.disconnect(self)
        self.cgroup.remove()
        self.process.communicate(timeout=TIMEOUT_S)
        self.process = self.pid = None
        self.unmount()
        self.mount()

    def destroy(self):
        if self.process:
            self.cut_power()
        self.unmount()
        shutil.rmtree(self.directory)

    def enter_network(self):
        """Returns a command prefix that runs a program of the host in this machine's network namespace."""
        return ["nsenter", f"--target={self.pid}", "--net"]

    def spawn(self, script, interactive=False):
        """Starts a Bash script as root, in its home directory."""
        assert self.process, f"{self.name} is off"
        # The shell joins the machine's cgroups before their namespace, so that systemd knows where it is.
        command = self.cgroup.enter("init.scope" if IS_V2 else "")
        # The tests run as a background job, and so ignore SIGINT.
        command += ["env", "--default-signal", "nsenter", f"--target={self.pid}", "--all"]
        command += ["bash", "-o", "pipefail", "-ec", f"cd; {script}"]
        stdin = subprocess.PIPE if interactive else subprocess.DEVNULL
        pipes = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return NamespacedProcess(command, env=self.environment, text=True, start_new_session=True, **pipes)

    def attempt(self, script):
        with self.spawn(script) as process:
            try:
                stdout, stderr = process.communicate(timeout=TIMEOUT_S)
            finally:
                process.kill()
        return subprocess.CompletedProcess(script, process.returncode, stdout, stderr)

    def run(self, script, status=0):
        return self._check(self.attempt(script), status)

    def output(self, script):
        return self.run(script).stdout.strip()

    def fails(self, script):
        return self.run(script, status=1).stderr

    def eventually(self, script):
        """Repeats a script until it succeeds, and returns its output."""
        deadline = time.monotonic() + EVENTUALLY_S
        while (result := self.attempt(script)).returncode and time.monotonic() < deadline:
            time.sleep(0.5)
        return self._check(result, 0).stdout.strip()

    def recent_log(self):
        return self.attempt("tail --lines 40 /var/log/console.log").stdout

    def _check(self, result, status):
        if result.returncode != status:
            summary = f"{self.name}: exit status {result.returncode} instead of {status}: {result.args}"
            raise AssertionError(f"{summary}\n{result.stdout}{result.stderr}\n{self.recent_log()}")
        return result
