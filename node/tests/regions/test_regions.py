"""Each region works without the others. The tests share one cluster, and the last one replaces a region."""

import os
import random
import shutil
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import random_faults
from dev_cluster import ApiError
from machines import network, wait_until
from machines.host import run
from world import World

DOMAIN = "sandboxes.test"
# Several election timeouts of the cluster group.
ELECTIONS_S = 15

world = World()


def setUpModule():
    unittest.addModuleCleanup(world.doCleanups)
    world.start()


def cut_off(region):
    return network.cut(world.nodes[region], world.outside(region))


def warnings(node):
    return [warning["title"] for warning in world.api(node, "GET", "/cluster").get("warnings", [])]


class Independence(unittest.TestCase):
    def setUp(self):
        world.wait_until_healed()
        world.witness.ran_twice.clear()
        self.us, self.eu, self.ap = (world.nodes[region][0] for region in ("us", "eu", "ap"))

    def tearDown(self):
        self.assertFalse(world.witness.ran_twice)

    def test_a_node_and_a_whole_region_start_while_cut_off(self):
        with cut_off("eu"):
            world.owner("eu").run("timeout 60 systemctl restart atoll-node")
            world.wait_until_serving("eu")
            for node in world.nodes["eu"]:
                node.cut_power()
            for node in world.nodes["eu"]:
                node.boot()
            world.wait_until_serving("eu")
            world.api(self.eu, "DELETE", f"/sandbox/{world.create(self.eu)}")

    def test_no_remote_read_fails_during_a_rolling_restart(self):
        def restart_in_turn():
            for node in world.nodes["eu"]:
                node.run("systemctl restart atoll-node")
                world.wait_until_serving("eu")

        with ThreadPoolExecutor(1) as pool:
            restarts = pool.submit(restart_in_turn)
            while not restarts.done():
                self.assertEqual(world.api(self.us, "GET", f"/sandbox/{world.sandboxes['eu']}")["target"], "eu")
            restarts.result()

    def test_a_minority_stays_ready_and_returns_without_an_election(self):
        before = world.cluster_group(self.us)
        [leading] = [node["region"] for node in world.status()["nodes"] if node["id"] == before["leader"]]
        minority = "us" if leading == "eu" else "eu"

        with cut_off(minority):
            time.sleep(ELECTIONS_S)
            for node in world.nodes[minority]:
                self.assertTrue(world.api(node, "GET", "/health/ready")["info"]["cluster"]["message"])
                started = time.monotonic()
                self.assertTrue(world.api(node, "GET", "/snapshots")["items"])
                self.assertLess(time.monotonic() - started, 3)
        world.wait_until_healed()

        for node in world.all_nodes():
            after = world.cluster_group(node)
            self.assertEqual((after["leader"], after["term"]), (before["leader"], before["term"]), node.name)

    def test_copied_snapshots_and_default_templates_work_without_their_region(self):
        def use_default_template(node):
            """Returns the ID of the template's build."""
            sandbox = world.request(node, "POST", "/e2b/sandboxes", {"templateID": "base"})["sandboxID"]
            self.assertEqual(world.request(node, "GET", f"/e2b/sandboxes/{sandbox}")["state"], "running")
            build = world.api(node, "GET", f"/v2/sandboxes/{sandbox}")["image_build_id"]
            world.request(node, "DELETE", f"/e2b/sandboxes/{sandbox}")
            return build

        def regions_of(snapshot):
            return world.api(self.us, "GET", f"/snapshots/{snapshot}?locate=true").get("storedIn", [])

        template = use_default_template(self.eu)
        # The witness would mistake a copy of the shared sandbox for a second instance.
        source = world.create(self.eu)
        world.execute(self.eu, source, "echo eu >origin")
        world.api(self.eu, "POST", f"/sandbox/{source}/snapshot", {"name": "from-eu"})
        world.admin.eventually("atoll snapshot warm from-eu --region us")
        world.api(self.eu, "DELETE", f"/sandbox/{source}")
        # The template is copied without a request.
        wait_until(lambda: all("us" in regions_of(snapshot) for snapshot in (template, "from-eu")), timeout_s=120)

        with cut_off("eu"):
            use_default_template(self.us)
            sandbox = world.create(self.us, snapshot="from-eu")
            self.assertEqual(world.execute(self.us, sandbox, "cat origin"), "eu")
            world.api(self.us, "DELETE", f"/sandbox/{sandbox}")

    def test_one_broken_link_is_reported_avoided_and_keeps_no_revoked_key_valid(self):
        def preview_addresses():
            name = f"8000-{world.sandboxes['ap']}.preview.{DOMAIN}"
            return set(run("dig", "+short", f"@{self.us.address}", name, check=False).stdout.split())

        def is_key_rejected():
            try:
                world.execute(self.ap, world.sandboxes["eu"], "true", key)
            except ApiError as error:
                return "status 401" in str(error)
            return False

        world.admin.run(f"atoll cluster domain enable {DOMAIN} --no-acme --name-server {self.us.name}")
        wait_until(lambda: preview_addresses() == {self.ap.address}, timeout_s=60)
        # `ap` misses the revocation only if the leader is beyond the broken link.
        wait_until(self.elect_leader_in_us, description="us leads the cluster")
        key = world.api(self.us, "POST", "/api-keys", {"name": "revoked"})["value"]
        world.execute(self.ap, world.sandboxes["eu"], "true", key)

        with network.cut(world.nodes["us"], self.ap):
            world.api(self.us, "DELETE", "/api-keys/revoked")
            wait_until(is_key_rejected, description="eu rejects the key", timeout_s=10)
            self.assertEqual(world.execute(self.ap, world.sandboxes["eu"], "echo valid"), "valid")
            wait_until(lambda: any({"us", "ap"} <= set(title.split()) for title in warnings(self.eu)), timeout_s=60)
            time.sleep(ELECTIONS_S)
            addresses = preview_addresses()
            self.assertTrue(addresses)
            self.assertLessEqual(addresses, {node.address for node in world.outside("us")})

    def elect_leader_in_us(self):
        leader = world.cluster_group(self.us)["leader"]
        [name] = [node["name"] for node in world.status()["nodes"] if node["id"] == leader]
        for node in world.outside("us"):
            if node.name == name:
                with network.cut(node):
                    wait_until(lambda: world.cluster_group(self.us)["leader"] not in (None, leader))
                world.wait_until_healed()
                return False
        return True

    def test_random_faults_lose_no_saved_file_and_fail_no_local_request(self):
        seed = int(os.environ.get("ATOLL_REGIONS_SEED") or random.randrange(2**32))

        for workload in random_faults.run(world, 60 * int(os.environ.get("ATOLL_REGIONS_MINUTES", 2)), seed):
            with self.subTest(workload.region):
                print(f"{workload.region}: {len(workload.saved)} saved files")
                self.assertTrue(workload.saved)
                self.assertFalse(workload.lost_files())
                self.assertFalse(workload.failures)


class Loss(unittest.TestCase):
    def test_a_restored_region_replaces_old_nodes_that_still_run(self):
        world.wait_until_healed()
        old, new, sandbox = world.nodes["eu"], world.machine(), world.sandboxes["eu"]
        world.execute(world.admin, sandbox, "echo kept >file")
        world.back_up("--disks")
        shutil.move(world.admin.var_lib / "backup", new.var_lib / "backup")

        with network.cut(old, [new, *world.outside("eu")]):
            for node in old:
                world.admin.eventually(f"atoll cluster remove-node --force {node.name}")
            token = world.admin.eventually("atoll cluster token create")
            options = f"--passphrase-file <(echo passphrase) --region eu --token {token}"
            new.run(f"atoll cluster restore --enable /var/lib/backup {options}")
            world.nodes["eu"] = [new]
            world.wait_until_serving("eu")
            self.assertEqual(world.execute(world.admin, sandbox, "cat file"), "kept")

        wait_until(lambda: world.witness.hosts(sandbox) == {new.address}, description="the old sandbox has stopped")
        for node in old:
            node.eventually("curl -s localhost:9100/api/health | grep NODE_REMOVED")
