"""This build opens the data that the previous release has stored. The suite `upgrade` runs all releases' binaries."""

import json
import platform
import subprocess
import unittest
from pathlib import Path

from single_node import ROOT, Client, running

ARCHIVE = Path(__file__).with_name("previous-release.tar.xz")
# Requests and the node's timers change these fields.
VOLATILE = {"updatedAt", "lastUsedAt", "lastActivityAt", "backupCreatedAt"}


def restricted(value, expected):
    """Returns `value` without volatile fields, and without the fields that a later release has added."""
    if isinstance(value, dict) and isinstance(expected, dict):
        return {name: restricted(value[name], expected[name]) for name in value.keys() & expected.keys() - VOLATILE}
    if isinstance(value, list) and isinstance(expected, list) and len(value) == len(expected):
        return list(map(restricted, value, expected))
    return value


@unittest.skipUnless(platform.machine() == "x86_64", "the stored image is for amd64")
class PreviousRelease(unittest.TestCase):
    maxDiff = None

    def test_records_disks_volumes_checkpoints_and_snapshots_are_intact(self):
        subprocess.check_call(["tar", "--numeric-owner", "--xattrs", "--xattrs-include=*", "-C", ROOT, "-xf", ARCHIVE])
        stored = json.loads((ROOT / "expected.json").read_text())
        self.enterContext(running(stored["key"]))
        client = Client(stored["key"])

        for path, response in stored["responses"].items():
            self.assertEqual(restricted(client.get(path), response), restricted(response, response), path)
        for name in ["stopped", "archived"]:
            client.post(f"/sandbox/{name}/start")
            self.assertEqual(client.read(name, "/root/file"), name)
        self.assertEqual(client.read("stopped", "/data/file"), "volume")

        client.post("/sandbox/archived/checkpoints/earlier/restore")
        self.assertEqual(client.read("archived", "/root/file"), "checkpoint")
        client.post("/sandbox", name="copy", snapshot="saved", user="root")
        self.assertEqual(client.read("copy", "/root/file"), "checkpoint")
        self.assertEqual(client.get("/sandbox/copy")["isolation"], "gvisor")
