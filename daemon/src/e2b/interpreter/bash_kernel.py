"""An extension of `driver.py` that runs code in one long-lived bash process."""

from __future__ import annotations

import fcntl
import os
import select
import shlex
import subprocess
from typing import Any

# Scripts choose low descriptors for their own redirections.
FIRST_PRIVATE_FD = 100
EXIT_POLL_SECONDS = 0.5


class Shell:
    """Reads commands from stdin, and writes the exit status of each run to a pipe."""

    def __init__(self, environment: dict[str, str]) -> None:
        reader, writer = os.pipe()
        self.statuses = os.fdopen(reader)
        self.status_fd = fcntl.fcntl(writer, fcntl.F_DUPFD_CLOEXEC, FIRST_PRIVATE_FD)
        os.close(writer)
        try:
            self.process = subprocess.Popen(["bash"], stdin=subprocess.PIPE, env=environment, pass_fds=[self.status_fd])
        finally:
            os.close(self.status_fd)
        self.send("shopt -s expand_aliases; trap 'return 130 2>/dev/null' INT")

    def send(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def run(self, code: str, envs: dict[str, str]) -> int:
        """Sources the code, so that declarations persist and an interrupt or a syntax error only ends this run."""
        assignments = " ".join(f"{name}={shlex.quote(value)}" for name, value in envs.items())
        fd = self.status_fd
        self.send(f"{assignments} . /dev/fd/{fd} {fd}<<<{shlex.quote(code)} </dev/null\nbuiltin echo $? >&{fd}")
        # Background subshells inherit the pipe, so it may stay open after the shell exits.
        while not select.select([self.statuses], [], [], EXIT_POLL_SECONDS)[0]:
            if self.process.poll() is not None:
                return self.process.wait()
        return int(self.statuses.readline() or self.process.wait())


class BashKernel:
    def __init__(self) -> None:
        self.environment = dict(os.environ)
        self.shell: Shell | None = None

    def run(self, code: str, envs: dict[str, str]) -> dict[str, str] | None:
        """Leaves interrupts to bash, which is in the driver's process group."""
        if self.shell is None or self.shell.process.poll() is not None:
            self.shell = Shell(self.environment)
        status = self.shell.run(code, envs)
        if status == 0:
            return None
        return {"name": "ExitStatus", "value": str(status), "traceback": f"exit status {status}"}


def install(_driver: Any) -> BashKernel:
    return BashKernel()
