"""Power cuts of the machine that runs a busy database, which then fails over to its restore point."""

import json
import os
import random
import time
from datetime import datetime

from machines import wait_until
from test_shutdowns import Writer
from three_nodes import ThreeNodeTest

POWER_CUTS = int(os.environ.get("ATOLL_POWER_CUTS", 20))


class LargeWriter(Writer):
    program = "large_writer.py"


class Databases(ThreeNodeTest):
    shares_layers = False

    def test_sqlite_on_a_volume_recovers_every_saved_commit(self):
        volume = json.dumps({"name": "data", "size": 1, "labels": {"atoll/checkpoint-interval": "5"}})
        self.admin.run(
            f"curl --fail-with-body --oauth2-bearer {self.key} --json '{volume}' http://127.0.0.1:9100/api/volumes"
        )
        wait_until(lambda: self.get("volumes/by-name/data")["state"] == "ready")
        self.check(LargeWriter(self, "db", "sqlite /data/db", "--volume data:/data"), "volumes/by-name/data")

    def test_postgresql_recovers_every_saved_commit(self):
        options, archive = "--label atoll/checkpoint-interval=5", os.environ["ATOLL_POSTGRESQL"]
        self.check(LargeWriter(self, "db", "postgres /opt/postgresql/bin", options, archive), "sandbox/db")

    def get(self, path):
        return json.loads(self.admin.eventually(f"atoll api {path}"))

    def check(self, writer, disk):
        self.admin.eventually("atoll api -X POST sandbox/db/backup")
        for _ in range(POWER_CUTS):
            self.cut_power(writer, disk)

    def cut_power(self, writer, disk):
        """`disk` is the API path of the sandbox or volume that has the database."""
        node_id, (_, process, _) = self.get(disk)["runnerId"], writer.commits[-1]
        [name] = [node["name"] for node in self.status()["nodes"] if node["id"] == node_id]
        [owner] = [node for node in self.nodes if node.name == name]
        writer.via = next(node for node in self.nodes if node is not owner)

        def saved_commits():
            reported = self.get(disk).get("backupCreatedAt")
            # The machines share this process's clock.
            age_s = time.time() - (datetime.fromisoformat(reported).timestamp() if reported else 0)
            saved_at = time.monotonic() - age_s
            return max((count for at, by, count in writer.commits.copy() if by == process and at < saved_at), default=0)

        # The first save on a machine cannot use write tracking.
        wait_until(saved_commits, description="a restore point has new commits")
        first = saved_commits()
        wait_until(lambda: saved_commits() > first, description="a second restore point has new commits")
        time.sleep(random.uniform(0, 5))
        saved = saved_commits()

        owner.cut_power()

        wait_until(lambda: writer.commits[-1][1] != process, description="the database passes its integrity check")
        self.assertGreaterEqual(int(writer.commits[-1][1].split()[-1]), saved)
        owner.boot()
        self.wait_until_healthy()
