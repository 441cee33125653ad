"""An operator delegates a domain to a cluster in two regions, and clients use nothing but that domain."""

import json
import re
import shutil
import subprocess
import sys

from internet import ACME_DIRECTORY, EAB_KEY, RESOLVER, Internet, dig
from machines import TIMEOUT_S, wait_until
from trials import FailoverTest

DOMAIN = "sandboxes.example.org"
TRANSLATED = "198.51.100.4"
IPV6 = "2001:db8::4"
# Holds port 53 as systemd-resolved does.
STUB = """import socket, time
udp, tcp = socket.socket(type=socket.SOCK_DGRAM), socket.create_server(("127.0.0.53", 53))
udp.bind(("127.0.0.53", 53))
time.sleep(3600)"""
BLOCK_MESH = """nft 'table inet fault {
    chain input { type filter hook input priority 0; udp dport 9103 drop; };
    chain output { type filter hook output priority 0; udp dport 9103 drop; }; }'"""


def resolve(name, kind="A", server=RESOLVER):
    return set(dig(server, name, kind, "+short").split())


class Domain(FailoverTest):
    def test_a_delegated_domain_survives_the_loss_of_a_node(self):
        self.internet = Internet(self)
        self.eu = self.start_region()
        self.us, client = self.join("us"), self.client_machine()
        self.put_behind_nat(self.us, client)
        self.addresses = {node.address for node in self.eu}

        self.enable()
        self.set_up_client(client, f"https://{DOMAIN}/api", self.internet.public_root())
        service = self.create_service()
        with self.subTest("default region"):
            self.check_default_region()
        for check in (self.check_answers, self.check_refusals, self.check_cordon, self.check_partition):
            with self.subTest(check.__name__):
                check(service)
        self.run_trials(service, self.eu)
        with self.subTest("IPv6"):
            self.check_ipv6()
        self.check_disable(service)

    def machine(self):
        machine = super().machine()
        machine.run(f"echo nameserver {RESOLVER} >/etc/resolv.conf")
        return machine

    def put_behind_nat(self, node, client):
        node.run(f"""
            nft 'table ip nat {{ chain prerouting {{
                type nat hook prerouting priority -100; ip daddr {TRANSLATED} dnat to {node.address}; }}; }}'""")
        route = f"ip route replace {TRANSLATED} via {node.address}"
        client.run(route)
        subprocess.run(route.split(), check=True)

    def low_ports(self, node):
        listed = node.run("ss --no-header --numeric --listening --tcp --udp 'sport = :53 or sport = :443'").stdout
        addresses = (line.split()[4] for line in listed.splitlines())
        # These are the stub and the sandboxes' resolver.
        return sorted(address for address in addresses if not address.startswith(("127.0.0.53", "10.88.")))

    def domain_status(self):
        return json.loads(self.admin.run("atoll cluster domain status --output json").stdout)

    def order_logs(self):
        lines = [f"{node.name}: {line}" for node in (*self.eu, self.us) for line in node.journal().splitlines()]
        return "\n".join([self.internet.log(), *(line for line in lines if re.search("certificate|leader", line))])

    def enable(self):
        first = self.admin
        stub = subprocess.Popen([*first.enter_network(), sys.executable, "-c", STUB])
        self.addCleanup(stub.communicate)
        self.addCleanup(stub.kill)
        self.assertEqual(self.low_ports(first), [])
        self.assertIn("has no domain", first.fails("atoll cluster domain status"))

        shutil.copy(self.internet.acme_ca, first.var_lib / "acme.pem")
        acme = f"--acme {ACME_DIRECTORY} --acme-ca-file /var/lib/acme.pem --eab-key-file /var/lib/eab.key"
        (first.var_lib / "eab.key").write_text(EAB_KEY + "\n")
        self.assertIn("ACME account", first.fails(f"atoll cluster domain enable {DOMAIN} {acme} --eab-key-id wrong"))
        acme += " --eab-key-id test"
        enabled = first.run(f"atoll cluster domain enable {DOMAIN} {acme} --address {self.us.name}={TRANSLATED}")
        records = re.findall(r"(?m)^\S+ +IN .*\n", enabled.stdout)
        self.assertIn([f"ns2.{DOMAIN}.", "IN", "A", TRANSLATED], [record.split() for record in records])
        self.assertIn("waiting for the delegation", enabled.stdout)
        self.assertIn(f"example.org has no NS records for {DOMAIN}", enabled.stderr)
        self.assertIn("does not work yet", first.fails("atoll cluster domain status --wait 0"))
        self.assertNotIn(DOMAIN, first.run("curl -fsS localhost:9100/api/config").stdout)
        self.assertNotIn("Added order", self.internet.log(), "an order before the delegation would fail")

        self.internet.publish("".join(records[:-1]))
        wait_until(lambda: any("no glue record" in problem for problem in self.domain_status()["problems"]))
        self.internet.publish("".join(records))
        working = first.run(f"atoll cluster domain status --wait {TIMEOUT_S - 100}")
        self.assertEqual(working.stderr, "")
        self.assertEqual(self.internet.log().count("Added order"), 1, self.order_logs())

        self.assertEqual(self.low_ports(first), [f"{first.address}:{port}" for port in (443, 53, 53)])
        process = first.run("cat /proc/$(systemctl show --property MainPID --value atoll-node)/status").stdout
        self.assertRegex(process, r"(?s)Uid:\s+[1-9].*CapPrm:\s+0+\n")

    def check_answers(self, service):
        _, url, ssh = service
        self.assertRegex(url, rf"^https://8000-[-0-9a-f]+\.preview\.{DOMAIN}$")
        self.assertRegex(ssh, rf"^ssh -p 9102 \S+@eu\.region\.{DOMAIN}$")
        wait_until(lambda: resolve(DOMAIN) == self.addresses | {TRANSLATED})
        wait_until(lambda: resolve(url.removeprefix("https://")) == self.addresses)
        wait_until(lambda: resolve(f"us.region.{DOMAIN}") == {TRANSLATED})
        self.admin.run(f"curl -fsS https://us.region.{DOMAIN}/api/health")
        e2b = f'curl -fsS -H "X-API-Key: $DAYTONA_API_KEY" https://api.preview.{DOMAIN}/v2/sandboxes'
        self.assertIsInstance(json.loads(self.admin.run(e2b).stdout), list)
        headers = self.admin.run(f"curl -sS -D - -o /dev/null https://{DOMAIN}/dashboard/").stdout
        self.assertIn(f"frame-src *.preview.{DOMAIN} ", headers)
        self.assertEqual(self.eu[0].output("atoll cluster login-command"), f"atoll login https://{DOMAIN}")
        variables = 'export E2B_SANDBOX_URL=old; eval "$(atoll env)"; echo "${E2B_SANDBOX_URL-unset} $E2B_DOMAIN"'
        self.assertEqual(self.admin.output(variables), f"unset preview.{DOMAIN}")
        self.assertIn(f".preview.{DOMAIN}", self.admin.output(f"timeout 60 atoll sandbox open {service[0]} 8000"))

    def check_default_region(self):
        def create(address, path, body):
            curl = f'curl -fsS --resolve {DOMAIN}:443:{address} -H "Authorization: Bearer $DAYTONA_API_KEY"'
            request = f"-H 'Idempotency-Key: once' --json '{json.dumps(body)}' https://{DOMAIN}/api{path}"
            return json.loads(self.admin.run(f"{curl} {request}").stdout)

        wait_until(lambda: TRANSLATED in resolve(DOMAIN))
        first, retry = (create(address, "/sandbox", {}) for address in (TRANSLATED, self.eu[0].address))
        self.assertEqual((first["id"], first["target"]), (retry["id"], "eu"))
        self.assertEqual(first["toolboxProxyUrl"], f"https://eu.region.{DOMAIN}/toolbox")
        self.assertEqual(create(TRANSLATED, "/volumes", {"name": "data", "size": 1})["target"], "eu")
        self.admin.run(f"atoll sandbox delete {first['id']} && atoll volume delete data")
        self.assertRegex(
            self.admin.run("atoll env").stdout, rf"DAYTONA_API_URL='?https://(eu|us)\.region\.{DOMAIN}/api"
        )

    def check_refusals(self, _):
        server = self.eu[0].address
        for transport in ("+notcp", "+tcp"):
            self.assertRegex(dig(server, DOMAIN, "SOA", transport), "(?s)status: NOERROR.*flags: qr aa rd;")
            self.assertIn("status: REFUSED", dig(server, "example.org", "SOA", transport))
        self.assertIn("Transfer failed", dig(server, DOMAIN, "AXFR"))
        self.assertRegex(dig(RESOLVER, DOMAIN, "CAA"), "(?s)status: NOERROR.*ANSWER: 0")

    def check_cordon(self, _):
        self.admin.run(f"atoll node drain {self.us.name}")
        wait_until(lambda: resolve(DOMAIN) == resolve(f"us.region.{DOMAIN}") == self.addresses)
        self.admin.run(f"atoll node uncordon {self.us.name}")
        wait_until(lambda: resolve(f"us.region.{DOMAIN}") == {TRANSLATED})

    def check_partition(self, service):
        """A name server that is cut off from the mesh, but not from resolvers, does not send clients to itself."""
        preview = service[1].removeprefix("https://")
        self.us.run(BLOCK_MESH)
        try:
            wait_until(lambda: "status: SERVFAIL" in dig(TRANSLATED, preview))
            wait_until(lambda: resolve(DOMAIN, server=self.eu[0].address) == self.addresses)
            wait_until(lambda: resolve(preview) == self.addresses)
        finally:
            self.us.run("nft delete table inet fault")
        wait_until(lambda: resolve(preview, server=TRANSLATED) == self.addresses)

    def check_ipv6(self):
        self.us.run(f"ip address add {IPV6}/64 dev eth0 nodad")
        self.admin.run("ip address add 2001:db8::100/64 dev eth0 nodad")
        changed = self.admin.run(f"atoll cluster domain enable {DOMAIN} --address {self.us.name}={TRANSLATED},{IPV6}")
        self.assertRegex(changed.stdout, f"(?s)AAAA +{IPV6}.*issued by {ACME_DIRECTORY}")
        wait_until(lambda: resolve(DOMAIN, "AAAA") == {IPV6})
        self.admin.run(f"curl -6 -fsS --retry 10 --retry-all-errors https://{DOMAIN}/api/health")
        wait_until(lambda: len(self.low_ports(self.us)) == 6)
        self.assertIn(IPV6, self.admin.run(f"dig @{IPV6} {DOMAIN} AAAA +short").stdout)

    def check_disable(self, service):
        first = self.eu[0]
        first.run("atoll cluster domain disable")
        wait_until(lambda: not any(self.low_ports(node) for node in (*self.eu, self.us)))
        self.assertNotIn(DOMAIN, first.run(f"atoll sandbox url {service[0]} 8000").stdout)

        first.run(f"atoll cluster domain enable {DOMAIN} --no-acme --wait {TIMEOUT_S - 100}")
        url = first.run(f"atoll sandbox url {service[0]} 8000").stdout.strip()
        self.assertIn(f".preview.{DOMAIN}", url)
        page = first.run(
            f"curl -fsS --retry 20 --retry-delay 1 --retry-all-errors --cacert /var/lib/atoll/ca.pem {url}"
        )
        self.assertEqual(page.stdout.strip(), service[0])
