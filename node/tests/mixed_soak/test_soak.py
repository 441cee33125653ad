"""Agents, databases, idle workspaces and an evaluation on three installed machines, under random faults."""

import itertools
import os
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import growth
from machines import GATEWAY, wait_until
from random_faults import node_fault
from task_registry import start_registry
from test_shutdowns import Writer
from users import RECOVERY_S, REGISTRY, Agent, Evaluation, Timeline, Workspace
from world import World

REGION = Timeline.region
FAULTS = ["reboot", "power cut", "isolation", "blackout"]
USERS = {Agent: 3, Workspace: 4, Evaluation: 1}
# Part of the time between two faults must excuse no failure.
CALM_S = (2 * RECOVERY_S, 3 * RECOVERY_S)
# Longer than the TTL of a sandbox that a failed call has left.
CLEANUP_S = 11 * 60


class Soak(World):
    shares_layers = False

    def create_regions(self):
        super().create_regions({REGION: 3})
        registry = self.enterContext(start_registry(address=GATEWAY))
        mirror = f'[runtime.registries."{REGISTRY}"]\nmirrors = ["http://{GATEWAY}:{registry.server_port}"]'
        for node in self.all_nodes():
            self.addCleanup(node.keep_journal, "mixed_soak")
            self.wait_until_unpacked(node)
            node.run(f"echo '{mirror}\nmirrors_only = true' >>/etc/atoll/node.toml")
            node.run("systemctl restart atoll-runner atoll-node")
            node.eventually("curl --fail --silent http://127.0.0.1:9100/api/health/ready")

    def test_faults_lose_no_acknowledged_result(self):
        seed = int(os.environ.get("ATOLL_REGIONS_SEED") or random.randrange(2**32))
        print(f"\nATOLL_REGIONS_SEED={seed}", flush=True)
        self.start()
        self.admin.run("atoll volume create data --size 1")
        databases = [
            Writer(self, "on-volume", "sqlite /data/db", "--volume data:/data"),
            Writer(self, "on-disk", "sqlite /var/tmp/db"),
        ]
        permanent, timeline, stop = self.sandbox_ids(), Timeline(), threading.Event()
        users = [kind(self, timeline, stop) for kind, count in USERS.items() for _ in range(count)]
        counts, samples, rng = Counter(), [], random.Random(seed)
        deadline = time.monotonic() + 60 * int(os.environ["ATOLL_SOAK_MINUTES"])

        with ThreadPoolExecutor(len(users)) as pool:
            threads = [pool.submit(user.run) for user in users]
            try:
                for kind in itertools.cycle(rng.sample(FAULTS, len(FAULTS))):
                    time.sleep(rng.uniform(*CALM_S))
                    samples += map(growth.measure, self.all_nodes())
                    for database in databases:
                        database.check(processes=None)
                        database.via = rng.choice(self.all_nodes())
                    if time.monotonic() > deadline or any(thread.done() for thread in threads):
                        break
                    self.blackout(timeline) if kind == "blackout" else node_fault(self, timeline, rng, kind)
                    counts[kind] += 1
            finally:
                stop.set()

        counts += sum((user.counts for user in users), Counter(commits=sum(len(it.commits) for it in databases)))
        print(f"{dict(counts)}\n{growth.table(samples)}", flush=True)
        for thread, user in zip(threads, users, strict=True):
            thread.result()
            user.finish()
        self.assertFalse(self.witness.ran_twice)
        self.assertLessEqual({"commands", "wakes", "tasks"}, set(counts))
        with self.subTest("calls"):
            self.assertEqual([failure for user in users for failure in user.failures], [])
        self.assertEqual(growth.excesses(samples), {})
        wait_until(lambda: self.sandbox_ids() == permanent, description="no sandbox is left", timeout_s=CLEANUP_S)

    def blackout(self, timeline):
        print(time.strftime("%X"), "blackout", flush=True)
        timeline.unhealthy_until = float("inf")
        for node in self.all_nodes():
            node.cut_power()
        for node in self.all_nodes():
            node.boot()
        self.wait_until_serving(REGION)
        timeline.unhealthy_until = time.monotonic()

    def sandbox_ids(self):
        return {sandbox["id"] for sandbox in self.api(self.admin, "GET", "/sandbox/paginated?limit=200")["items"]}
