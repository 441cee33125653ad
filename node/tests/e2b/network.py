"""Checks that network rules from E2B's SDK are enforced, against the simulated host of `e2e/harness/internet.rs`."""

import time
import unittest

from e2b import ALL_TRAFFIC, Sandbox

ADDRESS, HOST, OTHER_HOST = "203.0.113.10", "api.example.org", "other.example.org"
# Each case has rules and says which hosts are reachable. Every case contradicts the one before it.
CASES = [
    ({"deny_out": ["203.0.113.0/24"]}, {ADDRESS: False, HOST: False}),
    ({"allow_out": [ADDRESS], "deny_out": ["203.0.113.0/24"]}, {ADDRESS: True, OTHER_HOST: True}),
    ({"allow_out": [HOST], "deny_out": [ALL_TRAFFIC]}, {HOST: True, OTHER_HOST: False}),
    ({"allow_out": ["*.example.org"], "deny_out": [ALL_TRAFFIC]}, {HOST: True, OTHER_HOST: True}),
    ({"deny_out": [ALL_TRAFFIC]}, {ADDRESS: False, HOST: False}),
    ({"allow_out": [HOST]}, {ADDRESS: True, OTHER_HOST: True}),
]


def probe(sandbox, hosts):
    # The server echoes the path, which tells its response from an error of the egress proxy.
    return {host: "/probe" in sandbox.commands.run(f"curl -sf -m 10 {host}/probe || true").stdout for host in hosts}


class Network(unittest.TestCase):
    def test_rules_apply_from_the_first_command(self):
        for network, expected in CASES:
            with self.subTest(network), Sandbox.create("atoll-base", network=network) as sandbox:
                self.assertEqual(probe(sandbox, expected), expected)

    def test_an_update_replaces_all_rules(self):
        with Sandbox.create("atoll-base", timeout=900) as sandbox:
            for network, expected in CASES:
                with self.subTest(network):
                    sandbox.update_network(network)
                    deadline = time.monotonic() + 60
                    while (actual := probe(sandbox, expected)) != expected:
                        self.assertLess(time.monotonic(), deadline, actual)
                        time.sleep(0.2)

    def test_internet_access_stays_off_in_forks_and_after_a_restart(self):
        with Sandbox.create("atoll-base", allow_internet_access=False) as sandbox:
            self.assertEqual(probe(sandbox, [ADDRESS]), {ADDRESS: False})
            with sandbox.fork(timeout=300)[0] as fork:
                self.assertEqual(probe(fork, [ADDRESS]), {ADDRESS: False})
            sandbox.pause(mode="filesystem")
            sandbox.connect()
            self.assertEqual(probe(sandbox, [ADDRESS]), {ADDRESS: False})


unittest.main(argv=["network"], verbosity=2, warnings="ignore")
