"""Two regions of three machines that start on the previous release, with sandboxes in use."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from machines import INSTALL, WORK, BindMount, DebianMachine, wait_until
from machines.machine import Machine
from modeled import Database, Files
from test_install import ARCH, DEPENDENCIES, VERSION
from world import World

NODE_COUNTS = {"eu": 3, "us": 3}
# The network storage, as the test process and the machines see it.
STORAGE, BACKUPS = WORK / "backups", "/var/backups/atoll"
JOURNALS = Path(os.environ["CARGO_TARGET_DIR"]) / "test-logs/production"
RUNNING_VERSIONS = """for unit in atoll-runner atoll-node; do
    /proc/$(systemctl show --property MainPID --value $unit)/exe --version; done"""


def keep_journal(machine: Machine) -> None:
    """Copies the journal of all boots to the host. The machine may be off."""
    JOURNALS.mkdir(parents=True, exist_ok=True)
    command = ["journalctl", "--directory", "/var/log/journal", "--output", "short-precise"]
    with (JOURNALS / f"{machine.name}.log").open("w") as file:
        subprocess.run(["chroot", machine.root, *command], stdout=file, stderr=file, check=False)


class Deployment(World):
    def setUp(self) -> None:
        STORAGE.mkdir(exist_ok=True)
        STORAGE.chmod(0o777)
        self.start()
        self.admin.run("atoll volume create data --size 1")
        self.databases = [Database(self, "eu", "/data/db", "--volume data:/data"), Database(self, "us", "/var/tmp/db")]
        self.running = [Files(self, node["region"], "started", nodeId=node["id"]) for node in self.status()["nodes"]]
        self.paused = [Files(self, region, "paused") for region in self.nodes]
        self.modeled = [*self.databases, *self.running, *self.paused]

    def boot(self, machine: Machine) -> Machine:
        previous = Path(os.environ["ATOLL_PREVIOUS_PACKAGES"])
        machine.bind_mounts += [BindMount(STORAGE, BACKUPS, "rw"), BindMount(previous, "/srv/previous")]
        super().boot(machine)
        self.addCleanup(keep_journal, machine)
        return machine

    def machine(self, debian: int = 12) -> DebianMachine:
        machine = self.clean_machine(debian)
        machine.run(f"{DEPENDENCIES} curl; dpkg -i /srv/previous/*.deb /srv/release/atoll-base_*_{ARCH}.deb")
        return machine

    def create_regions(self) -> None:
        super().create_regions(NODE_COUNTS)

    def join_line(self, region: str) -> str:
        return f"atoll node join --enable --region {region} --token {self.admin.output('atoll cluster token create')}"

    def create(self, node: Machine, **options: object) -> str:
        """Names the region, because releases differ in their default."""
        [region] = [region for region, nodes in self.nodes.items() if node in nodes]
        return super().create(node, **{"target": region, **options})

    def upgrade(self) -> None:
        """Alternates between the regions, so that both run two releases for most of the time."""
        for nodes in zip(*self.nodes.values(), strict=True):
            for node in nodes:
                print(f"upgrading {node.name}", flush=True)
                self.assertNotIn(VERSION, node.output(RUNNING_VERSIONS))
                node.run(INSTALL)
                self.assertEqual(node.output(RUNNING_VERSIONS).splitlines(), [f"atoll {VERSION}"] * 2)
                self.wait_until_healed()
                # The paused sandboxes keep the memory that the previous release has saved.
                self.verify_and_change([*self.databases, *self.running])
        wait_until(
            lambda: "All nodes are upgraded" in self.admin.output("atoll cluster upgrade-status"),
            description="the cluster uses the new version",
        )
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
