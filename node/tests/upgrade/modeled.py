"""Sandboxes with a model of their contents. The loss of its own node costs a sandbox only its processes."""

from urllib.parse import urlsplit

from file_model import FileModel
from machines import wait_until
from machines.machine import Machine
from test_shutdowns import Writer
from world import World

DIRECTORY = "/var/tmp/model"
FILE_COUNT = 7
PROCESS = "sleep 7777777"
URL_LIFETIME_S = 24 * 3600


class Files:
    """A sandbox with changing files and a process that nothing restarts. It is paused or running between checks."""

    def __init__(self, world: World, region: str, resting_state: str, **options: object) -> None:
        self.world, self.region, self.resting_state = world, region, resting_state
        self.id = world.create(world.nodes[region][0], target=region, **options)
        self.model, self.writes = FileModel(), 0
        world.assertIn("gVisor", self._execute(f"mkdir {DIRECTORY} && sudo dmesg"))
        self.change()

    def change(self) -> None:
        self._execute(f"pgrep -xf '{PROCESS}' || {{ setsid nohup {PROCESS} >/dev/null 2>&1 & }}")
        wait_until(self._pid, description=f"the process of {self.id} runs")
        self.pid = self._pid()
        self._write()
        if self.resting_state == "paused":
            self.world.pause(self.id)
        self.node = self.world.owner(self.region, self.id)

    def verify(self, lost: Machine | None = None) -> None:
        if lost is not self.node:
            self._wait_for(self.resting_state)
        self.verify_files()
        if lost is not self.node:
            self.world.assertEqual(self._pid(), self.pid, f"{self.id} has lost its process")

    def verify_files(self) -> None:
        if self.resting_state == "paused":
            self.world.admin.eventually(f"atoll sandbox start {self.id}")
        self._wait_for("started")
        listing = self.world.admin.eventually(f"atoll sandbox exec {self.id} 'cd {DIRECTORY} && sha256sum *'")
        found = {name: digest for digest, name in map(str.split, listing.splitlines())}
        self.model.verify(found)

    def _write(self) -> None:
        name, self.writes = str(self.writes % FILE_COUNT), self.writes + 1
        output = self._execute(f"cd {DIRECTORY} && head -c 1M /dev/urandom >.new && mv .new {name} && sha256sum {name}")
        self.model.begin_write(name, output.split()[0])
        self.model.acknowledge()

    def _wait_for(self, state: str) -> None:
        wait_until(
            lambda: self.world.api(self.world.nodes[self.region][0], "GET", f"/sandbox/{self.id}")["state"] == state,
            description=f"{self.id} is {state}",
        )

    def _pid(self) -> str:
        return self._execute(f"pgrep -xf '{PROCESS}' || true")

    def _execute(self, command: str) -> str:
        return self.world.execute(self.world.nodes[self.region][0], self.id, command)


class Database:
    """SQLite, to which a client keeps committing through one signed preview URL."""

    def __init__(self, world: World, name: str, region: str, path: str, options: str = "") -> None:
        self.world, self.region, self.path = world, region, path
        self.writer = Writer(world, name, f"sqlite {path}", f"--region {region} {options}")
        self.id = world.api(world.admin, "GET", f"/sandbox/{name}")["id"]
        self.writer.url = urlsplit(world.admin.output(f"atoll sandbox url {name} 8000 --ttl-s {URL_LIFETIME_S}"))
        self.change()

    def change(self) -> None:
        """The client makes the changes."""
        self.node = self.world.owner(self.region, self.id)

    def verify(self, lost: Machine | None = None) -> None:
        if lost is self.node:
            self.writer.check(processes=None)
            del self.writer.commits[:-1]
        self.writer.check()

    def stop_client(self) -> None:
        self.writer.stopped.set()
        _, _, self.final_rows = self.writer.commits[-1]

    def verify_files(self) -> None:
        self.world.admin.eventually(f"atoll sandbox exec {self.id} true")
        query = "select *, (select count(*) from t) from pragma_integrity_check"
        program = f'import sqlite3; print(*sqlite3.connect("{self.path}").execute("{query}").fetchone())'
        integrity, _, rows = self.world.execute(self.world.admin, self.id, f"python3 -c '{program}'").rpartition(" ")
        self.world.assertEqual(integrity, "ok")
        # One commit may have been in flight.
        self.world.assertIn(int(rows) - self.final_rows, (0, 1), self.writer.name)
