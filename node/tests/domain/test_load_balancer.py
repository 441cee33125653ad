"""The manual's recipe without a domain: HAProxy in front of three nodes."""

import os
import re
import subprocess

from machines import GATEWAY, WORK, wait_until
from trials import HERE, FailoverTest

BALANCER = GATEWAY
MANUAL = (HERE / "../../../docs/operate/load-balancer.md").read_text()


def example(language):
    return re.search(f"(?s)```{language}\n(.*?)```", MANUAL)[1].replace("203.0.113.10", BALANCER)


class LoadBalancer(FailoverTest):
    clients_reach_nodes_directly = False

    def test_haproxy_survives_the_loss_of_a_node(self):
        nodes = self.start_region()
        for node in nodes:
            self.advertise_balancer(node)
        config = example("haproxy").replace("/etc/haproxy/atoll-ca.pem", str(nodes[0].var_lib / "atoll/ca.pem"))
        for number, node in enumerate(nodes, start=1):
            config = config.replace(f"10.0.0.{number}", node.address)
        path = WORK / "haproxy.cfg"
        path.write_text(config)
        haproxy = subprocess.Popen([os.environ["ATOLL_HAPROXY"], "-q", "-db", "-f", path])
        self.addCleanup(haproxy.wait)
        self.addCleanup(haproxy.kill)

        client = self.client_machine()
        wait_until(lambda: client.run(f"curl -k https://{BALANCER}:9101/api/health || true").stdout)
        self.set_up_client(client, f"https://{BALANCER}:9101/api", (nodes[0].var_lib / "atoll/ca.pem").read_text())
        service = self.create_service()
        self.assertIn(f"https://{BALANCER}:9101/preview/", service[1])
        self.assertIn(f"@{BALANCER}", service[2])
        self.run_trials(service, nodes)

    def advertise_balancer(self, node):
        before = node.run("cat /etc/atoll/node.toml").stdout
        others = re.sub(r"(?s)\[advertise\].*?(?=\n\[|\Z)", "", before)
        (node.var_lib / "node.toml").write_text(f"{others}\n{example('toml').replace('10.0.0.1', node.address)}")
        node.run("cp /var/lib/node.toml /etc/atoll/; systemctl stop atoll-node; systemctl start atoll-node")
        wait_until(lambda: BALANCER in node.run("curl localhost:9100/api/config || true").stdout)

    def address_of(self, node):
        return BALANCER
