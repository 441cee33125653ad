"""Rolling upgrades from the previous release with install.sh."""

import os
import time

from deployment import Deployment
from load import Load
from machines import INSTALL
from modeled import Files
from releases import PREVIOUS
from test_install import VERSION
from test_shutdowns import Writer


class ThreeNodes(Deployment):
    node_counts = {"eu": 3}

    def test_upgrade_under_load_fails_no_call_and_restarts_no_process(self):
        postgres = Writer(self, "postgres", "postgres /opt/postgresql/bin", archive=os.environ["ATOLL_POSTGRESQL"])
        started = time.monotonic()

        with Load(self) as load:
            self.upgrade(load.draining)

        print(f"{len(load.failures)} calls failed, and these succeeded: {dict(load.succeeded)}")
        with self.subTest("calls"):
            self.assertFalse(load.failures)
            for sandbox, step in load.labels.items():
                self.assertEqual(self.api(self.admin, "GET", f"/sandbox/{sandbox}")["labels"], {"step": step})
        postgres.check()
        for writer in postgres, *(database.writer for database in self.databases):
            print(f"{writer.name}: the longest gap between two commits was {writer.longest_gap_s(started):.1f} s")
        self.verify_and_change([Files(self, region, "paused") for region in self.nodes])

        # These processes still run on the previous release's gVisor.
        for database in self.databases:
            database.node.reboot()
            self.wait_until_healed()
            self.verify_and_change(self.modeled)
        postgres.check()


class TwoRegions(ThreeNodes):
    node_counts = {"eu": 3, "us": 3}


class HeldUpgrade(Deployment):
    node_counts = {"eu": 3}

    def test_mixed_cluster_survives_a_rollback_and_failures_and_admits_both_releases(self):
        first, second, old = nodes = self.nodes["eu"]
        self.admin.run("atoll cluster upgrade-hold")
        for node in nodes:
            self.replace(node, INSTALL, VERSION)
        self.replace(old, f"dpkg -i /srv/{PREVIOUS}/*.deb", PREVIOUS)

        # The cluster briefly loses its quorum.
        first.run("systemctl kill --signal STOP --kill-whom main atoll-node")
        old.run("systemctl kill --signal KILL --kill-whom main atoll-node")
        time.sleep(2)
        first.run("systemctl kill --signal CONT --kill-whom main atoll-node")
        self.wait_until_healed()
        self.verify_and_change(self.modeled)

        joining = {PREVIOUS: self.released_machine(), VERSION: self.clean_machine()}
        joining[VERSION].run(INSTALL)
        for version, node in joining.items():
            nodes.append(self.join("eu", node))
            self.assert_runs(node, version)
            self.wait_until_unpacked(node)
            [node_id] = [member["id"] for member in self.status()["nodes"] if member["name"] == node.name]
            self.assertEqual(self.execute(old, self.create(second, nodeId=node_id), "echo new"), "new")
        self.wait_until_healed()

        for node in old, joining[PREVIOUS]:
            self.replace(node, INSTALL, VERSION)
        self.admin.run("atoll cluster upgrade-finish")
        self.wait_until_upgraded()
        self.verify_and_change(self.modeled)
