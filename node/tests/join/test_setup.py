"""Commands that run on a machine before its services do."""

from machines import ClusterTest


class Setup(ClusterTest):
    def test_init_without_enable_starts_nothing(self):
        machine = self.machine()

        created = machine.run("atoll cluster init --config /etc/atoll/node.toml")

        self.assertIn("Created the cluster", created.stderr)
        self.assertEqual(self.enabled_services(machine), [])
        states = machine.run("systemctl is-active atoll-node atoll-runner", status=3).stdout
        self.assertEqual(states.split(), ["inactive"] * 2)
        listeners = machine.output("ss --no-header --listening --tcp --udp --unix --processes").splitlines()
        self.assertEqual([line for line in listeners if '("systemd' not in line], [])

    def test_doctor_reports_a_file_system_on_which_creates_would_fail(self):
        machine = self.machine()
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

    def test_doctor_starts_a_test_sandbox_and_leaves_the_machine_unchanged(self):
        machine = self.machine()
        doctor = "atoll doctor --config /etc/atoll/node.toml"
        state = "ip -br link; nft list ruleset; sed -n /doctor/p /proc/self/mounts; cat /proc/sys/net/ipv4/ip_forward"
        machine.run("echo 0 > /proc/sys/net/ipv4/ip_forward")
        before = machine.run(state).stdout

        self.assertIn("started and resolved a name", machine.run(doctor).stdout)
        self.assertEqual(machine.run(state).stdout, before)

        # Only the test sandbox can find this rule.
        machine.run("nft 'table inet site { chain input { type filter hook input priority 0; udp dport 53 drop; }; }'")
        self.assertRegex(machine.run(doctor, status=1).stdout, "(?m)^wrong .*cannot resolve names")

    def test_doctor_finds_what_would_break_the_next_start(self):
        machine = self.machine()
        machine.run("ip address add 192.0.2.7/32 dev lo")
        machine.run("atoll cluster init --enable --address 192.0.2.7")
        doctor = "atoll doctor --config /etc/atoll/node.toml"

        machine.run("install -m 600 /dev/null /etc/atoll/password")
        registry = r'\n[runtime.registries.localhost]\nusername = "u"\npassword_file = "/etc/atoll/password"\n'
        machine.run(f"printf '{registry}' >> /etc/atoll/node.toml")
        self.assertRegex(machine.run(doctor, status=1).stdout, "(?m)^wrong .*cannot read /etc/atoll/password")
        machine.run("chown atoll /etc/atoll/password")
        self.assertIn("this machine can run sandboxes", machine.run(doctor).stdout)

        machine.run("ip address del 192.0.2.7/32 dev lo")
        self.assertRegex(machine.run(doctor, status=1).stdout, "(?m)^wrong .*192.0.2.7, which this machine no longer")

        for line, expected in [("zome = 1", "line 1: .*did you mean `zone`"), ("zone =", "error at line 1")]:
            machine.run(f"sed -i '1i {line}' /etc/atoll/node.toml")
            self.assertRegex(machine.run("atoll doctor", status=1).stdout, f"(?m)^wrong .*{expected}")

    def test_doctor_says_that_it_needs_root(self):
        report = self.machine().run("setpriv --reuid=65534 --regid=65534 --clear-groups atoll doctor", status=1)

        self.assertRegex(report.stdout, "(?m)^wrong .*needs root")
