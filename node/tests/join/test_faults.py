"""Joins that are refused or interrupted, and regions that lose their nodes."""

import os
import signal

from machines import ClusterTest, wait_until

BLOCK_MESH = """nft 'table inet test { chain input {
    type filter hook input priority 0; udp dport 9103 counter drop; }; }'"""


class Faults(ClusterTest):
    def test_a_join_can_be_retried_after_failing_at_each_step(self):
        first = self.create_cluster("ATOLL_TIMING_NO_LEADER_MS=9000")
        healthy = {first.name: "ready", self.join("eu").name: "ready"}
        # Every attempt uses the same single-use token.
        new, line = self.machine(), self.join_line("eu")

        def assert_unharmed():
            self.assertLessEqual(healthy.items(), self.health().items())
            self.assertEqual(self.voters(), 1)
            first.run("atoll cluster token create")

        # Before admission.
        without_any_region = line.removesuffix(".eu --region eu")
        self.assertIn("--region", new.fails(without_any_region))
        self.assertIn("--name", new.fails(f"{line} --name {first.name}"))
        other_timing = line.replace("sudo", "sudo ATOLL_TIMING_NO_LEADER_MS=5000", 1)
        self.assertIn("timing.no_leader_ms is 9000", new.fails(other_timing))
        self.assertIn("127.0.0.1:9103 over UDP", new.fails(f"{line} --address 127.0.0.1"))
        new.run(BLOCK_MESH)
        with new.spawn(line) as joining:
            wait_until(lambda: "packets 0 " not in new.run("nft list table inet test").stdout)
            os.killpg(joining.pid, signal.SIGKILL)
        self.assertIn(f"{new.address}:9103 over UDP", new.fails(line))
        new.run("nft delete table inet test")
        self.assertEqual(self.health(), healthy)

        # After admission. A directory in a file's place stops the join at that write.
        for name in ("deny-private-networks", "identity/cluster.secret", "ca.pem", "first-peers.json"):
            obstacle = new.var_lib / "atoll" / name
            obstacle.mkdir()
            self.assertIn("directory", new.fails(line))
            obstacle.rmdir()
            self.assertIn(new.name, self.health())
            assert_unharmed()
        self.assertIn("an earlier join", new.fails(f"{line} --base-port 9200"))

        # Before the services start.
        new.run("mount --bind -o ro /etc/systemd/system /etc/systemd/system")
        self.assertIn("systemctl enable", new.fails(line))
        new.run("umount /etc/systemd/system")
        assert_unharmed()

        # In the last stage of startup, when the node has replicated both logs.
        self.assertIn("9102", new.fails(f"ATOLL_LISTEN_SSH={first.address}:9102 atoll node start"))
        assert_unharmed()

        new.run(f"{line.removesuffix('--region eu')} --peer https://{first.address}")
        self.wait_until_ready(new)
        wait_until(lambda: self.voters() == 3)
        self.assertIn("no_leader_ms = 9000", new.run("cat /var/lib/atoll/inherited.toml").stdout)

    def test_a_region_is_bootstrapped_again_after_losing_its_only_node(self):
        first, unstarted = self.create_cluster(), self.machine()
        joined = unstarted.run(self.join_line("us").replace("--enable", "--no-start"))
        self.assertIn(f"{unstarted.name} at {unstarted.address}:9103", joined.stderr)
        self.assertEqual(self.enabled_services(unstarted), [])
        first.run(f"atoll cluster remove-node --force {unstarted.name}")
        self.assertIn("atoll node reset", unstarted.fails("atoll node start --config /var/lib/atoll/node.toml"))
        lost = self.join("us")
        self.assert_runs_sandboxes(lost)

        self.back_up()
        complete = (first.var_lib / "backup").read_bytes()
        lost.run("systemctl stop atoll-node")
        self.assertIn("region us", self.back_up(status=1).stderr)
        self.assertEqual((first.var_lib / "backup").read_bytes(), complete)
        options = "--passphrase-file <(echo passphrase) --region eu --dry-run"
        first.run(f"atoll cluster restore /var/lib/backup.incomplete {options}")

        # This time, the replacement joins before the lost node is removed.
        replacement = self.machine()
        with replacement.spawn(self.join_line("us")) as joining:
            wait_until(lambda: replacement.name in self.health())
            first.run(f"atoll cluster remove-node --force {lost.name}")
            self.assertIn("is ready in region us", joining.communicate()[1])
        self.assert_runs_sandboxes(replacement)

        self.assertIn("atoll node reset", lost.fails("atoll node start"))
        self.assertIn("atoll node reset", lost.fails(self.join_line("eu")))
        self.assertIn("--yes", lost.fails("atoll node reset"))
        lost.run("atoll node reset --yes")
        self.assert_runs_sandboxes(self.join("ap", lost))

    def test_a_node_runs_from_environment_variables_without_a_file(self):
        self.create_cluster()
        new = self.machine()
        new.run("rm /etc/atoll/node.toml")
        new.environment |= {
            "ATOLL_NAME": new.name,
            "ATOLL_REGION": "us",
            "ATOLL_DATA_DIR": "/var/lib/atoll",
            "ATOLL_LISTEN_SSH": f"{new.address}:9102",
            "ATOLL_LISTEN_MESH": f"{new.address}:9103",
            "ATOLL_RUNTIME_SEEDS": "/var/cache/atoll/base/atoll-base.oci",
            "ATOLL_RUNTIME_NODE_USER": "atoll",
            "ATOLL_JOIN_TOKEN": self.admin.run("atoll cluster token create").stdout.strip(),
        }
        for command in ("runner", "node join --config /etc/atoll/node.toml"):
            process = new.spawn(f"exec systemd-cat atoll {command}")
            self.addCleanup(process.communicate)
            self.addCleanup(process.terminate)
        self.wait_until_ready(new)
        wait_until(lambda: "node serves" in new.journal())
        self.assert_runs_sandboxes(new)
        url = new.run(f"atoll sandbox url {new.name} 8000").stdout
        self.assertIn("/preview/", url, "the node inherits preview_paths")

    def assert_runs_sandboxes(self, node):
        node.environment["DAYTONA_API_KEY"] = self.key
        node.run(f"atoll sandbox create --name {node.name}")
        self.assertEqual(self.admin.run(f"atoll sandbox exec {node.name} 'echo up'").stdout.strip(), "up")
