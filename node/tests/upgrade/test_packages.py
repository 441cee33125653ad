"""install.sh upgrades a single node from the previous release's package or tarball."""

from machines import INSTALL
from releases import PREVIOUS, ReleasesTest
from test_install import ARCH, DEPENDENCIES, VERSION


class Packages(ReleasesTest):
    def upgrade(self, machine):
        machine.run("atoll cluster init --enable --isolation shared-kernel --region eu")
        machine.eventually("atoll sandbox create --name old")
        machine.eventually("atoll sandbox exec old 'echo kept >note; setsid nohup sleep 7777 >/dev/null 2>&1 &'")
        state = "atoll sandbox exec old 'cat note; pgrep -x sleep'; cat /etc/atoll/node.toml"
        before = machine.eventually(state)
        self.assert_runs(machine, PREVIOUS)

        machine.run(INSTALL)

        self.assert_runs(machine, VERSION)
        self.assertEqual(machine.eventually(state), before)
        self.assertIn("shared-kernel", machine.output("atoll cluster isolation"))
        self.assertEqual(machine.eventually("atoll run -- echo new"), "new")

    def test_package_upgrade_keeps_sandboxes_running(self):
        machine = self.released_machine()
        self.upgrade(machine)

        machine.run(f"sed 's/^VERSION=.*/VERSION={PREVIOUS}/' /srv/release/install.sh >older.sh")
        self.assertIn("--allow-downgrade", machine.fails("sh older.sh --from /srv/release"))

    def test_tarball_upgrade_keeps_sandboxes_running(self):
        machine = self.clean_machine(13)
        machine.run(f"""{DEPENDENCIES}
            tar -C / -xzf /srv/{PREVIOUS}/*.tar.gz; systemd-sysusers; systemd-tmpfiles --create atoll.conf
            tar -C / -xf /srv/release/atoll-base-*-{ARCH}.tar; /usr/lib/atoll-base/activate
            cp /etc/atoll/node.toml.example /etc/atoll/node.toml; systemctl daemon-reload""")
        self.upgrade(machine)
