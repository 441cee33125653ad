"""A cluster is built from the printed commands, used from another machine, and replaced node by node."""

import json
import os
import shutil
import subprocess
from urllib.request import Request, urlopen

from daytona import CreateSandboxFromSnapshotParams, Daytona, DaytonaConfig, VolumeMount
from machines import TIMEOUT_S, WORK, ClusterTest, wait_until


class Lifecycle(ClusterTest):
    def test_five_nodes_in_two_regions_are_joined_and_replaced(self):
        first = self.create_cluster()
        self.assertIn("sudo atoll cluster init --enable", first.install_output)
        self.assertNotRegex(first.install_output, "(?m)^wrong.*runner")
        os.environ["SSL_CERT_FILE"] = shutil.copy(first.var_lib / "atoll/ca.pem", WORK)
        nodes = {first: "eu"} | {self.join(region): region for region in ("eu", "eu", "us", "us")}
        self.assertEqual(self.regions(), {"eu": 3, "us": 2})
        wait_until(lambda: self.voters() == 5)

        sandboxes = {self.create_and_use(node, nodes): region for node, region in nodes.items()}
        self.check_strict_drain()
        nodes = {self.replace(node, region): region for node, region in nodes.items()}
        for sandbox in sandboxes:
            self.assertEqual(self.read_file(self.sdk(self.admin).get(sandbox)), sandbox)
        self.assertIn("in 2 regions", self.back_up("--disks").stdout)

        self.admin = next(iter(nodes))
        in_us = [sandbox for sandbox, region in sandboxes.items() if region == "us"]
        self.remove_us([node for node, region in nodes.items() if region == "us"], in_us)
        self.assertIn("5 sandboxes in 1 regions", self.back_up("--disks").stdout)
        restore = "atoll cluster restore /var/lib/backup --passphrase-file <(echo passphrase) --region eu --dry-run"
        wait_until(lambda: self.back_up("--disks") and "would restore 5 sandboxes" in self.admin.run(restore).stdout)

    def sdk(self, node):
        return Daytona(DaytonaConfig(api_key=self.key, api_url=f"https://{node.address}:9101/api"))

    def read_file(self, sandbox):
        return sandbox.process.exec("cat index.html").result.strip()

    def create_and_use(self, creator, nodes):
        sandbox = self.sdk(creator).create(CreateSandboxFromSnapshotParams(auto_stop_interval=0), timeout=TIMEOUT_S)
        sandbox.process.exec(f"printf {sandbox.id} >index.html; python3 -m http.server 8000 >/dev/null 2>&1 &")
        sandbox.process.exec("curl --retry 60 --retry-delay 1 --retry-connrefused localhost:8000")
        for node in nodes:
            remote = self.sdk(node).get(sandbox.id)
            link = remote.get_preview_link(8000)
            self.assertIn(f"//{node.address}:", link.url)
            private = Request(link.url, headers={"x-daytona-preview-token": link.token})
            for request in (private, remote.create_signed_preview_url(8000).url):
                with urlopen(request, timeout=TIMEOUT_S) as response:
                    self.assertEqual(response.read().decode(), sandbox.id)
            options = f"-nq -F none -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile={WORK}/known_hosts"
            ssh = f"ssh {options} -p 9102 -l {remote.create_ssh_access().token} {node.address} cat index.html"
            self.assertEqual(subprocess.check_output(ssh.split(), text=True, timeout=TIMEOUT_S), sandbox.id)
        return sandbox.id

    def check_strict_drain(self):
        sdk = self.sdk(self.admin)
        volume = sdk.volume.create("data")
        mount = VolumeMount(volume_id=volume.id, mount_path="/data")
        # Paused memory cannot move on the shared kernel.
        self.admin.run("atoll cluster isolation gvisor --minimum shared-kernel")
        params = CreateSandboxFromSnapshotParams(
            name="held", volumes=[mount], labels={"atoll/isolation": "shared-kernel"}
        )
        sandbox = sdk.create(params, timeout=TIMEOUT_S)
        owner = json.loads(self.admin.run("atoll sandbox info held --output json").stdout)["runnerId"]
        self.assertIn("and 1 volumes to move", self.admin.run(f"atoll node drain --strict --dry-run {owner}").stdout)
        sandbox.pause()
        self.assertIn("partly drained", self.admin.run(f"atoll node drain {owner}").stdout)
        reasons = self.admin.fails(f"atoll node drain --strict {owner}")
        self.assertIn(f"sandbox held ({sandbox.id}): it is paused", reasons)
        self.assertIn(f"volume data ({volume.id}): a sandbox that mounts it", reasons)
        self.delete(sandbox.id)
        self.admin.run(f"atoll node drain --strict {owner}; atoll node uncordon {owner}")
        sdk.volume.delete(volume)

    def delete(self, sandbox):
        self.admin.run(f"atoll sandbox delete {sandbox}")
        wait_until(lambda: sandbox not in self.admin.run("atoll sandbox list --output json").stdout)

    def replace(self, old, region):
        self.admin = self.join(region)
        self.admin.environment["DAYTONA_API_KEY"] = self.key
        self.retire(old)
        return self.admin

    def retire(self, node):
        self.admin.run(f"atoll node leave {node.name}")
        node.run("atoll node reset --yes")
        self.assertNotIn("atl", node.run("ip link").stdout)
        self.assertEqual(self.enabled_services(node), [])
        self.assertEqual(node.run("find /var/lib/atoll -type f -size +0").stdout, "")

    def remove_us(self, nodes, sandboxes):
        """Follows the manual: sandboxes move to another region as snapshots."""
        sdk = self.sdk(self.admin)
        self.assertIn("still has nodes", self.admin.fails("atoll region remove us"))
        for sandbox in sandboxes:
            sdk.get(sandbox).create_snapshot(f"saved-{sandbox}", timeout=TIMEOUT_S)
            self.delete(sandbox)
        for node in nodes:
            self.retire(node)
        self.assertEqual(self.regions(), {"eu": 3, "us": 0})
        self.back_up("--disks")
        self.admin.run("atoll sandbox list; atoll volume list; atoll region remove us")
        self.assertEqual(self.regions(), {"eu": 3})
        for sandbox in sandboxes:
            copy = sdk.create(CreateSandboxFromSnapshotParams(snapshot=f"saved-{sandbox}"), timeout=TIMEOUT_S)
            self.assertEqual(self.read_file(copy), sandbox)
