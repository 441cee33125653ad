"""Power cuts of the machine that runs a busy database, which then fails over."""

import json
import os
import random
import time

from machines import wait_until
from test_shutdowns import Writer
from three_nodes import ThreeNodeTest

POWER_CUTS = int(os.environ.get("ATOLL_POWER_CUTS", 20))


class LargeWriter(Writer):
    program = "large_writer.py"


class Databases(ThreeNodeTest):
    shares_layers = False

    def test_sqlite_on_a_volume_recovers_every_acknowledged_commit(self):
        volume = json.dumps({"name": "data", "size": 1, "labels": {"atoll/checkpoint-interval": "5"}})
        self.admin.run(
            f"curl --fail-with-body --oauth2-bearer {self.key} --json '{volume}' http://127.0.0.1:9100/api/volumes"
        )
        wait_until(lambda: self.get("volumes/by-name/data")["state"] == "ready")
        self.check(LargeWriter(self, "db", "sqlite /data/db", "--volume data:/data"), "volumes/by-name/data")

    def test_postgresql_recovers_every_acknowledged_commit(self):
        options, archive = "--label atoll/checkpoint-interval=5", os.environ["ATOLL_POSTGRESQL"]
        self.check(LargeWriter(self, "db", "postgres /opt/postgresql/bin", options, archive), "sandbox/db")

    def get(self, path):
        return json.loads(self.admin.eventually(f"atoll api {path}"))

    def check(self, writer, disk):
        for _ in range(POWER_CUTS):
            self.cut_power(writer, disk)

    def cut_power(self, writer, disk):
        """`disk` is the API path of the sandbox or volume that has the database."""
        node_id, (_, process, _) = self.get(disk)["runnerId"], writer.commits[-1]
        [name] = [node["name"] for node in self.status()["nodes"] if node["id"] == node_id]
        [owner] = [node for node in self.nodes if node.name == name]
        writer.via = next(node for node in self.nodes if node is not owner)

        # The first save on a machine cannot use write tracking.
        time.sleep(random.uniform(5, 15))
        wait_until(lambda: self.get("sandbox/db")["backupState"] == "Completed", description="failover is possible")

        owner.cut_power()

        wait_until(lambda: writer.commits[-1][1] != process, description="the database passes its integrity check")
        acknowledged = max(count for _, by, count in writer.commits.copy() if by == process)
        self.assertGreaterEqual(int(writer.commits[-1][1].split()[-1]), acknowledged)
        owner.boot()
        self.wait_until_healthy()
