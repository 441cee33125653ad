"""A development cluster for one test, and a minimal client that never retries."""

import json
import subprocess
import unittest
import urllib.error
import urllib.request
from functools import partial

import dev_cluster

TIMEOUT_S = 300

wait_until = partial(dev_cluster.wait_until, description="the condition holds", timeout_s=TIMEOUT_S, interval_s=0.3)


class ApiError(Exception):
    def __init__(self, status, body):
        super().__init__(status, body)
        self.status, self.code, self.message = status, body["code"], body["message"]
        self.cause = body.get("cause")


class ClusterTest(unittest.TestCase):
    def start_cluster(self, *options):
        cluster = self.enterContext(dev_cluster.start_cluster("atoll", *options))
        self.dir, self.key, self.nodes = cluster.directory, cluster.key, cluster.nodes
        self.url = self.nodes[0]["http"]

    def spawn(self, command, **options):
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, **options)
        self.addCleanup(process.wait)
        self.addCleanup(process.terminate)
        return process

    def call(self, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            with error:
                raise ApiError(error.code, json.load(error)) from None

    def create(self, **body):
        return self.call("POST", "/api/sandbox", body)["id"]

    def get(self, sandbox):
        return self.call("GET", f"/api/sandbox/{sandbox}")

    def wait_for(self, sandbox, state):
        wait_until(lambda: self.get(sandbox)["state"] == state)

    def delete(self, sandbox):
        self.call("DELETE", f"/api/sandbox/{sandbox}")

    def execute(self, sandbox, command):
        return self.call("POST", f"/toolbox/{sandbox}/process/execute", {"command": command})["result"].strip()

    def termination_reason(self, sandbox):
        return self.call("GET", f"/api/sandbox/{sandbox}/termination")["reason"]
