"""Random link and node faults, while a client in each region saves files and creates sandboxes."""

import itertools
import random
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

from machines import network
from machines.machine import Machine
from world import REQUEST_ERRORS, World

NODE_FAULTS = ["restart", "power cut", "isolation"]
LINK_FAULTS = ["region cut", "link cut", "loss"]
# Long enough for a failover.
FAULT_S = (10, 25)
STEPS_PER_CREATE = 10
# A long run saves thousands of files, and each request has a fixed timeout.
FILES_PER_READ = 200


class Workload:
    """A region is healthy unless one of its own nodes has a fault. Faults of its links excuse no failure."""

    def __init__(self, world: World, region: str) -> None:
        self.world, self.region, self.sandbox = world, region, world.sandboxes[region]
        self.unhealthy_until = 0.0
        self.saved: set[str] = set()
        self.failures: list[str] = []

    def run(self, stop: threading.Event) -> None:
        for step in itertools.count():
            if stop.wait(1):
                return
            started = time.monotonic()
            try:
                self._step(step)
            except REQUEST_ERRORS as error:
                if started > self.unhealthy_until:
                    self.failures.append(f"{time.strftime('%X')} {self.region}: {error!r}")

    def lost_files(self) -> set[str]:
        node, names = self.world.nodes[self.region][0], [f"saved-{step}" for step in self.saved]
        found: set[str] = set()
        for start in range(0, len(names), FILES_PER_READ):
            batch = " ".join(names[start : start + FILES_PER_READ])
            found.update(self.world.execute(node, self.sandbox, f"cat {batch} 2>/dev/null || true").split())
        return self.saved - found

    def _step(self, step: int) -> None:
        world, nodes = self.world, self.world.nodes[self.region]
        node = nodes[step % len(nodes)]
        world.execute(node, self.sandbox, f"echo {step} >saved-{step}")
        self.saved.add(str(step))
        if step % STEPS_PER_CREATE == 0:
            # The intervals remove a sandbox whose delete fails.
            created = world.create(node, autoStopInterval=1, autoDeleteInterval=0)
            world.api(node, "DELETE", f"/sandbox/{created}")


def link_fault(world: World, rng: random.Random) -> AbstractContextManager:
    kind, (a, b) = rng.choice(LINK_FAULTS), rng.sample(sorted(world.nodes), 2)
    print(time.strftime("%X"), kind, a, "" if kind == "region cut" else b, flush=True)
    if kind == "loss":
        return network.loss(world.nodes[a], world.nodes[b], percent=rng.choice([0.1, 1, 5]))
    return network.cut(world.nodes[a], world.outside(a) if kind == "region cut" else world.nodes[b])


def node_fault(world: World, workload: Workload, rng: random.Random, kind: str) -> Machine:
    nodes = world.nodes[workload.region]
    # A region with one node cannot fail over.
    kind = kind if len(nodes) > 1 else "restart"
    node = rng.choice([world.owner(workload.region), *nodes])
    print(time.strftime("%X"), kind, node.name, workload.region, flush=True)
    workload.unhealthy_until = float("inf")
    if kind == "restart":
        node.run("systemctl restart atoll-node")
    elif kind == "reboot":
        node.reboot()
    elif kind == "power cut":
        node.cut_power()
        time.sleep(rng.uniform(*FAULT_S))
        node.boot()
    else:
        # The witness still hears the node's sandboxes.
        with network.cut(node, [other for other in world.all_nodes() if other is not node]):
            time.sleep(rng.uniform(*FAULT_S))
    world.wait_until_serving(workload.region)
    workload.unhealthy_until = time.monotonic()
    return node


def run(
    world: World,
    duration_s: float,
    seed: int,
    kinds: Sequence[str] = NODE_FAULTS,
    after_fault: Callable[[str, Machine], None] | None = None,
) -> list[Workload]:
    """The kinds of node faults take turns, so that a short run has as many of them as possible."""
    print(f"\nATOLL_REGIONS_SEED={seed}", flush=True)
    rng, stop, deadline = random.Random(seed), threading.Event(), time.monotonic() + duration_s
    workloads = [Workload(world, region) for region in world.nodes]
    with ThreadPoolExecutor(len(workloads)) as pool:
        clients = [pool.submit(workload.run, stop) for workload in workloads]
        try:
            for kind in itertools.cycle(rng.sample(kinds, len(kinds))):
                if time.monotonic() >= deadline:
                    break
                with link_fault(world, rng):
                    time.sleep(rng.uniform(*FAULT_S))
                    node = node_fault(world, rng.choice(workloads), rng, kind)
                if after_fault:
                    after_fault(kind, node)
                time.sleep(rng.uniform(0, 10))
        finally:
            stop.set()
    for client in clients:
        client.result()
    world.wait_until_healed()
    return workloads
