"""A base class for tests of one release of the chart, on a Kubernetes cluster of their own."""

import base64
import json
import os
import unittest
from pathlib import Path

from cluster import LOGS, TIMEOUT_S, Kubernetes, is_ready, run, wait_until

CHART = Path(__file__).resolve().parents[3] / "deploy/helm/atoll"
WAIT = f"--wait --timeout {TIMEOUT_S}s"


class ReleaseTest(unittest.TestCase):
    images = ["current"]
    api_url: str

    @classmethod
    def setUpClass(cls):
        cls.kubernetes = Kubernetes(cls.images)
        cls.addClassCleanup(cls.kubernetes.stop)
        cls.kubernetes.start()
        cls.addClassCleanup(cls.save_status)
        cls.kubectl, cls.helm, cls.get = cls.kubernetes.kubectl, cls.kubernetes.helm, cls.kubernetes.get
        cls.ca = cls.kubernetes.directory / "atoll-ca.pem"

    @classmethod
    def save_status(cls):
        status = cls.kubectl("get nodes,pods,pdb,events --output wide", check=False).stdout
        (LOGS / f"{cls.__name__}.log").write_text(status)

    @classmethod
    def read_credentials(cls):
        data = cls.get("secret atoll-admin")["data"]
        cls.key = base64.b64decode(data["api-key"]).decode()
        cls.ca.write_bytes(base64.b64decode(data["ca.pem"]))

    @classmethod
    def client(cls, *command, **options):
        """Runs a command where a pod would, with the administrator's key and the Service's address."""
        machines = cls.kubernetes.running_machines()
        machine = next((machine for machine in machines if machine.has_node()), machines[0])
        variables = {"DAYTONA_API_URL": cls.api_url, "DAYTONA_API_KEY": cls.key, "ATOLL_CA_CERT": str(cls.ca)}
        environment = {"PATH": os.environ["PATH"], "HOME": str(cls.kubernetes.directory), **variables}
        return run(*machine.enter_network(), *command, env=environment, **options)

    @classmethod
    def atoll(cls, arguments, *literal, **options):
        return cls.client(os.environ["ATOLL_BINARY"], *arguments.split(), *literal, **options)

    @classmethod
    def eventually(cls, arguments, *literal):
        """Repeats a command until it succeeds. A Service can lead to a node for some seconds after it has gone."""
        results = []

        def succeeds():
            results.append(cls.atoll(arguments, *literal, check=False))
            return results[-1].returncode == 0

        try:
            wait_until(succeeds, f"`atoll {arguments}` succeeds", timeout_s=180)
        except Exception as error:
            raise AssertionError(results[-1].stdout + results[-1].stderr) from error
        return results[-1].stdout.strip()

    @classmethod
    def cluster(cls):
        return json.loads(cls.eventually("api cluster"))

    @classmethod
    def node_ids(cls):
        return {node["name"]: node["id"] for node in cls.cluster()["nodes"]}

    @classmethod
    def pods(cls, name):
        pods = cls.get(f"pods --selector app.kubernetes.io/name={name}")
        return {pod["spec"]["nodeName"]: pod for pod in pods if "nodeName" in pod["spec"]}

    def agent_log(self, machine):
        pod = self.pods("atoll-agent").get(machine)
        return self.kubectl(f"logs {pod['metadata']['name']}", check=False).stdout if pod else ""

    def wait_for_log(self, machine, text):
        wait_until(lambda: text in self.agent_log(machine), f"the agent on {machine} logs '{text}'")

    def machine_names(self):
        return sorted(machine.name for machine in self.kubernetes.running_machines())

    def wait_until_healthy(self):
        names = self.machine_names()

        def is_healthy():
            agents = self.pods("atoll-agent")
            if sorted(agents) != names or not all(map(is_ready, agents.values())):
                return False
            cluster = self.cluster()
            return (
                sorted((node["name"], node["health"]) for node in cluster["nodes"]) == [(n, "ready") for n in names]
                and all(len(group["voters"]) == 3 for group in cluster["groups"])
                and self.get("pdb atoll")["status"]["disruptionsAllowed"] == 1
            )

        wait_until(is_healthy, f"{names} are ready, with three voters")

    def drain(self, machine, timeout_s=TIMEOUT_S - 10, **options):
        command = f"drain {machine} --ignore-daemonsets --delete-emptydir-data --timeout {timeout_s}s"
        return self.kubectl(command, **options)

    def create_sandbox(self, name, machine=None, **fields):
        """Creates a sandbox with a file that `assert_has_file` checks."""
        body = {"name": name, "autoStopInterval": 0, **fields}
        if machine:
            body["nodeId"] = self.node_ids()[machine]
        sandbox = json.loads(self.atoll("api sandbox --input -", input=json.dumps(body)).stdout)
        self.eventually(f"sandbox exec {name}", f"echo {name} >~/file")
        return sandbox

    def assert_has_file(self, name):
        self.eventually(f"sandbox start {name}")
        self.assertEqual(self.eventually(f"sandbox exec {name}", "cat ~/file"), name)
