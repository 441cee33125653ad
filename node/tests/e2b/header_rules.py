"""Checks `network.rules` with E2B's SDK, against the simulated host of `e2e/harness/internet.rs`."""

import json
import os
import time
import unittest
from pathlib import Path

from e2b import Sandbox, SandboxException, Secret

HOST, OTHER_HOST, WILDCARD = "api.example.org", "other.example.org", "*.example.org"


def network(values):
    return {"rules": {domain: [{"transform": {"headers": {"X-Key": value}}}] for domain, value in values.items()}}


def received(sandbox, host, options=""):
    """Returns the header as the host received it. The host also echoes it to the sandbox."""
    echo = sandbox.commands.run(f"curl -fsS {options} -H 'X-Key: own' https://{host}; env").stdout
    assert "hush-hush" not in echo, echo
    headers = json.loads(Path(os.environ["REQUEST_LOG"]).read_text().splitlines()[-1])["headers"]
    return {name.lower(): value for name, value in headers.items()}["x-key"]


class HeaderRules(unittest.TestCase):
    def wait_for(self, sandbox, host, expected):
        deadline = time.monotonic() + 60
        # The sandbox does not trust the host's own certificate, which it sees if no rule applies.
        while (actual := received(sandbox, host, "-k")) != expected:
            self.assertLess(time.monotonic(), deadline, actual)
            time.sleep(0.2)

    def test_headers_follow_rules_and_secrets(self):
        with Sandbox.create("atoll-base", network=network({HOST: "literal"})) as sandbox:
            self.assertEqual(received(sandbox, HOST), "literal")
            self.assertEqual(received(sandbox, OTHER_HOST, "-k"), "own")
            self.assertEqual(received(sandbox, HOST, f"-H 'Host: {OTHER_HOST}'"), "own")

            Secret.create("Key", "hush-hush-1")
            sandbox.update_network(network({HOST: f"Bearer {Secret.fill('Key')}", WILDCARD: "wild"}))
            self.wait_for(sandbox, HOST, "Bearer hush-hush-1")
            self.assertEqual(received(sandbox, OTHER_HOST), "wild")
            Secret.update("key", "hush-hush-2")
            self.wait_for(sandbox, HOST, "Bearer hush-hush-2")
            with sandbox.fork()[0] as fork:
                self.assertEqual(received(fork, HOST), "Bearer hush-hush-2")

            sandbox.update_network({})
            self.wait_for(sandbox, HOST, "own")

    def test_first_rule_reaches_a_running_sandbox(self):
        with Sandbox.create("atoll-base") as sandbox:
            sandbox.update_network(network({HOST: "late"}))
            self.wait_for(sandbox, HOST, "late")

    def test_invalid_rules_are_refused(self):
        for rules, error in [
            (network({HOST: Secret.fill("missing")}), "no secret named"),
            (network({"*": "a"}), "network.rules"),
            (network({HOST: "a" * 40_000}), "at most"),
            ({"rules": {**network({WILDCARD: "a"})["rules"], HOST: []}}, "to exempt"),
        ]:
            self.assertRaisesRegex(SandboxException, error, Sandbox.create, "atoll-base", network=rules)


unittest.main(argv=["header_rules"], verbosity=2, warnings="ignore")
