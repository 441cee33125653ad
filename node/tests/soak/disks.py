"""What a worker knows about its sandboxes and volumes."""

import time

from errors import Violation
from file_model import FileModel, WrongFiles


class Disk:
    def __init__(self, run, identifier, node_id, files):
        self.run, self.id, self.node_id = run, identifier, node_id
        self.model = FileModel(files)
        self.failover = None
        self.verified_at = time.time()

    def blame_fault(self, effect):
        """Fails unless a fault of this disk's node since the last verification can have that effect."""
        faults = self.run.timeline.since(self.verified_at)
        faults = [fault for fault in faults if fault.node_id == self.node_id and not fault.is_harmless]
        if not faults:
            raise Violation(f"{self.id} {effect}, but its node {self.node_id} was not lost")
        # The last fault may be in progress, and still turn out to be harmless.
        faults[0].disrupted.append(self.id)
        self.run.history.record(self.id, f"{effect} because of {faults[0].name}")

    def verify(self, record, found, read_at):
        """Compares the files that were found with the model. `record` is the API's description of the disk."""
        if record.get("lastFailover") not in (None, self.failover):
            self.blame_fault(f"has failed over ({record['lastFailover']})")
            self.run.history.count("failovers")
        try:
            self.model.verify(found)
        except WrongFiles as error:
            raise Violation(f"{self.id}: {error}") from None
        self.run.history.record(self.id, f"has {len(found)} files on {record['runnerId']}")
        self.failover, self.node_id, self.verified_at = record.get("lastFailover"), record["runnerId"], read_at


class Volume(Disk):
    directory = "/mnt/soak"

    def __init__(self, run, record):
        super().__init__(run, record["id"], record["runnerId"], {})
        self.path = f"/volumes/{self.id}"


class Sandbox(Disk):
    directory = "/var/tmp/soak"
    # This file is in memory. It disappears whenever the sandbox loses its processes.
    marker = "/dev/shm/soak"

    def __init__(self, run, record, files, volume=None, has_service=False):
        super().__init__(run, record["id"], record["runnerId"], files)
        self.path = f"/sandbox/{self.id}"
        self.volume, self.has_service = volume, has_service
        # The files of each named checkpoint.
        self.checkpoints = {}
        self.must_have_marker = False
        self.parent_id, self.was_forked = record.get("parentId"), False
        # Whether a call has failed, so that the sandbox is left alone until the fault has ended.
        self.is_in_doubt = False
        # "stopped" or "paused", if the worker has asked for that, and the time at which it may start the sandbox.
        self.resting_state, self.resting_until = None, 0

    @property
    def disks(self):
        return [self, self.volume] if self.volume else [self]
