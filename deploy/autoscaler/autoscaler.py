#!/usr/bin/env python3
"""An example autoscaler for one region. It adds nodes while creates are queued, and removes them once they are idle.

DAYTONA_API_URL must point at a permanent node of the region, and DAYTONA_API_KEY must be an administrator's key.
Unless the node has a public certificate, ATOLL_CA_CERT must name the cluster's ca.pem.
"""

import argparse
import http.client
import json
import logging
import os
import re
import secrets
import ssl
import subprocess
import time
import urllib.request
from dataclasses import dataclass
from functools import cached_property

REQUEST_TIMEOUT_S = 30
COMMAND_TIMEOUT_S = 1800
JOIN_TIMEOUT_S = 600
# The autoscaler removes only nodes whose name has this prefix.
NAME_PREFIX = "auto-"

log = logging.getLogger("autoscaler")


class ScalingError(Exception):
    pass


@dataclass(frozen=True)
class Node:
    health: str
    is_idle: bool


def run(*command: str, **variables: str) -> str:
    # Standard error is logged only on failure, because it can contain a join token.
    environment = os.environ | variables
    result = subprocess.run(
        command, env=environment, text=True, capture_output=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    if result.returncode:
        raise ScalingError(f"`{' '.join(command)}` failed: {result.stderr.strip()}")
    return result.stdout.strip()


def get(path: str) -> str:
    url = os.environ["DAYTONA_API_URL"].rstrip("/").removesuffix("/api") + path
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {os.environ['DAYTONA_API_KEY']}"})
    try:
        # The CLI reads the same variable. Without it, the system's CAs and SSL_CERT_FILE apply.
        context = ssl.create_default_context(cafile=os.environ.get("ATOLL_CA_CERT") or None)
        with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S, context=context) as response:
            return str(response.read(), "utf-8")
    except (OSError, http.client.HTTPException) as error:
        is_untrusted = isinstance(getattr(error, "reason", None), ssl.SSLCertVerificationError)
        hint = "; set ATOLL_CA_CERT to the cluster's ca.pem" if is_untrusted else ""
        raise ScalingError(f"GET {url} failed: {error}{hint}") from error


class Autoscaler:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.idle_since: dict[str, float] = {}
        # Machines that may exist without being members, because they are joining or leaving.
        self.unsettled: set[str] = set()

    @cached_property
    def region(self) -> str:
        # A node reports the queue of its own region only.
        return str(next(node["region"] for node in json.loads(get("/api/cluster"))["nodes"] if node["self"]))

    def queue_depth(self) -> float:
        if sample := re.search(r"^atoll_queue_sandboxes (\S+)$", get("/metrics"), re.MULTILINE):
            return float(sample[1])
        raise ScalingError("the node exports no queue metrics")

    def nodes(self) -> dict[str, Node]:
        # Only running and paused sandboxes have memory allocated.
        return {
            node["name"]: Node(node["health"], "load" in node and node["load"]["memoryGib"]["allocated"] == 0)
            for node in json.loads(get("/api/cluster"))["nodes"]
            if node["region"] == self.region and node["name"].startswith(NAME_PREFIX)
        }

    def step(self) -> None:
        nodes, depth, now = self.nodes(), self.queue_depth(), time.monotonic()
        for name in self.unsettled - nodes.keys():
            log.info("deleting the machine %s", name)
            run(self.options.provider, "delete", name)
            self.unsettled.remove(name)
        idle = [name for name, node in nodes.items() if node.health == "ready" and node.is_idle and not depth]
        self.idle_since = {name: self.idle_since.get(name, now) for name in idle}
        expired = [name for name, since in self.idle_since.items() if now - since >= self.options.idle_seconds]
        if depth and len(nodes) < self.options.max_nodes:
            self.add_node()
        elif expired:
            self.remove_node(expired[0])

    def add_node(self) -> None:
        name = NAME_PREFIX + secrets.token_hex(4)
        log.info("adding %s", name)
        token = run("atoll", "cluster", "token", "create", "--ttl-s", str(COMMAND_TIMEOUT_S + JOIN_TIMEOUT_S))
        self.unsettled.add(name)
        run(self.options.provider, "create", name, self.region, ATOLL_JOIN_TOKEN=token)
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        while not (node := self.nodes().get(name)) or node.health != "ready":
            if time.monotonic() > deadline:
                raise ScalingError(f"{name} did not become ready; check the provider and the machine's log")
            time.sleep(self.options.interval)
        self.unsettled.remove(name)

    def remove_node(self, name: str) -> None:
        log.info("draining %s", name)
        run("atoll", "node", "cordon", name)
        try:
            # A drain would terminate the processes of a sandbox that was placed just before the cordon.
            if (node := self.nodes().get(name)) and node.is_idle:
                self.unsettled.add(name)
                run("atoll", "node", "leave", name)
        finally:
            if name in self.nodes():
                run("atoll", "node", "uncordon", name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--provider", required=True, help="a program that takes `create NAME REGION` and `delete NAME`")
    parser.add_argument("--max-nodes", type=int, default=10, help="the maximum number of added nodes")
    parser.add_argument("--idle-seconds", type=float, default=600, help="how long a node is idle before its removal")
    parser.add_argument("--interval", type=float, default=10, help="the seconds between checks")
    options = parser.parse_args()
    if not {"DAYTONA_API_URL", "DAYTONA_API_KEY"} <= os.environ.keys():
        parser.error("set DAYTONA_API_URL and DAYTONA_API_KEY")
    if (ca_file := os.environ.get("ATOLL_CA_CERT")) and not os.path.isfile(ca_file):
        parser.error(f"ATOLL_CA_CERT names {ca_file}, which does not exist")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    autoscaler = Autoscaler(options)
    while True:
        try:
            autoscaler.step()
        except (OSError, subprocess.SubprocessError, ScalingError) as error:
            log.warning("%s; will retry", error)
        time.sleep(options.interval)


if __name__ == "__main__":
    main()
