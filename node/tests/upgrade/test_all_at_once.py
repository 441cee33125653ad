"""The manual's upgrade of a cluster that is older than the previous release."""

from machines import INSTALL, wait_until
from releases import PACKAGES, ReleasesTest
from test_install import VERSION

OLDER = list(PACKAGES)[-2]


class AllAtOnce(ReleasesTest):
    def test_nodes_wait_for_each_other_and_then_refuse_an_old_node(self):
        first, second, last = nodes = [self.released_machine(OLDER) for _ in range(3)]
        self.admin = first
        first.run("atoll cluster init --enable --isolation gvisor --region eu")
        self.join("eu", second)
        self.join("eu", last)
        wait_until(lambda: self.voters() == 3, description="three nodes vote")
        first.eventually("atoll sandbox create --name old")
        first.eventually("atoll sandbox exec old 'echo kept >note; setsid nohup sleep 7777 >/dev/null 2>&1 &'")
        state = "atoll sandbox exec old 'cat note; pgrep -x sleep'"
        before = first.eventually(state)

        for node in nodes:
            node.run("systemctl stop atoll-node")
        for node in nodes:
            node.run(INSTALL)
        for node in first, second:
            node.run("systemctl start --no-block atoll-node")

        first.eventually(f"{{ atoll sandbox list 2>&1 || true; }} | grep -w {last.name} | grep -vw {second.name}")
        self.assertIn(last.name, first.output("atoll cluster upgrade-status"))
        last.run("systemctl start atoll-node")
        self.wait_until_upgraded()
        self.assertEqual(first.eventually(state), before)
        for node in nodes:
            self.assert_runs(node, VERSION)

        # An old node would reject the token's regions before it asks the cluster.
        join = self.join_line("eu").removesuffix(".eu")
        self.assertIn("install that release on this machine", self.released_machine(OLDER).fails(join))
        self.assertEqual(len(self.health()), 3)
