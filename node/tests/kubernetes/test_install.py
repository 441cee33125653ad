"""A new release of the chart, and what happens to its machines. The tests share the release, and run in order."""

import json
import shlex

from cluster import is_ready, wait_until
from release import CHART, WAIT, ReleaseTest

SERVICE = "atoll.default.svc.cluster.local"


class Install(ReleaseTest):
    api_url = f"https://{SERVICE}:9101/api"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.helm(f"install atoll {CHART} --set service.host={SERVICE} {WAIT}")
        cls.read_credentials()
        cls.cluster_id = cls.cluster()["clusterId"]

    def setUp(self):
        self.wait_until_healthy()
        self.assertEqual(self.cluster()["clusterId"], self.cluster_id)

    def test_1_one_install_creates_one_cluster_on_gvisor(self):
        machines = self.kubernetes.running_machines()
        founders = [machine for machine in machines if (machine.var_lib / "atoll.runner/first-key").exists()]
        self.assertEqual(len(founders), 1)
        self.assertEqual(
            {(machine.var_lib / "atoll/ca.pem").read_text() for machine in machines}, {self.ca.read_text()}
        )
        self.assertIn("gVisor", self.eventually("run -- dmesg"))
        # The later tests need sandboxes whose paused memory cannot move.
        self.eventually("cluster isolation shared-kernel")

    def test_2_the_service_carries_the_api_previews_and_ssh(self):
        address = self.get("service atoll")["spec"]["clusterIP"]
        self.create_sandbox("web", self.machine_names()[0])
        self.atoll("service set web httpd --port 8000", "httpd -f -p 8000 -h ~")
        url = self.atoll("sandbox url web 8000").stdout.strip()
        ssh = shlex.split(self.atoll("sandbox ssh-token create web").stdout)
        self.assertTrue(any(word.endswith(f"@{SERVICE}") for word in ssh), ssh)
        ssh_options = [
            "-F",
            "none",
            "-o",
            "StrictHostKeyChecking=accept-new",
            "-o",
            f"UserKnownHostsFile={self.ca}.ssh",
        ]

        responders = set()
        # kube-proxy picks a node at random for each connection.
        for _ in range(60):
            responders |= {node["name"] for node in self.cluster()["nodes"] if node["self"]}
            preview = [
                "curl",
                "-fsS",
                "--cacert",
                self.ca,
                "--connect-to",
                f"::{address}:9101",
                f"{url.rstrip('/')}/file",
            ]
            self.assertEqual(self.client(*preview).stdout, "web\n")
            self.assertEqual(self.client("ssh", *ssh_options, *ssh[1:], "cat ~/file").stdout, "web\n")
            if len(responders) == 3:
                break
        self.assertEqual(sorted(responders), self.machine_names())
        self.atoll("sandbox delete web")

    def test_3_replacing_every_machine_keeps_the_files_and_the_quorum(self):
        first, second, third = self.machine_names()
        before, sandboxes = self.node_ids(), []
        volume = self.atoll("volume create shared").stdout.split()[0]
        self.create_sandbox("writer", volumes=[{"volumeId": volume, "mountPath": "/data"}])
        for machine in before:
            for state, command in [("running", None), ("stopped", "stop"), ("paused", "pause")]:
                sandboxes.append(f"{state}-{machine}")
                # Without periodic checkpoints, only the drain can save a running sandbox's file.
                self.create_sandbox(sandboxes[-1], machine, labels={"atoll/checkpoint-interval": "0"})
                if command:
                    self.atoll(f"sandbox {command} {sandboxes[-1]}")

        def retire(machine):
            self.eventually("sandbox exec writer", f"echo {machine} >/data/{machine}")
            # Paused memory on the shared kernel cannot move, and would hold up the drain.
            self.eventually(f"sandbox start paused-{machine}")
            self.drain(machine)
            self.assertNotIn(machine, self.node_ids())
            self.kubernetes.delete_machine(machine)
            # These need the quorums of the cluster's and the region's Raft groups.
            self.eventually(f"key create without-{machine}")
            self.eventually(f"sandbox label writer without={machine}")

        # The replacement has the same name and address.
        retire(first)
        self.kubernetes.add_machine(first)
        self.wait_until_healthy()
        # The replacement has another name and address.
        retire(second)
        self.kubernetes.add_machine("m4")
        self.wait_until_healthy()
        # The replacement is added first, as in a surge upgrade.
        self.kubernetes.add_machine("m5")
        self.wait_until_healthy()
        retire(third)
        self.wait_until_healthy()

        self.assertFalse(set(before.values()) & set(self.node_ids().values()))
        self.assertEqual(self.cluster()["clusterId"], self.cluster_id)
        for name in sandboxes:
            if name.startswith("running"):
                self.assertEqual(json.loads(self.eventually(f"api sandbox/{name}"))["state"], "started")
            self.assert_has_file(name)
            self.atoll(f"sandbox delete {name}")
        self.assertEqual(self.eventually("sandbox exec writer", "cat /data/m*").split(), [first, second, third])
        self.atoll("sandbox delete writer")

    def test_4_a_drain_waits_for_files_that_have_no_replica(self):
        machine, other, _ = self.machine_names()
        before = self.node_ids()
        parent = self.create_sandbox("parent", machine)
        self.create_sandbox("linked", linkedSandbox=parent["id"], autoDeleteInterval=0)

        self.assertNotEqual(self.drain(machine, timeout_s=20, check=False).returncode, 0)
        self.wait_for_log(machine, "these objects still depend on it")
        self.assertIn("disruption budget", self.drain(other, timeout_s=10, check=False).stderr)
        self.kubectl(f"uncordon {machine} {other}")

        self.wait_until_healthy()
        self.assertEqual(self.node_ids(), before)
        self.assert_has_file("linked")
        self.atoll("sandbox delete parent")

    def test_5_a_drained_machine_rejoins_with_a_single_use_token(self):
        machine, other, _ = self.machine_names()
        before = self.node_ids()
        self.create_sandbox("kept", machine)
        self.drain(machine)
        self.assertNotIn(machine, self.node_ids())

        # Bypassing the disruption budget does not shrink the cluster further.
        self.kubectl(f"cordon {other}")
        self.kubectl(f"delete pod {self.pods('atoll-agent')[other]['metadata']['name']} --wait=false")
        self.wait_for_log(other, "waiting for 2 other nodes to be ready")
        self.kubectl(f"uncordon {other}")

        disk = self.kubernetes.machines[machine]
        wait_until(lambda: not disk.has_node(), "the node that left is erased")
        self.kubectl(f"uncordon {machine}")
        _, token, peer = disk.next_instruction().split()
        self.wait_until_healthy()

        self.assertNotEqual(self.node_ids()[machine], before[machine])
        self.assertEqual(self.node_ids()[other], before[other])
        self.assert_has_file("kept")
        self.atoll("sandbox delete kept")
        join = f"node join --no-start --region local --name extra --base-port 9200 --peer {peer} --token {token}"
        refusal = self.atoll(f"{join} --data-dir {self.kubernetes.directory}/extra", check=False).stderr
        self.assertIn("has been used up", refusal)

    def test_6_machines_that_vanish_are_replaced(self):
        first, second, _ = self.machine_names()
        for machine, replacement in [(first, first), (second, "m6")]:
            before, name = self.node_ids(), f"on-{machine}"
            self.create_sandbox(name, machine)
            self.eventually(f"api -X POST sandbox/{name}/backup")

            self.kubernetes.delete_machine(machine)
            self.kubernetes.add_machine(replacement)

            wait_until(lambda: before[machine] not in self.node_ids().values(), "the lost node is removed")  # noqa: B023
            self.wait_until_healthy()
            self.assert_has_file(name)
            self.atoll(f"sandbox delete {name}")

    def test_7_a_lost_node_with_the_only_copy_waits_for_the_operator(self):
        machine = self.machine_names()[0]
        lost = self.node_ids()[machine]
        self.create_sandbox("only-here", machine, labels={"atoll/on-node-loss": "keep"})

        self.kubernetes.delete_machine(machine)
        self.kubernetes.add_machine(machine)

        self.wait_for_log(machine, "some of its data has no other replica")
        self.assertEqual(self.node_ids()[machine], lost)
        self.eventually(f"cluster remove-node --force {lost}")
        self.wait_until_healthy()

    def test_8_empty_disks_never_create_a_second_cluster(self):
        names = self.machine_names()
        for name in names:
            self.kubernetes.delete_machine(name)
        # Even the machine that created the cluster returns, and a new release names it as the founder.
        founder = self.get("configmap atoll-state")["data"]["bootstrap"].split()[0]
        self.helm("uninstall atoll --no-hooks")
        # The DaemonSet controller would count an old pod on the returning machine as its own, and never create another.
        wait_until(lambda: not self.get("pods"), "the previous release's pods are gone")
        self.kubernetes.add_machine(founder)
        self.helm(f"install atoll {CHART} --set founder={founder}")

        self.wait_for_log(founder, "waiting for the cluster: no node is ready")
        wait_until(lambda: founder in self.pods("atoll"), "the node's pod exists")
        self.assertFalse(self.kubernetes.machines[founder].has_node())
        self.assertFalse(is_ready(self.pods("atoll-agent")[founder]))
