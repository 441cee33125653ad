"""One worker's access to one sandbox through one node, with the steps that all kinds of work share."""

import hashlib
import time
from contextlib import contextmanager
from functools import cached_property

import e2b
from clients import CLIENT_TIMEOUT_S
from errors import Interrupted, Missing, describe, expect, is_not_found

# E2B's SDK sets a time to live whenever it connects.
E2B_TIMEOUT_S = 7 * 24 * 3600
# A sandbox stays archived if the start that moves it to its volume is interrupted.
STABLE_STATES = ("started", "stopped", "paused", "error", "archived")
FILE_NAMES = 24
FILE_BYTES = (0, 100, 5000, 70_000, 1_000_000)
RESTARTED = 77


class Session:
    def __init__(self, worker, sandbox):
        self.worker, self.run, self.random, self.sandbox = worker, worker.run, worker.random, sandbox
        self.clients = worker.pick_clients()

    def call(self, name):
        return self.run.calls.call(self.sandbox.id, f"{name} through {self.clients.name}", self.sandbox.node_id)

    @contextmanager
    def dependent_call(self, name):
        """Wraps requests that need a file, process or session from an earlier request, which a failover may lose."""
        with self.call(name):
            try:
                yield
            except Exception as error:
                if is_not_found(error):
                    raise Missing(describe(error)) from error
                raise

    @cached_property
    def daytona(self):
        with self.call("Daytona get"):
            return self.clients.daytona.get(self.sandbox.id)

    @cached_property
    def e2b(self):
        with self.call("E2B connect"):
            return e2b.Sandbox.connect(self.sandbox.id, timeout=E2B_TIMEOUT_S, **self.clients.e2b_options)

    def record(self, disk):
        with self.call(f"GET {disk.path}"):
            return self.clients.api("GET", disk.path)

    def execute(self, command):
        process = self.daytona.process
        with self.call("Daytona command"):
            result = process.exec(command)
        return result.exit_code, result.result

    def settled_record(self):
        with self.call("wait for a stable state"):
            while (record := self.clients.api("GET", self.sandbox.path))["state"] not in STABLE_STATES:
                self.run.sleep(0.2)
        return record

    def ensure_started(self):
        sandbox, record = self.sandbox, self.settled_record()
        state, expected = record["state"], sandbox.resting_state or "started"
        if state != expected and not sandbox.is_in_doubt:
            sandbox.blame_fault(f"is {state} instead of {expected} ({record.get('errorReason')})")
        # From here on, a failed call may or may not have started the sandbox.
        was_resting, sandbox.resting_state = sandbox.resting_state, None
        if state == "started":
            return
        if was_resting and self.random.random() < 0.3:
            _ = self.e2b
        else:
            daytona = self.daytona
            with self.call(f"Daytona start from {state}"):
                daytona.start(CLIENT_TIMEOUT_S)
        self.run.history.count(f"starts from {state}")

    def verify(self):
        """Starts the sandbox if necessary, and checks its memory, its files and those of its volume."""
        sandbox = self.sandbox
        self.ensure_started()
        script = f"test -e {sandbox.marker}; echo $?; touch {sandbox.marker}"
        for disk in sandbox.disks:
            script += f" && mkdir -p {disk.directory} && cd {disk.directory} && echo ---"
            script += " && find . -type f -name 'file*' -exec sha256sum {} +"
        # The listing belongs to the records only if no failover came between them.
        read_at, before = time.time(), [self.record(disk) for disk in sandbox.disks]
        exit_code, output = self.execute(script)
        after = [self.record(disk) for disk in sandbox.disks]
        expect(exit_code, 0, f"the exit code of the listing ({output})")
        marker_status, *listings = output.split("---")
        if marker_status.strip() != "0" and sandbox.must_have_marker:
            sandbox.blame_fault("has lost its processes")
        if [it.get("lastFailover") for it in before] != [it.get("lastFailover") for it in after]:
            return self.verify()
        for disk, record, listing in zip(sandbox.disks, after, listings, strict=True):
            lines = map(str.split, listing.strip().splitlines())
            disk.verify(record, {name.removeprefix("./"): digest for digest, name in lines}, read_at)
        sandbox.must_have_marker = True

    def expect_result(self, actual, expected, description):
        """Accepts a wrong result only if a fault has restarted the sandbox since it was verified."""
        if actual == expected:
            return
        if self.execute(f"test -e {self.sandbox.marker}")[0] == 0:
            expect(actual, expected, description)
        self.sandbox.blame_fault("has restarted")
        raise Interrupted

    def random_bytes(self):
        return self.random.randbytes(self.random.randint(0, self.random.choice(FILE_BYTES)))

    def write(self, content, run_script, source=""):
        """Atomically writes or, without content, deletes a file. `source` is a command that prints the content."""
        disk, name = self.random.choice(self.sandbox.disks), f"file{self.random.randrange(FILE_NAMES)}"
        digest = None if content is None else hashlib.sha256(content).hexdigest()
        change = f"rm -f {name}"
        if digest:
            # An interrupted call can truncate the content, which must then not replace the file.
            change = f"{source} >new && echo '{digest}  new' | sha256sum --check --quiet && mv new {name}"
        self.run.history.record(self.sandbox.id, f"sets {name} of {disk.id} to {digest}")
        disk.model.begin_write(name, digest)
        # A restart since the last verification must not go unnoticed.
        guard = f"test -e {self.sandbox.marker} || exit {RESTARTED}"
        exit_code, output = run_script(f"{guard}; cd {disk.directory} && {change}")
        self.expect_result(exit_code, 0, f"the exit code of a write ({output[-500:]!r})")
        disk.model.acknowledge()
        if disk is self.sandbox.volume:
            self.run.history.count("work: write_to_volume")
