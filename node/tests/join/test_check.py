"""`atoll cluster check` on a cluster with two regions, with one fault after another."""

import json
import signal
import subprocess
import time
from contextlib import contextmanager

from machines import ClusterTest, wait_until

STEPS = ["create", "exec", "preview", "ssh", "replica"]
# Puts the wall clock of one process a minute ahead.
FAST_CLOCK = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += 60;
    return result;
}
"""


@contextmanager
def firewall(machine, rule):
    machine.run(f"nft 'table inet test {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}'")
    try:
        yield
    finally:
        machine.run("nft delete table inet test")


class Check(ClusterTest):
    def test_a_growing_cluster_passes_and_each_fault_is_named(self):
        self.first, self.client = self.create_cluster(), self.client_machine()
        login = self.first.run("atoll cluster login-command").stdout.strip()
        self.client.run(f"{login} <<<{self.key}")
        self.single_node_passes_with_a_warning()
        self.preview_is_skipped_without_python()
        self.second, self.remote = self.join("eu"), self.machine()
        self.remote.run("ip link set eth0 mtu 1400")
        self.join("us", self.remote)
        for scenario in (
            self.healthy_cluster_passes,
            self.bad_arguments_create_nothing,
            self.drained_node_is_skipped,
            self.interrupt_deletes_the_sandboxes,
            self.closed_client_ports_are_named,
            self.path_that_drops_large_packets_is_named,
            self.wrong_clock_is_named,
            self.stopped_node_is_named,
        ):
            with self.subTest(scenario.__name__):
                scenario()

    def check(self, status, options=""):
        started = time.monotonic()
        report = json.loads(self.client.run(f"atoll cluster check --output json {options}", status).stdout)
        self.assertLess(time.monotonic() - started, 120)
        self.assertTrue(all(problem["remedy"] for problem in report["problems"]))
        self.rows = {row["name"]: row for row in report["nodes"]}
        self.links = {(link["from"], link["to"]): link for link in report["links"]}
        self.problems = "\n".join(f"{problem['severity']}: {problem['message']}" for problem in report["problems"])
        wait_until(lambda: not self.sandboxes())

    def sandboxes(self):
        return json.loads(self.first.run("atoll sandbox list --output json").stdout)

    def results(self, machine):
        return [self.rows[machine.name][step]["result"] for step in STEPS]

    def single_node_passes_with_a_warning(self):
        self.first.run("atoll cluster config set backups_optional=true")
        self.check(0)
        self.assertEqual(self.results(self.first), ["passed"] * 4 + ["skipped"])
        self.assertEqual(self.problems, "warning: Region eu cannot survive a node failure")

    def preview_is_skipped_without_python(self):
        build = "mkdir ~/app; cd ~/app; printf 'FROM atoll-base\\nUSER root\\nRUN rm /usr/bin/python3' >Dockerfile"
        self.client.run(f"{build}; atoll snapshot create no-python --dockerfile Dockerfile")
        self.check(0, "--snapshot no-python")
        self.assertEqual(self.rows[self.first.name]["preview"]["result"], "skipped")
        self.assertIn("warning: Previews were not tested", self.problems)

    def healthy_cluster_passes(self):
        self.check(0)
        self.assertEqual(self.results(self.first), ["passed"] * 5)
        self.assertEqual(self.results(self.second), ["passed"] * 5)
        self.assertEqual(self.results(self.remote), ["passed"] * 4 + ["skipped"])
        for name, row in self.rows.items():
            self.assertIn(row["via"], self.rows.keys() - {name})
            self.assertLess(abs(row["clockOffsetMs"]), 1000)
        self.assertIn(self.links["eu", "eu"]["pathMtu"], range(1460, 1501))
        self.assertIn(self.links["us", "eu"]["pathMtu"], range(1360, 1401))
        # A veth device accepts four more bytes, for a VLAN tag.
        self.assertIn(self.links["eu", "us"]["pathMtu"], range(1360, 1405))

    def bad_arguments_create_nothing(self):
        self.assertIn("no node nope", self.client.fails("atoll cluster check --node nope"))
        key = self.first.run("atoll user create user@example.org").stdout.strip()
        self.assertIn("administrator", self.first.fails(f"atoll cluster check --api-key {key}"))
        node = self.status()["nodes"][0]["id"]
        self.assertIn("administer", self.first.fails(f"atoll api sandbox -f nodeId={node} --api-key {key}"))
        self.check(1, f"--snapshot nope --node {self.first.name}")
        self.assertRegex(self.problems, f"failure: No sandbox starts on {self.first.name}: .*nope")

    def drained_node_is_skipped(self):
        self.first.run(f"atoll node drain {self.second.name}")
        try:
            self.check(0)
            self.assertEqual(self.results(self.second), ["skipped"] * 5)
            self.assertEqual(self.rows[self.first.name]["via"], self.second.name)
            self.check(1, f"--node {self.second.name}")
            self.assertIn("failure: No sandbox was tested", self.problems)
        finally:
            self.first.run(f"atoll node uncordon {self.second.name}")

    def interrupt_deletes_the_sandboxes(self):
        # The check keeps this node's sandbox while it waits for SSH.
        with firewall(self.second, "tcp dport 9102 drop"):
            command = f"exec atoll cluster check --node {self.first.name}"
            with self.client.spawn(command) as checking:
                wait_until(self.sandboxes)
                checking.send_signal(signal.SIGINT)
                self.assertEqual(checking.communicate(), ("", ""))
        self.assertEqual(checking.returncode, -signal.SIGINT)
        self.assertEqual([it for it in self.sandboxes() if it["desiredState"] != "destroyed"], [])

    def closed_client_ports_are_named(self):
        with firewall(self.second, "tcp dport 9101 reject"), firewall(self.remote, "tcp dport 9102 reject"):
            self.check(1, f"--node {self.first.name}")
        self.assertIn(f"failure: This machine cannot connect to {self.second.name}", self.problems)
        self.assertRegex(self.problems, f"failure: SSH .* through {self.remote.address}:9102")
        self.assertEqual(self.results(self.first), ["passed"] * 3 + ["failed", "passed"])

    def path_that_drops_large_packets_is_named(self):
        with firewall(self.remote, f"ip saddr {self.second.address} udp dport 9103 udp length > 1000 drop"):
            self.check(1, f"--node {self.first.name}")
        # A new connection fails entirely, because QUIC's handshake needs full packets.
        source, target = self.second.name, self.remote.name
        self.assertRegex(self.problems, f"from {source} do not reach {target}|{target} is unreachable from {source}")
        self.assertTrue(self.links["eu", "us"]["failed"])

    def wrong_clock_is_named(self):
        library = self.remote.var_lib / "clock.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"], input=FAST_CLOCK.encode(), check=True)
        self.remote.run("systemctl stop atoll-node")
        with self.remote.spawn("exec systemd-cat env LD_PRELOAD=/var/lib/clock.so atoll node start") as node:
            try:
                self.wait_until_ready(self.remote)
                self.check(1, f"--node {self.first.name}")
            finally:
                node.terminate()
        self.assertRegex(self.problems, rf"failure: The clock of {self.remote.name} is (59|60)\.\ds ahead")

    def stopped_node_is_named(self):
        self.second.run("systemctl stop atoll-node")
        wait_until(lambda: self.health()[self.second.name] == "down")
        self.check(1)
        self.assertIn(f"failure: Node {self.second.name} is down", self.problems)
        self.assertIn("failure: Region us is unreachable", self.problems)
        self.assertEqual(self.results(self.first)[:4], ["passed"] * 4)
