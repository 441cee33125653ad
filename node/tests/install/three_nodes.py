"""A three-node gVisor cluster that install.sh has created."""

import json

from machines import INSTALL, ClusterTest, wait_until


class ThreeNodeTest(ClusterTest):
    def setUp(self):
        self.nodes = self.admin, self.second, self.third = self.machine(12), self.machine(12), self.machine(13)
        self.key = self.admin.output(f"{INSTALL} init --region eu")
        for node in self.nodes[1:]:
            node.run(f"{INSTALL} join --region eu --token {self.admin.output('atoll cluster token create')}")
            node.environment["DAYTONA_API_KEY"] = self.key
        for node in self.nodes:
            self.wait_until_unpacked(node)
        self.wait_until_healthy()

    def wait_until_healthy(self):
        def is_healthy():
            status = json.loads(self.admin.eventually("atoll cluster status --output json"))
            is_ready = [node["health"] for node in status["nodes"]] == ["ready"] * 3
            all_vote = all(len(group["voters"]) == 3 for group in status["groups"])
            return is_ready and all_vote and not self.faults(status)

        wait_until(is_healthy, description="three nodes are ready and vote")

    def create_sandbox(self, name, node):
        """Creates a sandbox on `node`, and saves a file that `assert_has_file` checks."""
        [node_id] = [it["id"] for it in self.status()["nodes"] if it["name"] == node.name]
        self.admin.run(f"atoll api sandbox -f name={name} -f nodeId={node_id}")
        self.assertIn("gVisor", self.admin.eventually(f"atoll sandbox exec {name} 'echo {name} >file; sudo dmesg'"))
        self.admin.run(f"atoll api -X POST sandbox/{name}/backup")

    def assert_has_file(self, name, via=None):
        self.assertEqual((via or self.admin).eventually(f"atoll sandbox exec {name} cat file"), name)

    def info(self, name):
        return json.loads(self.admin.eventually(f"atoll sandbox info {name} --output json"))
