"""Regions of machines that start on the previous release, with sandboxes in use."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

from machines import INSTALL, WORK, BindMount, DebianMachine
from machines.machine import Machine
from modeled import Database, Files
from releases import PREVIOUS, ReleasesTest
from test_install import VERSION
from world import World

# The network storage, as the test process and the machines see it.
STORAGE, BACKUPS = WORK / "backups", "/var/backups/atoll"


class Deployment(ReleasesTest, World):
    node_counts: dict[str, int]

    def setUp(self) -> None:
        STORAGE.mkdir(exist_ok=True)
        STORAGE.chmod(0o777)
        self.start()
        self.admin.run("atoll volume create data --size 1")
        first, last = list(self.nodes)[0], list(self.nodes)[-1]
        self.databases = [
            Database(self, "on-volume", first, "/data/db", "--volume data:/data"),
            Database(self, "on-disk", last, "/var/tmp/db"),
        ]
        self.running = [Files(self, node["region"], "started", nodeId=node["id"]) for node in self.status()["nodes"]]
        self.paused = [Files(self, region, "paused") for region in self.nodes]
        self.modeled = [*self.databases, *self.running, *self.paused]

    def boot(self, machine: Machine) -> Machine:
        machine.bind_mounts.append(BindMount(STORAGE, BACKUPS, "rw"))
        super().boot(machine)
        self.addCleanup(machine.keep_journal, "upgrade")
        return machine

    def machine(self, debian: int = 12) -> DebianMachine:
        return self.released_machine(debian=debian)

    def create_regions(self) -> None:
        super().create_regions(self.node_counts)

    def replace(self, node: Machine, command: str, version: str, draining: Callable = nullcontext) -> None:
        print(f"installing {version} on {node.name}", flush=True)
        with draining(node):
            node.run(command)
            self.assert_runs(node, version)
            self.wait_until_healed()
        # The paused sandboxes keep the memory that the previous release has saved.
        self.verify_and_change([*self.databases, *self.running])

    def upgrade(self, draining: Callable = nullcontext) -> None:
        """Alternates between the regions, so that all of them run two releases for most of the time."""
        for nodes in zip(*self.nodes.values(), strict=True):
            for node in nodes:
                self.assert_runs(node, PREVIOUS)
                self.replace(node, INSTALL, VERSION, draining)
        self.wait_until_upgraded()
        self.verify_and_change(self.modeled)
        for sandbox in self.sandboxes.values():
            self.assertEqual(len(self.witness.counts[sandbox]), 1, f"the service of {sandbox} has restarted")

    def verify_and_change(self, sandboxes: list[Database | Files], lost: Machine | None = None) -> None:
        for sandbox in sandboxes:
            with self.diagnosing(sandbox.id):
                sandbox.verify(lost)
                sandbox.change()
        self.assertFalse(self.witness.ran_twice)

    @contextmanager
    def diagnosing(self, sandbox: str) -> Iterator[None]:
        """Adds the sandbox's record and log lines to a failure, because the machines do not outlive the test."""
        try:
            yield
        except Exception as error:
            error.add_note(self.admin.attempt(f"atoll api sandbox/{sandbox}").stdout)
            for node in self.all_nodes():
                error.add_note(node.attempt(f"journalctl --no-pager | grep {sandbox} | tail --lines 20").stdout)
            raise
