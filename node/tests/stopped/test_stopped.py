"""Stopped sandboxes hold no mounts or loop devices, and slow a create under systemd by at most 10 %."""

import http.client
import os
import ssl
import statistics
import time
from contextlib import suppress
from pathlib import Path

from dev_cluster import Client
from machines import TIMEOUT_S, ClusterTest, wait_until

COUNT = int(os.environ.get("ATOLL_STOPPED_COUNT", 2000))
# A machine has 1,024 loop devices, and a disk keeps its device for up to two minutes after the stop.
BATCH_SIZE, HELD_MAX = 100, 400
WARM_UP_ROUNDS, ROUNDS = 5, 101
# Lets the runner finish a deletion and prepare the next slot.
PAUSE_S = 0.5
SLOWDOWN_MAX = 1.1


class Node(Client):
    def __init__(self, machine, key):
        super().__init__(f"https://{machine.address}:9101", key)
        self.machine, self.tls = machine, ssl.create_default_context(cafile=machine.var_lib / "atoll/ca.pem")

    def connect(self):
        self.close()
        return http.client.HTTPSConnection(self.address, timeout=TIMEOUT_S, context=self.tls)

    def start_sandbox(self):
        """Uses the shared kernel, whose creates are the fastest, so that an added delay shows most."""
        sandbox = self.create(labels={"atoll/isolation": "shared-kernel"})
        self.wait_until_started(sandbox)
        return sandbox

    def time_create(self):
        """Returns the seconds that a create and its first command take."""
        # This opens the connection, which is not measured.
        self.api("GET", "/config")
        started = time.perf_counter()
        sandbox = self.start_sandbox()
        self.run(sandbox, "true")
        elapsed = time.perf_counter() - started
        self.delete(sandbox)
        time.sleep(PAUSE_S)
        return elapsed

    def mounted(self, sandboxes):
        mounts = Path(f"/proc/{self.machine.pid}/mountinfo").read_text()
        return [sandbox["id"] for sandbox in sandboxes if sandbox["id"] in mounts]


def with_loop_device(sandboxes):
    images = ""
    for file in Path("/sys/block").glob("loop*/loop/backing_file"):
        # The device may have been freed since the listing.
        with suppress(OSError):
            images += file.read_text()
    return [sandbox["id"] for sandbox in sandboxes if sandbox["id"] in images]


class Stopped(ClusterTest):
    def single_node(self):
        capacity = f"ATOLL_CAPACITY_DISK_GIB={100 * (COUNT + 1)} ATOLL_CAPACITY_SANDBOXES_MAX={COUNT + 10}"
        machine = self.create_cluster(capacity)
        machine.run("atoll cluster isolation gvisor --minimum shared-kernel")
        node = Node(machine, self.key)
        self.addCleanup(node.close)
        return node

    def test_stopped_sandboxes_hold_no_mounts_and_do_not_slow_creates(self):
        empty, full = self.single_node(), self.single_node()
        first = full.start_sandbox()
        full.run(first, "echo kept >file")
        self.assertEqual((full.mounted([first]), with_loop_device([first])), ([first["id"]], [first["id"]]))
        # The service's new mount namespace gets a copy of this sandbox's mount.
        full.machine.run("systemctl restart atoll-node")
        full.machine.eventually(f"atoll sandbox exec {first['id']} true")
        full.close()

        stopped = self.stop_sandboxes(full, first)

        wait_until(lambda: not with_loop_device(stopped), description="the loop devices are free", interval_s=2)
        self.assertEqual(full.mounted(stopped), [])
        self.assertEqual({full.get(sandbox)["state"] for sandbox in stopped}, {"stopped"})

        # The nodes alternate, so that the host's other load affects both alike.
        rounds = [(empty.time_create(), full.time_create()) for _ in range(WARM_UP_ROUNDS + ROUNDS)]
        alone_s, beside_s = map(statistics.median, zip(*rounds[WARM_UP_ROUNDS:], strict=True))
        print(f"a create takes {alone_s * 1000:.1f} ms alone, and {beside_s * 1000:.1f} ms beside {COUNT} stopped ones")

        full.api("POST", f"/sandbox/{first['id']}/start")
        self.assertEqual(full.machine.eventually(f"atoll sandbox exec {first['id']} cat file"), "kept")
        self.assertLessEqual(beside_s / alone_s, SLOWDOWN_MAX)

    def stop_sandboxes(self, node, first):
        stopped = []
        for number in range(COUNT):
            if number % BATCH_SIZE == 0:
                wait_until(lambda: len(with_loop_device(stopped)) <= HELD_MAX, interval_s=2)
            sandbox = node.start_sandbox() if stopped else first
            node.api("POST", f"/sandbox/{sandbox['id']}/stop")
            stopped.append(sandbox)
        return stopped
