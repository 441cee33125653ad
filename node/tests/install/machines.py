"""Clean Debian machines with systemd. Their only network is the bridge that run.sh creates."""

import itertools
import os
import select
import subprocess
import time
from pathlib import Path

WORK = Path(os.environ["ATOLL_INSTALL_WORK"])
TIMEOUT_S = 400
WAIT_S = 180
DISK_SIZE = "20G"
NUMBERS = itertools.count(1)
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root"}


class Machine:
    def __init__(self, debian):
        number = next(NUMBERS)
        self.name, self.address = f"m{number}", f"192.0.2.{number}"
        self.root = WORK / self.name
        self.root.mkdir()
        # Deleting one image is much faster than deleting its files from a disk that discards freed blocks.
        self.disk = self.root.with_suffix(".ext4")
        subprocess.run(["mke2fs", "-q", "-t", "ext4", self.disk, DISK_SIZE], stdout=subprocess.DEVNULL, check=True)
        subprocess.run(["mount", "-o", "loop,noinit_itable", self.disk, self.root], check=True)
        archive = os.environ[f"ATOLL_DEBIAN_{debian}"]
        subprocess.run(["tar", "--numeric-owner", "-C", self.root, "-xf", archive], check=True)
        # The archive names the resolver of the machine that built it.
        (self.root / "etc/resolv.conf").write_text("")
        command = [Path(__file__).with_name("machine.sh"), self.name, self.root]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.process.stdout.readline() == b"booted\n"
        self.pid = int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())
        link = f"ip link add {self.name} master lan up type veth peer name eth0 netns {self.pid}"
        subprocess.run(link.split(), check=True)
        network = f"ip link set lo up; ip address add {self.address}/24 dev eth0; ip link set eth0 up; "
        network += "ip route add default via 192.0.2.254"
        subprocess.run(["nsenter", f"--target={self.pid}", "--net", "sh", "-ec", network], check=True)
        self.process.stdin.write(b"\n")
        self.process.stdin.close()
        self.eventually("systemctl is-active basic.target")

    def attempt(self, script):
        # The shell joins the machine's cgroups before their namespace, so that systemd knows where it is.
        groups = [f"{parent}/{self.name}/cgroup.procs" for parent in os.environ["ATOLL_INSTALL_CGROUPS"].split()]
        join = "".join(f"echo $$ >{group}; " for group in groups)
        enter = ["nsenter", f"--target={self.pid}", "--all", "bash", "-o", "pipefail", "-ec", f"cd /root; {script}"]
        command = ["sh", "-ec", f'{join}exec "$@"', "sh", *enter]
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": TIMEOUT_S}
        return subprocess.run(command, env=ENVIRONMENT, **options)

    def check(self, script, result, status):
        if result.returncode != status:
            journal = self.attempt("journalctl --no-pager --lines 40").stdout
            raise AssertionError(f"{self.name}: {script}\n{result.stdout}{result.stderr}\n{journal}")
        return result

    def run(self, script):
        return self.check(script, self.attempt(script), 0).stdout.strip()

    def fails(self, script):
        return self.check(script, self.attempt(script), 1).stderr

    def eventually(self, script):
        deadline = time.monotonic() + WAIT_S
        while (result := self.attempt(script)).returncode and time.monotonic() < deadline:
            time.sleep(1)
        return self.check(script, result, 0).stdout.strip()

    def destroy(self):
        init = os.pidfd_open(self.pid)
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()
        # PID 1 exits after all other processes of the machine.
        select.select([init], [], [], TIMEOUT_S)
        os.close(init)
        subprocess.run(["umount", self.root], check=True)
        self.disk.unlink()
