"""Installs nodes with a release's install.sh."""

import json
import os
import re
import subprocess
import sys
import time
import unittest

from machines import GATEWAY, INSTALL, WORK, MachineTest, release_directory
from release_server import serve

RELEASE = release_directory()
VERSION = re.search(r"^VERSION='(.+)'$", (RELEASE / "install.sh").read_text(), re.MULTILINE)[1]
ARCH = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
DEPENDENCIES = "apt-get install --yes --no-install-recommends ca-certificates e2fsprogs iproute2 iptables nftables"
FIRST_SANDBOX_MAX_S = 60
QEMU = "/usr/lib64/ld-linux-x86-64.so.2 /usr/bin/qemu-system-x86_64"


class InstallTest(MachineTest):
    def assert_runs_this_release(self, machine):
        self.assertEqual(machine.output("atoll --version"), f"atoll {VERSION}")
        for unit in ("atoll-runner", "atoll-node"):
            executable = machine.output(f"readlink /proc/$(systemctl show --property MainPID --value {unit})/exe")
            self.assertEqual(executable, "/usr/bin/atoll")

    def test_offline_init_runs_a_sandbox_on_gvisor_within_a_minute(self):
        machine = self.clean_machine(12)
        started = time.monotonic()

        key = machine.output(f"{INSTALL} init --region eu")
        kernel_log = machine.output("atoll run -- sudo dmesg")

        elapsed_s = time.monotonic() - started
        print(f"first sandbox after {elapsed_s:.0f} s ... ", end="", file=sys.stderr, flush=True)
        self.assertRegex(key, r"^dtn_\w+$")
        self.assertIn("gVisor", kernel_log)
        self.assertEqual(machine.output("ls /var/tmp | grep -c atoll-install || true"), "0")
        # An unoptimized binary takes longer to unpack the snapshot.
        if "ATOLL_ARTIFACTS" in os.environ:
            self.assertLess(elapsed_s, FIRST_SANDBOX_MAX_S)

        state = "cat /etc/atoll/node.toml /var/lib/atoll/ca.pem; atoll whoami"
        before = machine.output(state)
        repeated = machine.run(f"{INSTALL} init --region eu")
        self.assertEqual((repeated.stdout, machine.output(state)), ("", before))
        self.assertIn("atoll login ", repeated.stderr)
        self.assertIn("configured for eu", machine.fails("atoll cluster init --enable --region us"))

    def test_downloaded_package_and_tarball_form_a_cluster(self):
        first, second = self.clean_machine(13), self.clean_machine(13)
        url = self.enterContext(serve(RELEASE, GATEWAY))
        self.assertIn("install these programs first: ip", second.fails(f"{INSTALL} --format tarball"))
        second.run(DEPENDENCIES)

        first.run(f"cat /srv/release/install.sh | sh -s -- --from {url} init --region eu --isolation shared-kernel")
        token = first.output("atoll cluster token create")
        second.run(f"ATOLL_DOWNLOAD_URL={url} {INSTALL} --format tarball join --token {token}")

        nodes = json.loads(first.output("atoll api cluster"))["nodes"]
        self.assertEqual({node["name"] for node in nodes}, {first.name, second.name})
        self.assertEqual({node["region"] for node in nodes}, {"eu"})
        self.assertIn("shared-kernel", first.output("atoll cluster isolation"))
        self.assertIn("cannot be changed", second.fails(f"{INSTALL} --format deb"))
        self.assert_runs_this_release(second)

    @unittest.skipUnless(ARCH == "amd64", "atoll-vm exists only for amd64")
    def test_vm_package_is_installed_on_request_and_then_upgraded(self):
        for package_format in ("deb", "tarball"):
            with self.subTest(package_format):
                machine = self.clean_machine(13)
                machine.run(f"{DEPENDENCIES}; {INSTALL} --format {package_format} --with-vm")

                self.assertIn("Fetching atoll-vm", machine.output(f"{INSTALL} 2>&1"))
                self.assertIn("QEMU", machine.output(f"chroot /usr/lib/atoll/vm {QEMU} --version"))

    def test_damaged_release_installs_nothing(self):
        machine = self.clean_machine(12)
        package = f"atoll_{VERSION}_{ARCH}.deb"
        modified = bytearray((RELEASE / package).read_bytes())
        modified[len(modified) // 2] ^= 1
        other_key = WORK / "other.pem"
        subprocess.run(["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-out", other_key], check=True)
        signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", other_key, RELEASE / "SHA256SUMS"])
        cases = [
            ({"replaced": {package: modified}}, "does not match its signed checksum"),
            ({"replaced": {"SHA256SUMS.sig": signature}}, "is not signed by this release's key"),
            ({"interrupted": [f"atoll-base_{VERSION}_{ARCH}.deb"]}, "cannot download"),
        ]

        for damage, message in cases:
            with self.subTest(message), serve(RELEASE, GATEWAY, **damage) as url:
                self.assertIn(message, machine.fails(f"{INSTALL} --from {url} init"))
                self.assertEqual(machine.output("find / -xdev -name '*atoll*'"), "")

    def test_full_disk_leaves_the_installed_tarballs_unchanged(self):
        machine = self.clean_machine(13)
        machine.run(f"{DEPENDENCIES}; {INSTALL} --format tarball")
        outdated = "/usr/lib/atoll-base/image.oci/blobs/sha256/outdated"
        machine.run(f"touch {outdated}; mount -t tmpfs tmpfs /var/tmp")
        files = "find /etc /usr /var/cache -path '*atoll*' -type f -printf '%p %i %s\\n' | sort"
        before = machine.output(files)
        # This leaves space for the binary, but not for all files.
        machine.run("fallocate -l $(($(stat -f -c '%f * %S' /) - 2 * $(stat -c %s /usr/bin/atoll))) filler")

        error = machine.fails(INSTALL)

        self.assertEqual(machine.output(files), before)
        self.assertIn("Nothing was installed", error)
        machine.run(f"rm filler; {INSTALL}; test ! -e {outdated}")

    def test_full_cache_keeps_the_previous_default_snapshot(self):
        machine = self.clean_machine(13)
        machine.run("mount --mkdir -t tmpfs -o size=1m,mode=755 tmpfs /var/cache/atoll")
        machine.run("""cd /var/cache/atoll; mkdir -p base/packaged.oci; ln -s packaged.oci base/atoll-base.oci
            echo previous | tee base/packaged.oci/{index.json,oci-layout}""")
        snapshot = "/var/cache/atoll/base/atoll-base.oci"

        self.assertIn("No space left on device", machine.fails(INSTALL))

        self.assertEqual(machine.output(f"cat {snapshot}/index.json"), "previous")
        machine.run(f"mount -o remount,size=2g /var/cache/atoll; {INSTALL}")
        machine.run(f"diff -r {snapshot}/ /usr/lib/atoll-base/image.oci")
