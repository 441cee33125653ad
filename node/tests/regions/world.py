"""The cluster that the tests share. The test process reaches every node directly, like a client in its region."""

import http.client
import json
import shlex
import ssl
from contextlib import closing
from typing import Any

from dev_cluster import ApiError
from machines import GATEWAY, RegionsTest, wait_until, wide_area_links
from machines.machine import Machine
from witness import BEACON, Witness

REQUEST_TIMEOUT_S = 60
REQUEST_ERRORS = (ApiError, OSError, http.client.HTTPException)


class World(RegionsTest):
    def start(self) -> None:
        self.create_regions()
        self.tls = ssl.create_default_context(cafile=self.admin.var_lib / "atoll/ca.pem")
        for node in self.all_nodes():
            self.wait_until_unpacked(node)
        self.enterContext(wide_area_links(self.nodes))
        self.witness = self.enterContext(Witness(GATEWAY))
        self.sandboxes = {region: self.create(nodes[0]) for region, nodes in self.nodes.items()}
        for region, sandbox in self.sandboxes.items():
            command = shlex.join(["python3", "-c", BEACON, sandbox, GATEWAY, str(self.witness.port)])
            self.admin.run(f"atoll service set {sandbox} beacon -- {command}")
            self.api(self.nodes[region][0], "POST", f"/sandbox/{sandbox}/backup")
        wait_until(lambda: all(map(self.witness.hosts, self.sandboxes.values())), description="all beacons arrive")

    def all_nodes(self) -> list[Machine]:
        return [node for nodes in self.nodes.values() for node in nodes]

    def request(self, node: Machine, method: str, path: str, body: object = None, key: str = "") -> Any:
        """Sends one request without retries."""
        key = key or self.key
        headers = {"X-API-Key": key} if path.startswith("/e2b/") else {"Authorization": f"Bearer {key}"}
        if body is not None:
            headers["Content-Type"] = "application/json"
        connection = http.client.HTTPSConnection(node.address, 9101, timeout=REQUEST_TIMEOUT_S, context=self.tls)
        with closing(connection):
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise ApiError(f"{node.name}: {method} {path}: status {response.status} {text}")
        return json.loads(text or "null")

    def api(self, node: Machine, method: str, path: str, body: object = None) -> Any:
        return self.request(node, method, f"/api{path}", body)

    def execute(self, node: Machine, sandbox: str, command: str, key: str = "") -> str:
        result = self.request(node, "POST", f"/toolbox/{sandbox}/process/execute", {"command": command}, key)
        if result["exitCode"]:
            raise ApiError(f"{node.name}: {command}: {result}")
        return result["result"].strip()

    def create(self, node: Machine, **options: object) -> str:
        """Creates a sandbox in the node's region, and waits until it runs."""
        sandbox = self.api(node, "POST", "/sandbox", {"autoStopInterval": 0, **options})["id"]

        def is_started() -> bool:
            details = self.api(node, "GET", f"/sandbox/{sandbox}")
            if details["state"] == "error":
                raise ApiError(f"{sandbox} did not start: {details['errorReason']}")
            return details["state"] == "started"

        wait_until(is_started, description=f"{sandbox} has started", timeout_s=2 * REQUEST_TIMEOUT_S)
        return sandbox

    def owner(self, region: str, sandbox: str = "") -> Machine:
        """Returns the node of a sandbox, by default of the region's shared one."""
        via = self.nodes[region][0]
        node_id = self.api(via, "GET", f"/sandbox/{sandbox or self.sandboxes[region]}")["runnerId"]
        [name] = [node["name"] for node in self.api(via, "GET", "/cluster")["nodes"] if node["id"] == node_id]
        return next(node for node in self.nodes[region] if node.name == name)

    def cluster_group(self, node: Machine) -> Any:
        return next(group for group in self.api(node, "GET", "/cluster")["groups"] if group["name"] == "cluster")

    def wait_until_serving(self, region: str) -> None:
        """Waits until each node of the region is ready and runs a command in the region's sandbox."""
        nodes, errors = self.nodes[region], []

        def is_serving() -> bool:
            try:
                for node in nodes:
                    self.api(node, "GET", "/health/ready")
                    self.execute(node, self.sandboxes[region], "true")
                members = self.api(nodes[0], "GET", "/cluster")["nodes"]
                return all(member["health"] == "ready" for member in members if member["region"] == region)
            except REQUEST_ERRORS as error:
                errors.append(error)
                return False

        try:
            wait_until(is_serving, timeout_s=180)
        except TimeoutError:
            self.fail(f"{region} does not serve: {errors[-1:]}\n{nodes[0].recent_log()}")

    def wait_until_healed(self) -> None:
        def is_connected(node: Machine) -> bool:
            status = self.api(node, "GET", "/cluster")
            is_ready = all(member["health"] == "ready" for member in status["nodes"])
            return is_ready and all(group["leader"] for group in status["groups"])

        for region in self.nodes:
            self.wait_until_serving(region)
        wait_until(lambda: all(map(is_connected, self.all_nodes())), description="all regions are connected")
