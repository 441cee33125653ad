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

    def test_doctor_reports_a_file_system_on_which_creates_would_fail(self):
        machine = self.machine()
        machine.environment["ATOLL_RUNTIME_SEEDS"] = f"{machine.environment['ATOLL_CACHE_DIR']}/base/atoll-base.oci"
        doctor = "atoll doctor --config /etc/atoll/node.toml"
        self.assertIn("this machine can run sandboxes", machine.run(doctor).stdout)
        # Like NFS, ramfs does not support ID-mapped mounts.
        machine.run("mkdir /run/ramfs; mount -t ramfs ramfs /run/ramfs")

        for variable in ("ATOLL_RUNTIME_STATE_DIR", "ATOLL_RUNTIME_LAYERS_DIR"):
            with self.subTest(variable):
                report = machine.run(f"{variable}=/run/ramfs/atoll {doctor}", status=1).stdout
                self.assertRegex(report, "(?m)^wrong .*ID-mapped mount of /run/ramfs/")
                self.assertNotIn("this machine can run sandboxes", report)
                self.assertEqual(machine.run("ls -A /run/ramfs").stdout, "")
