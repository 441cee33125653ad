"""Runs the commands of the installation page and of the production checklist."""

import json
import re
import shutil
import unittest
from pathlib import Path

from machines import WORK, BindMount, ClusterTest, release_directory, wait_until

DOCS = Path(__file__).parents[3] / "docs"


def shell_blocks(page):
    return re.findall(r"^```sh\n(.*?)^```", (DOCS / page).read_text(), re.DOTALL | re.MULTILINE)


def install_example(start):
    [block] = [block for block in shell_blocks("get-started/install.md") if block.startswith(start)]
    return block


class ManualTest(ClusterTest):
    def setUp(self):
        self.storage = WORK / "checklist-backups"
        self.storage.mkdir()
        self.addCleanup(shutil.rmtree, self.storage)

    def boot(self, machine):
        """Gives each machine the network storage, sudo, and the release's files in root's home directory."""
        machine.bind_mounts.append(BindMount(self.storage, "/var/backups/atoll", "rw"))
        super().boot(machine)
        machine.run("""echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/assume-yes
            apt-get install --no-install-recommends openssl sudo
            ln -s /srv/release/* .""")
        return machine

    def test_the_manual_leads_from_clean_machines_through_the_checklist(self):
        self.install_three_nodes()
        *steps, enable_domain = shell_blocks("operate/production.md")

        output = "\n".join(self.admin.output(step) for step in steps)

        self.assertEqual(len(list(self.storage.glob("*.backup"))), 1)
        self.assertEqual(self.admin.output("stat --format %a passphrase.txt"), "600")
        self.assert_key_runs_sandboxes_only(re.search(r"^dtn_\w+$", output, re.MULTILINE)[0])

        # A test must not order a certificate from a public CA. The `domain` suite covers ACME.
        without_acme, replaced = re.subn(r"--email \S+", "--no-acme", enable_domain)
        self.assertEqual(replaced, 1)
        self.admin.run(without_acme)

        domain = json.loads(self.admin.output("atoll cluster domain status --output json"))
        self.assertIn(self.admin.address, [record["value"] for record in domain["records"]])

    def install_three_nodes(self):
        self.admin, *others = [self.clean_machine() for _ in range(3)]
        self.admin.run(install_example("openssl dgst"))
        self.assertEqual(self.admin.output(install_example("sudo sh install.sh init")).splitlines()[-1], "hello")
        for node in others:
            token = self.admin.output("sudo atoll cluster token create")
            node.run(install_example("sudo sh install.sh join").replace("TOKEN", token))
            self.wait_until_unpacked(node)
        wait_until(lambda: self.voters() == 3 and not self.faults(), description="three nodes vote")

    def assert_key_runs_sandboxes_only(self, key):
        self.assertIn("gVisor", self.admin.output(f"atoll run --api-key {key} -- sudo dmesg"))
        self.assertIn("administrator", self.admin.fails(f"atoll cluster check --api-key {key}"))

    def test_the_manual_installs_offline(self):
        machine = self.clean_machine(13)

        machine.run(install_example("sh install.sh download"))
        machine.run("find . -maxdepth 1 -type l -delete")
        machine.run(install_example("sudo sh atoll-release/install.sh"))

        self.wait_until_unpacked(machine)
        self.assertEqual(machine.output("atoll run -- echo hello"), "hello")

    @unittest.skipUnless(any(release_directory().glob("atoll-base_*_amd64.deb")), "the example names amd64 packages")
    def test_the_manual_installs_packages_without_the_script(self):
        machine = self.clean_machine()

        machine.run(install_example("apt install"))
        machine.run(shell_blocks("operate/create-cluster.md")[0])

        self.wait_until_unpacked(machine)
        self.assertIn("gVisor", machine.output("atoll run -- sudo dmesg"))

    @unittest.skipUnless(any(release_directory().glob("atoll-base-*-amd64.tar")), "the example names amd64 tarballs")
    def test_the_manual_installs_tarballs_without_the_script(self) -> None:
        machine = self.clean_machine()
        machine.run("apt-get install --no-install-recommends ca-certificates e2fsprogs iproute2 iptables nftables")

        machine.run(install_example("tar -C /"))
        machine.run(shell_blocks("operate/create-cluster.md")[0])

        self.wait_until_unpacked(machine)
        self.assertIn("gVisor", machine.output("atoll run -- sudo dmesg"))

    @unittest.skipUnless(any(release_directory().glob("atoll-cli-*-linux-amd64.tar.gz")), "there is no amd64 client")
    def test_the_manual_unpacks_the_client(self) -> None:
        machine = self.clean_machine()
        [unpack] = [block for block in shell_blocks("get-started/install-cli.md") if "tar -C" in block]

        machine.run(unpack)

        self.assertIn("atoll ", machine.output("~/.local/bin/atoll --version"))
