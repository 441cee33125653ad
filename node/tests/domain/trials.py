"""Failover trials: a web service loses its node, and clients on another machine keep using the same addresses."""

import json
import os
import re
import shlex
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from machines import TIMEOUT_S, ClusterTest, network, wait_until

HERE = Path(__file__).parent
RECOVERY_S = 20
# Chromium keeps using a silent HTTP/2 connection for 20 seconds: it sends a ping after 10, and waits 10 for the reply.
SILENT_CONNECTION_S = 26


@contextmanager
def killed_services(node):
    """Kills the node and the runner, and keeps systemd from restarting them until the context exits."""
    # This directory applies to every unit whose name starts with "atoll-".
    overrides = "/run/systemd/system/atoll-.service.d"
    node.run(f"""
        mkdir {overrides}; printf '[Service]\\nRestart=no' >{overrides}/restart.conf; systemctl daemon-reload
        systemctl kill --signal KILL --kill-whom main atoll-node atoll-runner""")
    try:
        yield
    finally:
        node.run(f"rm -r {overrides}; systemctl daemon-reload; systemctl start atoll-node atoll-runner")


class FailoverTest(ClusterTest):
    clients_reach_nodes_directly = True

    def start_region(self):
        nodes = [self.create_cluster(), self.join("eu"), self.join("eu")]
        wait_until(lambda: self.voters() == 3)
        return nodes

    def set_up_client(self, client, api_url, root):
        """Makes `client` the administrator's machine. It trusts only `root`, and the cluster's SSH host key."""
        (client.var_lib / "root.pem").write_text(root)
        policy = {"CACertificates": [re.sub("-----.*|\n", "", root)], "DnsOverHttpsMode": "off"}
        (client.var_lib / "policy.json").write_text(json.dumps(policy))
        client.run("""
            install -D /var/lib/policy.json /etc/chromium/policies/managed/test.json
            mount -t tmpfs tmpfs /etc/ssl/certs; cp /var/lib/root.pem /etc/ssl/certs/ca-certificates.crt
            printf '%s\\n' 'BatchMode yes' 'UserKnownHostsFile /dev/null' >/etc/ssh/ssh_config""")
        client.environment |= {
            "DAYTONA_API_URL": api_url,
            "DAYTONA_API_KEY": self.key,
            "SSL_CERT_FILE": "/etc/ssl/certs/ca-certificates.crt",
            "ATOLL_NODE_MODULES": os.environ["ATOLL_NODE_MODULES"],
            "ATOLL_CHROMIUM": os.environ["ATOLL_CHROMIUM"],
        }
        self.admin = client
        config = self.api("GET", "/config")
        names = [config["sshGatewayHost"], *config.get("regionSshHosts", {}).values()]
        host = ",".join(f"[{name}]:{config['sshGatewayPort']}" for name in names)
        client.run(f"echo '{host} {config['sshGatewayHostKeys'][0]}' >/etc/ssh/ssh_known_hosts")

    def api(self, method, path, body=None):
        data = f"--json {shlex.quote(json.dumps(body))}" if body else ""
        curl = f'curl -sS --fail-with-body -X {method} {data} -H "Authorization: Bearer $DAYTONA_API_KEY"'
        return json.loads(self.admin.run(f'{curl} "$DAYTONA_API_URL{path}"').stdout)

    def create_service(self):
        """Returns the sandbox's ID, its preview URL and its SSH command."""
        sandbox = self.api("POST", "/sandbox", {"target": "eu", "public": True, "autoStopInterval": 0})["id"]
        wait_until(lambda: self.api("GET", f"/sandbox/{sandbox}")["state"] == "started")
        self.admin.run(f"""
            atoll sandbox exec {sandbox} 'echo {sandbox} >index.html'
            atoll service set {sandbox} web --port 8000 --wait 120 -- python3 -m http.server 8000""")
        url = self.api("GET", f"/sandbox/{sandbox}/ports/8000/preview-url")["url"]
        return sandbox, url, self.api("POST", f"/sandbox/{sandbox}/ssh-access")["sshCommand"]

    def owner(self, sandbox, nodes):
        node_id = self.api("GET", f"/sandbox/{sandbox}")["runnerId"]
        name = next(node["name"] for node in self.status()["nodes"] if node["id"] == node_id)
        return next(node for node in nodes if node.name == name)

    def run_trials(self, service, nodes):
        for name, fault in (("kill", killed_services), ("drop", network.cut)):
            with self.subTest(name):
                self.run_trial(name, service, nodes, fault)

    def run_trial(self, name, service, nodes, fault):
        sandbox, url, ssh = service
        self.admin.run(f"atoll checkpoint create {sandbox} before-{name}")
        owner, signal = self.owner(sandbox, nodes), self.admin.var_lib / name
        arguments = shlex.join([f"/var/lib/{name}", sandbox, url])
        clients = [
            self.admin.spawn(f"exec {sys.executable} -B {HERE}/clients.py {arguments} {shlex.quote(ssh)}"),
            self.admin.spawn(f"exec node {HERE}/browser.mjs {arguments} {self.address_of(owner)}"),
        ]
        for client in clients:
            self.addCleanup(client.kill)
            if client.stdout.readline() != "ready\n":
                self.fail(client.communicate()[1])

        try:
            with fault(owner):
                started = time.time()
                signal.touch()
                seconds = {}
                for client in clients:
                    output, errors = client.communicate(timeout=TIMEOUT_S)
                    self.assertEqual(client.returncode, 0, errors)
                    seconds |= {name: round(at - started, 1) for name, at in json.loads(output).items()}
        finally:
            self.wait_until_ready(owner)
        print(f"{name}: served again after {seconds}", file=sys.stderr)
        self.assertIsNot(self.owner(sandbox, nodes), owner)
        if name == "drop" and self.clients_reach_nodes_directly:
            self.assertLessEqual(seconds.pop("connected browser"), SILENT_CONNECTION_S)
        self.assertLessEqual(max(seconds.values()), RECOVERY_S, seconds)

    def address_of(self, node):
        """Returns the address that clients connect to when they use `node`."""
        return node.address
