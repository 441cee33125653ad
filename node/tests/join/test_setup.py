"""Commands that run on a machine before its services do."""

from machines import ClusterTest


class Setup(ClusterTest):
    def test_init_without_enable_starts_nothing(self):
        machine = self.machine()

        created = machine.run("atoll cluster init --config /etc/atoll/node.toml")

        self.assertIn("Created the cluster", created.stderr)
        self.assertEqual(machine.run("ls /run/enabled").stdout, "")
        self.assertEqual(machine.run("systemctl is-active atoll-node atoll-runner").stdout.split(), ["inactive"] * 2)
        self.assertEqual(machine.run("ss --no-header --listening --tcp --udp --unix").stdout, "")
