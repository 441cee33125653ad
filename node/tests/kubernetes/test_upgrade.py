"""The previous release's chart and image are upgraded in place."""

from cluster import TIMEOUT_S, is_ready, wait_until
from machines import WORK
from release import CHART, WAIT, ReleaseTest


class Upgrade(ReleaseTest):
    images = ["previous", "current"]
    api_url = "http://atoll.default.svc.cluster.local:9100/api"

    def wait_for_ready_pods(self, count):
        wait_until(lambda: sum(map(is_ready, self.pods("atoll").values())) == count, f"{count} nodes are ready")

    def pod_identities(self):
        pods = self.pods("atoll").values()
        return {(pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]) for pod in pods}

    def test_upgrade_keeps_the_cluster_and_its_data(self):
        self.helm(f"install atoll {WORK}/previous/helm/atoll --set region=eu,basePort=9200 {WAIT}")
        self.read_credentials()
        self.wait_until_healthy()
        names = [f"sandbox-{number}" for number in range(3)]
        for name in names:
            self.atoll(f"sandbox create {name} --auto-stop 0")
            self.eventually(f"sandbox exec {name}", f"echo {name} >~/file")
        before, nodes, pods = self.cluster(), self.node_ids(), self.pod_identities()

        upgrade = f"upgrade atoll {CHART} --reset-then-reuse-values"
        self.assertIn("Set httpsOnly=true", self.helm(upgrade, check=False).stderr)
        self.helm(f"{upgrade} --set httpsOnly=false")
        self.kubectl(f"rollout status deployment atoll-agent --timeout {TIMEOUT_S - 10}s")
        self.wait_until_healthy()
        self.assertEqual(self.pod_identities(), pods)

        for machine, pod in self.pods("atoll").items():
            self.eventually(f"node drain --strict {machine}")
            self.kubectl(f"delete pod {pod['metadata']['name']}")
            self.wait_for_ready_pods(3)
            self.eventually(f"node uncordon {machine}")
            self.wait_until_healthy()
        self.assertEqual(self.node_ids(), nodes)
        wait_until(lambda: self.cluster()["version"] > before["version"], "the cluster uses the new version")

        self.drain("m1")
        self.kubernetes.delete_machine("m1")
        self.kubernetes.add_machine("m1")
        self.wait_until_healthy()
        self.assertNotEqual(self.node_ids()["m1"], nodes["m1"])

        # The disks also outlive the release.
        for name in names:
            self.eventually(f"sandbox stop {name}")
        self.helm(f"uninstall atoll --cascade foreground {WAIT}")
        self.helm(f"install atoll {CHART} --set region=eu,basePort=9200,httpsOnly=false {WAIT}")
        self.wait_until_healthy()

        self.assertEqual(self.cluster()["clusterId"], before["clusterId"])
        for name in names:
            self.assert_has_file(name)
