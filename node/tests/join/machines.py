"""Test machines, each with its own network, host name, /etc and /var/lib, on the bridge that run.sh creates."""

import itertools
import json
import os
import re
import subprocess
import tempfile
import unittest
from functools import partial
from pathlib import Path

import dev_cluster

TIMEOUT_S = 400
WORK = tempfile.TemporaryDirectory(prefix="atoll-join-")
NUMBERS = itertools.count(1)

wait_until = partial(dev_cluster.wait_until, description="the condition holds", timeout_s=TIMEOUT_S, interval_s=0.3)


class Machine:
    def __init__(self):
        number = next(NUMBERS)
        self.name, self.address = f"m{number}", f"192.0.2.{number}"
        self.var_lib = Path(WORK.name, self.name)
        self.var_lib.mkdir()
        self.environment = {
            "PATH": f"/run/bin:{os.environ['PATH']}",
            "HOME": "/var/lib/root",
            "ATOLL_BINARY": os.environ["ATOLL_BINARY"],
            "ATOLL_CACHE_DIR": os.environ.get("ATOLL_CACHE_DIR", "/var/cache/atoll"),
            # These only save time and memory.
            "ATOLL_RUNTIME_LAYERS_DIR": f"{WORK.name}/layers",
            "ATOLL_RUNTIME_PARKED": "0",
        }
        command = ["unshare", "--net", "--mount", "--uts", "sh", "-c", "echo; read -r _"]
        self.init = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.init.stdout.readline()
        link = f"ip link add {self.name} master lan up type veth peer name eth0 netns {self.init.pid}"
        subprocess.run(link.split(), check=True)
        install = Path(__file__).with_name("install.sh")
        self.install_output = self.run(f"{install} {self.var_lib} {self.name} {self.address}").stdout

    def spawn(self, script, interactive=False):
        command = ["nsenter", f"--target={self.init.pid}", "--net", "--mount", "--uts", "bash", "-ec", script]
        stdin = subprocess.PIPE if interactive else subprocess.DEVNULL
        pipes = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, env=self.environment, text=True, start_new_session=True, **pipes)

    def run(self, script, status=0):
        process = self.spawn(script)
        stdout, stderr = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == status, f"{self.name}: {script}\n{stdout}{stderr}\n{self.journal()[-4000:]}"
        return subprocess.CompletedProcess(script, status, stdout, stderr)

    def fails(self, script):
        return self.run(script, status=1).stderr

    def journal(self):
        path = self.var_lib / "journal"
        return path.read_text() if path.exists() else ""

    def destroy(self):
        self.run("atoll node reset --yes")
        self.init.communicate()


class ClusterTest(unittest.TestCase):
    """Runs administrative commands on the machine `admin`."""

    def machine(self):
        machine = Machine()
        self.addCleanup(machine.destroy)
        return machine

    def create_cluster(self, variables=""):
        self.admin = self.machine()
        self.key = self.admin.run(f"{variables} atoll cluster init --enable --region eu").stdout.strip()
        return self.admin

    def join_line(self, region):
        created = self.admin.run("atoll cluster token create")
        line = re.search("sudo atoll node join .*", created.stderr)[0]
        self.assertEqual(line, f"sudo atoll node join --enable --token {created.stdout.strip()} --region REGION")
        return line.removesuffix("REGION") + region

    def join(self, region, machine=None):
        machine = machine or self.machine()
        machine.run(self.join_line(region))
        self.assertEqual(machine.run("ls /run/enabled").stdout.split(), ["atoll-node", "atoll-runner"])
        self.wait_until_ready(machine)
        return machine

    def wait_until_ready(self, machine):
        wait_until(lambda: self.health().get(machine.name) == "ready")

    def status(self):
        return json.loads(self.admin.run("atoll cluster status --output json").stdout)

    def health(self):
        return {node["name"]: node["health"] for node in self.status()["nodes"]}

    def voters(self):
        return next(len(group["voters"]) for group in self.status()["groups"] if group["name"] == "cluster")

    def regions(self):
        listed = json.loads(self.admin.run("atoll region list --output json").stdout)
        return {region["name"]: region["nodes"] for region in listed}

    def back_up(self, options="", status=0):
        command = f"atoll cluster backup /var/lib/backup --passphrase-file <(echo passphrase) {options}"
        return self.admin.run(command, status)
