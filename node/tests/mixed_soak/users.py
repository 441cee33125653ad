"""The users of the soak. Each works in its own thread, and raises AssertionError if the cluster breaks a promise."""

import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator

from dev_cluster import ApiError
from machines.machine import Machine
from world import REQUEST_ERRORS, World

REGISTRY = "registry.example"
# How long after a fault's end a sandbox may still be restarting.
RECOVERY_S = 20
STEPS_PER_AGENT = 60
IDLE_S = 10
# This file is in memory, so it disappears with the sandbox's processes.
MARKER = "/dev/shm/awake"


class Timeline:
    """Has the end of the latest fault, in the attribute that `random_faults.node_fault` sets."""

    region, unhealthy_until = "eu", 0.0

    def has_fault_since(self, moment: float) -> bool:
        return moment < self.unhealthy_until + RECOVERY_S


class User:
    """Uses a random node for each call. A call may fail only during a fault."""

    pause_s = 1

    def __init__(self, world: World, timeline: Timeline, stop: threading.Event) -> None:
        self.world, self.timeline, self.stop = world, timeline, stop
        self.counts: Counter[str] = Counter()
        self.failures: list[str] = []

    def node(self) -> Machine:
        return random.choice(self.world.all_nodes())

    def run(self) -> None:
        while not self.stop.wait(self.pause_s):
            started = time.monotonic()
            try:
                self.step()
            except REQUEST_ERRORS as error:
                self.counts["failed calls"] += 1
                if not self.timeline.has_fault_since(started):
                    self.failures.append(f"{time.strftime('%X')} {type(self).__name__}: {error!r}")
                    print(self.failures[-1], flush=True)

    def step(self) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        """Checks and deletes the user's sandboxes, after the last fault."""


class Journal:
    """A file to which each command appends a line. Every reply must extend the previous one."""

    def __init__(self, world: World, sandbox: str) -> None:
        self.world, self.sandbox, self.numbers = world, sandbox, itertools.count()
        self.lines: list[str] = []

    def append(self, node: Machine) -> None:
        line = str(next(self.numbers))
        found = self.world.execute(node, self.sandbox, f"echo {line} >>journal && cat journal").split()
        assert found[: len(self.lines)] == self.lines and line in found, f"{self.sandbox}: {self.lines} became {found}"
        self.lines = found


class Agent(User):
    """Runs commands in one new sandbox after another."""

    journal: Journal | None = None

    def step(self) -> None:
        if not self.journal:
            # The TTL removes a sandbox whose create or delete has failed.
            self.journal = Journal(self.world, self.world.create(self.node(), ttlMinutes=10))
        elif len(self.journal.lines) < STEPS_PER_AGENT:
            self.journal.append(self.node())
            self.counts["commands"] += 1
        else:
            self.finish()

    def finish(self) -> None:
        if journal := self.journal:
            journal.append(self.node())
            self.journal = None
            self.world.api(self.node(), "DELETE", f"/sandbox/{journal.sandbox}")


class Workspace(User):
    """Wakes its sandbox with a command, and waits until it has paused by itself."""

    pause_s = 15

    def __init__(self, world: World, timeline: Timeline, stop: threading.Event) -> None:
        super().__init__(world, timeline, stop)
        self.journal = Journal(world, world.create(self.node(), labels={"atoll/pause-after-idle": str(IDLE_S)}))
        self.has_saved_memory = False

    def step(self) -> None:
        started, had_saved_memory, self.has_saved_memory = time.monotonic(), self.has_saved_memory, False
        sandbox = self.journal.sandbox
        marker = self.world.execute(self.node(), sandbox, f"ls {MARKER} 2>/dev/null; touch {MARKER}")
        # A fault may also have restarted the sandbox between its wake and the command.
        assert marker or not had_saved_memory or self.timeline.has_fault_since(started), f"{sandbox} lost its memory"
        self.journal.append(self.node())
        self.counts["wakes"] += 1
        while self.world.api(self.node(), "GET", f"/sandbox/{sandbox}")["state"] != "paused":
            if time.monotonic() > started + 12 * IDLE_S:
                raise ApiError(f"{sandbox} does not pause")
            time.sleep(2)
        self.has_saved_memory = not self.timeline.has_fault_since(started)

    def finish(self) -> None:
        self.journal.append(self.node())
        self.world.api(self.node(), "DELETE", f"/sandbox/{self.journal.sandbox}")


class Evaluation(User):
    """Starts one sandbox from each task's image."""

    tasks: Iterator[int] = itertools.count()

    def step(self) -> None:
        task = next(self.tasks)
        build = {"dockerfileContent": f"FROM {REGISTRY}/tasks:{task}"}
        sandbox = self.world.create(self.node(), buildInfo=build, disk=1, ttlMinutes=3)
        found = self.world.execute(self.node(), sandbox, "cat /task")
        assert found == str(task), f"{sandbox} has the image of task {found} instead of {task}"
        self.world.api(self.node(), "DELETE", f"/sandbox/{sandbox}")
        self.counts["tasks"] += 1
