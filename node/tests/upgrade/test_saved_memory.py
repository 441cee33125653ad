"""The memory that an earlier release has saved resumes after an upgrade.

The archives in node/tests/formats cannot test this, because memory is tied to a CPU model and to large binaries.
"""

from machines import INSTALL
from releases import PACKAGES, PREVIOUS, ReleasesTest

# This release includes no gVisor. The appended bytes give the operator's runsc its own digest.
WITHOUT_GVISOR = "0.3.0"
INSTALL_OWN_RUNSC = f"""dpkg-deb --extract /srv/{PREVIOUS}/*.deb files
    cp -r files/usr/lib/atoll/gvisor/* /usr/local/bin; echo own >>/usr/local/bin/runsc"""


class SavedMemory(ReleasesTest):
    def test_resumes_on_a_node_that_never_had_the_gvisor_of_the_release(self):
        for version in PACKAGES.keys() - {WITHOUT_GVISOR}:
            with self.subTest(version):
                old = self.admin = self.released_machine(version)
                key = old.output("atoll cluster init --enable --isolation gvisor --region eu")
                self.save_memory_and_upgrade()

                new = self.admin = self.join("eu")
                new.run(f"echo {key} | atoll login http://127.0.0.1:9100")
                old.run(f"atoll node leave {old.name}")
                old.cut_power()

                self.assert_processes_resume()
                new.cut_power()

    def test_resumes_after_the_operator_has_removed_their_own_runsc(self):
        node = self.admin = self.released_machine(WITHOUT_GVISOR)
        node.run(f"{INSTALL_OWN_RUNSC}; atoll cluster init --enable --region eu")
        self.save_memory_and_upgrade()

        node.eventually("ls /var/lib/atoll.runner/embedded/gvisor/*/runsc | xargs tail --quiet --bytes 4 | grep -a own")
        node.run("rm -r /usr/local/bin/{runsc,gvisor-bin}; systemctl restart atoll-runner atoll-node")

        node.eventually("atoll sandbox pause running")
        node.eventually("atoll sandbox start running")
        self.assert_processes_resume()

    def save_memory_and_upgrade(self):
        node = self.admin
        self.wait_until_unpacked(node)
        self.pids = {}
        for name in "paused", "running", "checkpointed":
            node.eventually(f"atoll sandbox create --name {name} --label atoll/isolation=gvisor")
            node.eventually(f"atoll sandbox exec {name} 'setsid nohup sleep 7777 >/dev/null 2>&1 &'")
            self.pids[name] = node.eventually(f"atoll sandbox exec {name} 'pgrep -x sleep'")
        node.run("""atoll sandbox pause paused
            atoll checkpoint create checkpointed before
            atoll sandbox exec checkpointed 'pkill -x sleep'""")
        node.run(INSTALL)
        self.wait_until_upgraded()

    def assert_processes_resume(self):
        self.admin.eventually("atoll sandbox start paused")
        self.admin.eventually("atoll api -X POST sandbox/checkpointed/checkpoints/before/restore")
        for name, pid in self.pids.items():
            self.assertEqual(self.admin.eventually(f"atoll sandbox exec {name} 'pgrep -x sleep'"), pid, name)
