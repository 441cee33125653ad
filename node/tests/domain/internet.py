"""The services around the cluster, in the test's own network namespace: a parent zone, a resolver and an ACME CA."""

import json
import os
import ssl
import subprocess
import tempfile
from pathlib import Path
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from machines import GATEWAY, WORK, wait_until

RESOLVER = GATEWAY
PARENT = "192.0.2.253"
ACME_DIRECTORY = f"https://{RESOLVER}:14000/dir"
EAB_KEY = "c2l4dGVlbi1ieXRlLWtleXNpeHRlZW4tYnl0ZS1rZXk"

UNBOUND = """server:
  interface: {address}
  outgoing-interface: {address}
  access-control: 0.0.0.0/0 allow
  do-ip6: no
  module-config: iterator
  username: ""
  chroot: ""
  pidfile: ""
  use-syslog: no
  directory: "{directory}"
"""
# The resolver is stricter than most: it minimizes query names without a fallback, and randomizes their letter case.
RECURSION = """  root-hints: hints
  qname-minimisation-strict: yes
  use-caps-for-id: yes
"""
AUTHORITY = "".join(
    f"auth-zone:\n  name: {name}\n  zonefile: {file}\n  for-upstream: no\n"
    for name, file in ((".", "root.zone"), ("example.org.", "parent.zone"))
)
# Negative answers last an hour, so the test hangs if the cluster asks the resolver before the delegation exists.
APEX = "$TTL 3600\n{0} SOA ns.example.org. hostmaster.example.org. 1 3600 600 86400 3600\n{0} NS ns.example.org.\n"
GLUE = f"ns.example.org. 3600 A {PARENT}\n"


def dig(server, *arguments):
    command = ["dig", f"@{server}", "+time=5", "+tries=1", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


class Internet:
    def __init__(self, test):
        self.test = test
        self.directory = Path(tempfile.mkdtemp(dir=WORK))
        subprocess.run(f"ip address replace {PARENT}/24 dev lan".split(), check=True)
        self.write("root.zone", f"{APEX.format('.')}example.org. NS ns.example.org.\n{GLUE}")
        self.write("hints", f". 3600 NS ns.example.org.\n{GLUE}")
        self.parent = None
        self.publish("")
        self.start_unbound(RESOLVER, RECURSION)
        self.start_acme()

    def write(self, name, text):
        path = self.directory / name
        path.write_text(text)
        return path

    def start(self, command, **environment):
        with (self.directory / "log").open("a") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        self.test.addCleanup(process.wait)
        self.test.addCleanup(process.kill)
        return process

    def log(self):
        return (self.directory / "log").read_text()

    def start_unbound(self, address, settings):
        config = self.write(f"{address}.conf", UNBOUND.format(address=address, directory=self.directory) + settings)
        process = self.start([os.environ["ATOLL_UNBOUND"], "-d", "-c", config])
        wait_until(lambda: process.poll() is not None or "hostmaster" in dig(address, "example.org", "SOA", "+short"))
        assert process.poll() is None, self.log()
        return process

    def publish(self, records):
        """Replaces the records that the parent zone has for its subdomains."""
        if self.parent:
            self.parent.kill()
            self.parent.wait()
        self.write("parent.zone", APEX.format("example.org.") + GLUE + records)
        self.parent = self.start_unbound(PARENT, AUTHORITY)

    def start_acme(self):
        self.acme_ca, key = self.directory / "acme.pem", self.directory / "acme.key"
        request = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -days 2"
            f" -addext subjectAltName=IP:{RESOLVER} -addext basicConstraints=critical,CA:FALSE"
            f" -keyout {key} -out {self.acme_ca}"
        )
        subprocess.run(request.split(), check=True, capture_output=True)
        settings = {
            "listenAddress": f"{RESOLVER}:14000",
            "managementListenAddress": f"{RESOLVER}:15000",
            "externalAccountBindingRequired": True,
            "externalAccountMACKeys": {"test": EAB_KEY},
            "certificate": str(self.acme_ca),
            "privateKey": str(key),
            "httpPort": 80,
            "tlsPort": 443,
            "retryAfter": {"authz": 1, "order": 1},
            "keyAlgorithm": "ecdsa",
            "profiles": {"default": {"description": "90 days", "validityPeriod": 90 * 86400}},
        }
        config = self.write("pebble.json", json.dumps({"pebble": settings}))
        pebble = [f"{os.environ['ATOLL_PEBBLE']}/pebble", "-dnsserver", f"{RESOLVER}:53", "-config", config]
        self.start(pebble, PEBBLE_VA_NOSLEEP="1")

    def public_root(self):
        """Returns the root certificate that stands in for those of public CAs."""
        handler = HTTPSHandler(context=ssl.create_default_context(cafile=self.acme_ca))
        with build_opener(ProxyHandler({}), handler).open(f"https://{RESOLVER}:15000/roots/0", timeout=30) as response:
            return response.read().decode()
