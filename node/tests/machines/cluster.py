"""Base classes for tests on machines."""

import json
import re
import unittest

from .debian import DebianMachine
from .host import wait_until
from .overlay import ClientMachine

SERVICES = ["atoll-node", "atoll-runner"]


class MachineTest(unittest.TestCase):
    # Shared layers are not on a machine's disk, so tests of power cuts should turn this off.
    shares_layers = True

    def boot(self, machine):
        """Boots a new machine, and destroys it after the test."""
        self.addCleanup(machine.destroy)
        machine.boot()
        return machine

    def clean_machine(self, debian=12):
        return self.boot(DebianMachine(debian))

    def machine(self, debian=12):
        machine = DebianMachine.installed(debian)
        if self.shares_layers:
            machine.share_layers()
        return self.boot(machine)

    def client_machine(self):
        return self.boot(ClientMachine())

    def enabled_services(self, machine):
        return [unit for unit in SERVICES if machine.attempt(f"systemctl is-enabled {unit}").returncode == 0]


class ClusterTest(MachineTest):
    """Runs administrative commands on the machine `admin`."""

    def create_cluster(self, variables="", region="eu"):
        self.admin = self.machine()
        self.key = self.admin.output(f"{variables} atoll cluster init --enable --isolation gvisor --region {region}")
        self.wait_until_unpacked(self.admin)
        return self.admin

    def wait_until_unpacked(self, node):
        """On a busy host, unpacking the default snapshot would delay the first sandbox beyond its deadline."""
        wait_until(lambda: "the base image is unpacked" in node.journal(), interval_s=1)

    def join_line(self, region):
        created = self.admin.run("atoll cluster token create")
        line = re.search("sudo atoll node join .*", created.stderr)[0]
        command = line.rpartition(" ")[0]
        self.assertEqual(command, f"sudo atoll node join --enable --token {created.stdout.strip()} --region")
        return f"{command} {region}"

    def join(self, region, machine=None):
        machine = machine or self.machine()
        machine.run(self.join_line(region))
        self.assertEqual(self.enabled_services(machine), SERVICES)
        self.wait_until_ready(machine)
        return machine

    def wait_until_ready(self, machine):
        wait_until(lambda: self.health().get(machine.name) == "ready")

    def status(self):
        return json.loads(self.admin.run("atoll cluster status --output json").stdout)

    def faults(self, status=None):
        """Returns the cluster's warnings, except for the reminder that every new cluster has."""
        warnings = (status or self.status()).get("warnings", [])
        return [warning for warning in warnings if warning["title"] != "No backups are scheduled"]

    def health(self):
        return {node["name"]: node["health"] for node in self.status()["nodes"]}

    def voters(self):
        return next(len(group["voters"]) for group in self.status()["groups"] if group["name"] == "cluster")

    def regions(self):
        listed = json.loads(self.admin.run("atoll region list --output json").stdout)
        return {region["name"]: region["nodes"] for region in listed}

    def pause(self, sandbox):
        """Repeats the request while the memory is being replicated, which can take longer than one request waits."""

        def is_saved():
            result = self.admin.attempt(f"atoll sandbox pause {sandbox}")
            if result.returncode:
                self.assertIn("the sandbox is paused, but its memory", result.stderr, self.admin.recent_log())
            return result.returncode == 0

        wait_until(is_saved, description=f"the memory of {sandbox} is replicated")

    def back_up(self, options="", status=0):
        command = f"atoll cluster backup /var/lib/backup --passphrase-file <(echo passphrase) {options}"
        return self.admin.run(command, status)
