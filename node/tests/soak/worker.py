"""A user who creates a few sandboxes and a volume, and works in them one call at a time."""

import json
import time
import uuid

import e2b
import work_inside
import work_lifecycle
from calls import ANY_NODE
from clients import CLIENT_TIMEOUT_S
from daytona import CreateSandboxFromSnapshotParams, VolumeMount
from disks import Sandbox, Volume
from errors import Interrupted, Unavailable, Violation, expect
from session import E2B_TIMEOUT_S, Session

MAX_SANDBOXES = 5
# Below this number, the worker creates sandboxes. The remaining places are for forks.
MIN_SANDBOXES = 3
# How long after a fault a volume may still be restarting.
VOLUME_RECOVERY_S = 20
TEMPLATE = "atoll-base"
LABEL = "soak-worker"
WORK = {**work_inside.WORK, **work_lifecycle.WORK}
CREATES = ["daytona_create", "e2b_create", "create_with_volume"]
REQUIRED_WORK = [*CREATES, "write_to_volume", *(kind.__name__ for kind in WORK)]


class Worker:
    def __init__(self, run, name, random):
        self.run, self.name, self.random = run, name, random
        self.sandboxes, self.volume = [], None
        self.deck, self.creates = [], []
        self.audited_faults = 0
        # Whether a failed call may have left a sandbox or volume that the worker does not know.
        self.may_have_orphans = False
        # The sandbox of the current work, for failure reports.
        self.subject = None

    def work_until(self, is_done):
        while not is_done.is_set():
            self.run.sleep(0)
            if self.audited_faults < (ended := self.run.timeline.ended()):
                self.audit()
                self.audited_faults = ended
            try:
                self.step()
            except Interrupted:
                self.may_have_orphans = True
                for sandbox in self.sandboxes:
                    sandbox.is_in_doubt |= sandbox.id == self.subject
                self.run.sleep(0.5)
        self.finish()

    def pick_clients(self):
        """Avoids the faulty node, as a load balancer would. Calls that are in flight still hit it."""
        fault = self.run.timeline.current()
        return self.random.choice([it for it in self.run.clients if not fault or it.node_id != fault.node_id])

    def call(self, subject, name, clients, node_id=None):
        return self.run.calls.call(subject, f"{name} through {clients.name}", node_id)

    def has_room(self):
        return len(self.sandboxes) < MAX_SANDBOXES

    def step(self):
        self.subject = None
        usable = [it for it in self.sandboxes if not it.is_in_doubt and it.resting_until < time.time()]
        if len(self.sandboxes) < MIN_SANDBOXES or (not usable and self.has_room()):
            return self.create()
        if not usable:
            return self.run.sleep(0.2)
        if not self.deck:
            self.deck = self.random.sample(list(WORK), sum(WORK.values()), counts=WORK.values())
        kind, session = self.deck.pop(), self.open(self.random.choice(usable))
        session.verify()
        if kind(session) is not False:
            self.run.history.count(f"work: {kind.__name__}")

    def open(self, sandbox):
        self.subject = sandbox.id
        return Session(self, sandbox)

    def create(self):
        if not self.creates:
            self.creates = self.random.sample(CREATES, len(CREATES))
        kind, clients, labels = self.creates.pop(), self.pick_clients(), {LABEL: self.name}
        # After a failed call, a sandbox that the worker does not know may still mount the volume.
        if kind == "create_with_volume" and (self.may_have_orphans or any(it.volume for it in self.sandboxes)):
            kind = "daytona_create"
        volume = self.prepare_volume(clients) if kind == "create_with_volume" else None
        if volume and not self.is_ready(volume, clients):
            kind, volume = "daytona_create", None
        with self.call(self.name, kind, clients, ANY_NODE):
            if kind == "e2b_create":
                created = e2b.Sandbox.create(TEMPLATE, E2B_TIMEOUT_S, labels, **clients.e2b_options).sandbox_id
            else:
                mounts = [VolumeMount(volume_id=volume.id, mount_path=volume.directory)] if volume else []
                parameters = CreateSandboxFromSnapshotParams(labels=labels, auto_stop_interval=0, volumes=mounts)
                created = clients.daytona.create(parameters, timeout=CLIENT_TIMEOUT_S).id
        self.adopt(created, kind + (f" {volume.id}" if volume else ""), {}, volume=volume)
        self.run.history.count(f"work: {kind}")

    def prepare_volume(self, clients):
        """Returns the volume of the previous sandbox, or sometimes a new one."""
        if self.volume and self.random.random() < 0.3:
            old, self.volume = self.volume, None
            self.delete_volume(old.id)
        if not self.volume:
            with self.call(self.name, "create a volume", clients):
                created = clients.daytona.volume.create(f"{self.name}-{uuid.uuid4()}")
                self.volume = Volume(self.run, clients.api("GET", f"/volumes/{created.id}"))
        return self.volume

    def is_ready(self, volume, clients):
        """Returns whether a new sandbox can mount the volume. Only a recent fault may prevent that."""
        with self.call(self.name, f"GET {volume.path}", clients):
            record = clients.api("GET", volume.path)
        if record["state"] != "ready" and not self.run.timeline.since(time.time() - VOLUME_RECOVERY_S):
            raise Violation(f"the volume {volume.id} is {record['state']} without a fault ({record['errorReason']})")
        return record["state"] == "ready"

    def adopt(self, sandbox_id, origin, files, **options):
        clients = self.pick_clients()
        with self.call(sandbox_id, f"GET after {origin}", clients):
            record = clients.api("GET", f"/sandbox/{sandbox_id}")
        # A sandbox without a node reports only the level that it asked for.
        if record["state"] == "started":
            expect(record["isolation"], self.run.isolation, f"the isolation level of {sandbox_id}")
        self.sandboxes.append(Sandbox(self.run, record, files, **options))
        self.open(self.sandboxes[-1]).verify()

    def delete(self, sandbox_id):
        clients = self.pick_clients()
        if self.random.random() < 0.5:
            with self.call(sandbox_id, "Daytona delete", clients):
                clients.daytona.get(sandbox_id).delete(CLIENT_TIMEOUT_S)
        else:
            with self.call(sandbox_id, "E2B kill", clients):
                # The SDK repeats a request that got 503, which may have deleted the sandbox.
                if not e2b.Sandbox.kill(sandbox_id, **clients.e2b_options):
                    raise Unavailable(f"{sandbox_id} was not found")

    def delete_volume(self, volume_id):
        clients = self.pick_clients()
        with self.call(volume_id, "delete a volume", clients):
            clients.request("DELETE", f"/api/volumes/{volume_id}", headers=clients.authorization)

    def audit(self):
        """Checks everything after a fault has ended. No call may fail any more."""
        self.subject = None
        self.delete_orphans()
        for sandbox in self.sandboxes:
            # The others are verified when they are started, which may be during the next fault.
            if sandbox.is_in_doubt or not sandbox.resting_state:
                self.open(sandbox).verify()
                sandbox.is_in_doubt = False

    def delete_orphans(self):
        clients = self.pick_clients()
        with self.call(self.name, "list sandboxes and volumes", clients):
            sandboxes = clients.sandboxes(labels=json.dumps({LABEL: self.name}), includeErroredDeleted="true")
            volumes = clients.api("GET", "/volumes")
        sandboxes = {it["id"] for it in sandboxes if it["desiredState"] != "destroyed"}
        volumes = {it["id"] for it in volumes if it["name"].startswith(f"{self.name}-") and "delet" not in it["state"]}
        known = {disk.id for disk in [*self.sandboxes, self.volume] if disk}
        if missing := known - sandboxes - volumes:
            raise Violation(f"these sandboxes or volumes are not listed: {missing}")
        if (orphans := (sandboxes | volumes) - known) and not self.may_have_orphans:
            raise Violation(f"these sandboxes or volumes were deleted or never created, but are listed: {orphans}")
        for sandbox_id in sorted(sandboxes - known):
            self.delete(sandbox_id)
        for volume_id in sorted(volumes - known):
            self.delete_volume(volume_id)
        self.may_have_orphans = False

    def finish(self):
        """Verifies and deletes everything."""
        while self.sandboxes:
            self.open(self.sandboxes[-1]).verify()
            self.delete(self.sandboxes.pop().id)
        if self.volume:
            self.delete_volume(self.volume.id)
        self.subject = self.volume = None
        self.delete_orphans()
