"""Faults and scheduled backups on an upgraded cluster, which is then lost and restored."""

import json
import os
import random
from datetime import UTC, datetime, timedelta

import random_faults
from deployment import BACKUPS, STORAGE, Deployment
from machines import INSTALL, wait_until
from test_restore import PASSPHRASE

FAULTS = ["reboot", *random_faults.NODE_FAULTS]
NODE_LOSSES = {"power cut", "isolation"}
BACKUP_MINUTES = 5
# The loss of a node interrupts a backup or leaves it incomplete, and that can happen several times in a row.
BACKUP_AGE_MAX = timedelta(minutes=6 * BACKUP_MINUTES)


class Soak(Deployment):
    node_counts = {"eu": 3, "us": 3}

    def test_faults_and_a_restore_lose_no_saved_data(self):
        seed = int(os.environ.get("ATOLL_REGIONS_SEED") or random.randrange(2**32))
        self.upgrade()
        self.admin.run(f"atoll cluster backup-schedule set {BACKUPS} {PASSPHRASE} --every {BACKUP_MINUTES}m --keep 1")

        self.backup_ages = []
        workloads = random_faults.run(self, 60 * int(os.environ["ATOLL_SOAK_MINUTES"]), seed, FAULTS, self.after_fault)

        for workload in workloads:
            # A failed request must not prevent the restore.
            with self.subTest(workload.region):
                print(f"{workload.region}: {len(workload.saved)} saved files")
                self.assertTrue(workload.saved)
                self.assertFalse(workload.lost_files())
            with self.subTest(f"requests in {workload.region}"):
                self.assertFalse(workload.failures)

        with self.subTest("scheduled backups"):
            print(f"the last complete backup was at most {max(self.backup_ages)} old")
            self.assertLess(max(self.backup_ages), BACKUP_AGE_MAX)

        self.lose_all_machines_after_the_next_backup()
        self.restore()

        for workload in workloads:
            self.assertFalse(workload.lost_files())
        for sandbox in self.modeled:
            with self.subTest(sandbox.id), self.diagnosing(sandbox.id):
                sandbox.verify_files()

    def after_fault(self, kind, node):
        self.wait_until_healed()
        self.verify_and_change(self.modeled, lost=node if kind in NODE_LOSSES else None)
        last_backup_at = self.last_backup_at()
        self.backup_ages.append(datetime.now(UTC) - last_backup_at)
        print(f"verified; the last complete backup started at {last_backup_at:%X}", flush=True)

    def last_backup_at(self):
        schedule = json.loads(self.admin.eventually("atoll cluster backup-schedule status --output json"))
        return datetime.fromisoformat(schedule["health"]["lastSuccessAt"])

    def lose_all_machines_after_the_next_backup(self):
        for database in self.databases:
            database.stop_client()
        last_write_at = datetime.now(UTC)
        wait_until(
            lambda: self.last_backup_at() > last_write_at,
            description="a scheduled backup has all writes",
            timeout_s=4 * 60 * BACKUP_MINUTES,
            interval_s=5,
        )
        for node in self.all_nodes():
            node.cut_power()

    def restore(self):
        backup = max(STORAGE.glob("*.backup")).name
        self.nodes = {region: [self.clean_machine()] for region in self.nodes}
        self.admin = self.all_nodes()[0]
        for region, [node] in self.nodes.items():
            token = "" if node is self.admin else f"--token {self.admin.eventually('atoll cluster token create')}"
            node.run(f"{INSTALL} restore {BACKUPS}/{backup} {PASSPHRASE} --region {region} {token}")
            node.environment["DAYTONA_API_KEY"] = self.key
            self.wait_until_serving(region)
