"""This build opens the data that each release has stored. write_fixture.py describes the archives."""

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import unittest
from datetime import timedelta
from functools import partial
from pathlib import Path

import cluster
from cluster import DATA, HOST, PASSPHRASE, PORTS, ROOT, Client, atoll, eventually, new_node_options, runners, running

HERE = Path(__file__).parent
SETTINGS = "/api/cluster/config"
# With the production timeouts, an unoptimized node on a busy machine can lose its leadership or its lease.
RELAXED_TIMING = {"RAFT_HEARTBEAT": 300, "ELECTION_MIN": 1000, "ELECTION_MAX": 2000, "NO_LEADER": 15_000}
RELAXED_TIMING |= {"SELF_FENCE_AFTER": 12_000, "NODE_DOWN_AFTER": 15_000}
REQUEST_LOG = ROOT / "requests"
# These fields depend on earlier requests, on timers, or on the node that answers.
VOLATILE = {"updatedAt", "lastUsedAt", "lastActivityAt", "toolboxProxyUrl", "usedBytes"}
VOLATILE |= {"backupCreatedAt", "backupCopies", "backupBytes"}
# These limits are constants of the build.
VOLATILE |= {"secretQuota", "maxSecretsPerSandbox"}
# A restore moves everything to one new node.
PLACEMENT = {"runnerId", "initialRunnerId"}


def restricted(value, expected, ignored):
    """Returns `value` without the ignored fields, and without the fields that a later release has added."""
    if isinstance(value, dict) and isinstance(expected, dict):
        names = value.keys() & expected.keys() - ignored
        return {name: restricted(value[name], expected[name], ignored) for name in names}
    if isinstance(value, list) and isinstance(expected, list) and len(value) == len(expected):
        return [restricted(*pair, ignored) for pair in zip(value, expected, strict=True)]
    return value


def install_openssl(client, sandbox):
    """Copies this machine's openssl and a shell to the sandbox, and returns the command that runs openssl."""
    openssl = shutil.which("openssl")
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", openssl], text=True))
    files = {"sh": shutil.which("busybox"), **{Path(file).name: file for file in [openssl, *libraries]}}
    for name, file in files.items():
        client.write(sandbox, f"/tmp/{name}", Path(file).read_bytes())
        client.send("POST", f"{client.toolbox(sandbox)}/files/permissions?path=/tmp/{name}&mode=755")
    return "/tmp/ld-linux-x86-64.so.2 --library-path /tmp /tmp/openssl"


def setUpModule():
    """Starts an HTTPS server and a resolver in an adjacent network namespace."""
    cluster.set_clock(cluster.WRITTEN_AT + timedelta(hours=12))
    cluster.NODE_VARIABLES.update({f"ATOLL_TIMING_{name}_MS": str(ms) for name, ms in RELAXED_TIMING.items()})
    certificate, key = ROOT / "host.pem", ROOT / "host.key"
    script = f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={HOST} \
            -addext subjectAltName=DNS:{HOST} -addext basicConstraints=CA:FALSE -keyout {key} -out {certificate} 2>&1
        mount -t tmpfs tmpfs /run
        ip netns add internet
        ip link add up0 up type veth peer name down0 netns internet
        ip address add 198.51.100.2/24 dev up0
        ip -n internet address add 198.51.100.1/24 dev down0
        ip -n internet address add 203.0.113.10/32 dev down0
        ip -n internet link set down0 up
        ip route add default via 198.51.100.1
        echo nameserver 198.51.100.1 >{ROOT}/resolv.conf
        mount --bind {ROOT}/resolv.conf /etc/resolv.conf"""
    subprocess.check_output(["sh", "-ec", script], env=os.environ | cluster.NODE_VARIABLES)
    cluster.NODE_VARIABLES["SSL_CERT_FILE"] = str(certificate)
    command = [sys.executable, HERE.parent / "e2e/harness/internet/host.py", certificate, key]
    with REQUEST_LOG.open("w") as requests:
        host = subprocess.Popen(["ip", "netns", "exec", "internet", *command], stdout=requests)
    unittest.addModuleCleanup(host.wait)
    unittest.addModuleCleanup(host.kill)


@unittest.skipUnless(platform.machine() == "x86_64", "the stored image is for amd64")
class StoredRelease:
    maxDiff = None

    def setUp(self):
        tar = ["tar", "--numeric-owner", "--xattrs", "--xattrs-include=*", "-C", ROOT]
        subprocess.check_call([*tar, "-xf", HERE / f"releases/{self.version}.tar.xz"])
        self.addCleanup(
            subprocess.check_call, "rm -rf --one-file-system cache data log snapshot n?.log", shell=True, cwd=ROOT
        )
        self.stored = json.loads((ROOT / "expected.json").read_text())

    def test_stopped_cluster_replays_its_logs(self):
        self.check_after_reboot("log")

    def test_stopped_cluster_loads_its_raft_snapshots(self):
        self.check_after_reboot("snapshot")

    def check_after_reboot(self, directory):
        (ROOT / directory).rename(DATA)
        # Without a stored boot ID, a node cannot tell a reboot from a crash of the sandbox.
        has_boot_id = (DATA / "n1/runner/boot-id").exists()
        restarts = 'after_restart = "start"' in (DATA / "n1/node.toml").read_text()
        for sandbox in self.stored["stopped_by_reboot"]:
            response = self.stored["responses"][f"/api/sandbox/{sandbox}"]
            if not has_boot_id:
                response["state"] = "error"
            elif not restarts:
                response |= {"state": "stopped", "desiredState": "stopped"}
            # The node may save the disk before it learns that the sandbox no longer runs.
            if response.get("backupState") == "None":
                del response["backupState"]
        self.stored["files"]["running"]["/tmp/unsaved"] = "only on the disk"
        self.check_cluster(PORTS, VOLATILE)

    def check_cluster(self, nodes, ignored, is_restored=False):
        with runners(nodes), running(nodes, self.stored["key"]):
            for node in nodes:
                eventually(partial(self.check_records, Client(self.stored["key"], node), ignored))
                if "second_key" in self.stored:
                    self.check_keys(node)
            client = Client(self.stored["key"])
            self.check_sandboxes(client)
            eventually(partial(self.check_preview_tokens, client, is_restored))
            self.check_requests(client)
            self.check_snapshots_and_checkpoints(client)

    def check_preview_tokens(self, client, is_restored):
        """A restore revokes the stored token. Without an issuer, it opens only the application's ports."""
        application, terminal = (client.get(f"/sandbox/running/ports/{port}/preview-url") for port in (8000, 22222))
        toolbox = f"http://127.0.0.1{client.toolbox('running')}/version"

        def accepted(token):
            return [client.accepts_preview_token(url, token) for url in (application["url"], terminal["url"], toolbox)]

        opens_all = self.stored.get("preview_token_has_issuer", False) and not is_restored
        self.assertEqual(accepted(self.stored["preview_token"]), [not is_restored, opens_all, opens_all])
        self.assertEqual(accepted(application["token"]), [True, True, True])

    def check_records(self, client, ignored):
        expected = dict(self.stored["responses"])
        found = {path: client.call("GET", path) for path in expected}
        if SETTINGS in expected:
            for responses in found, expected:
                responses[SETTINGS] = [setting for setting in responses[SETTINGS] if setting["stored"]]
        self.assertEqual(restricted(found, expected, ignored), restricted(expected, expected, ignored))

    def check_keys(self, node):
        Client(self.stored["second_key"], node).get("/sandbox/stopped")
        self.assertRaisesRegex(
            OSError, ": 403 ", Client(self.stored["second_key"], node).send, "DELETE", "/api/sandbox/stopped"
        )
        self.assertRaisesRegex(OSError, ": 401 ", Client(self.stored["revoked_key"], node).get, "/sandbox/stopped")

    def check_sandboxes(self, client):
        for sandbox in self.stored["deleted"]:
            self.assertRaisesRegex(OSError, ": 404 ", client.get, f"/sandbox/{sandbox}")
        for sandbox, files in self.stored["files"].items():
            client.post(f"/sandbox/{sandbox}/start")
            self.assert_files(client, sandbox, files)

    def check_requests(self, client):
        """The host must receive the values of the sandbox's secrets and header rules."""
        for sandbox, headers in self.stored["requests"].items():
            openssl = install_openssl(client, sandbox)
            request = r"GET / HTTP/1.1\r\nHost: %s\r\nX-Token: %s\r\nConnection: close\r\n\r\n"
            command = f"""printf '{request}' {HOST} "$TOKEN" | {openssl} s_client -quiet -connect {HOST}:443"""
            result = client.call("POST", f"{client.toolbox(sandbox)}/process/execute", command=command)
            self.assertIn("200 OK", result["result"])
            received = json.loads(REQUEST_LOG.read_text().splitlines()[-1])["headers"]
            self.assertLessEqual(headers.items(), {name.lower(): value for name, value in received.items()}.items())

    def check_snapshots_and_checkpoints(self, client):
        for snapshot, files in self.stored["snapshots"].items():
            self.assert_files(client, client.post("/sandbox", snapshot=snapshot)["id"], files)
        for checkpoint, files in self.stored["checkpoints"].items():
            client.post(f"/sandbox/{checkpoint}/restore")
            self.assert_files(client, checkpoint.split("/")[0], files)

    def assert_files(self, client, sandbox, files):
        self.assertEqual({path: client.read(sandbox, path) for path in files}, files, sandbox)


class StoredReleaseWithBackup(StoredRelease):
    def test_backup_is_restored(self):
        for response in self.stored["responses"].values():
            # A paused sandbox has lost its memory, and reports that until it is started.
            if isinstance(response, dict) and response.get("state") == "paused":
                del response["state"]
        DATA.mkdir()
        restore = ["cluster", "restore", ROOT / "backup", "--passphrase-file", PASSPHRASE, *new_node_options("n1")]
        if damaged := self.stored.get("damaged"):
            self.assertRaisesRegex(OSError, damaged, atoll, *restore, "--dry-run")
        else:
            atoll(*restore, "--dry-run")
        atoll(*restore)
        self.check_cluster(["n1"], VOLATILE | PLACEMENT, is_restored=True)


def load_tests(loader, *_):
    suite = unittest.TestSuite()
    for archive in sorted(HERE.glob("releases/*.tar.xz")):
        version = archive.name.removesuffix(".tar.xz")
        tests = StoredRelease if version == "0.1.0" else StoredReleaseWithBackup
        name = f"Release_{version.replace('.', '_')}"
        suite.addTests(
            loader.loadTestsFromTestCase(
                type(name, (tests, unittest.TestCase), {"version": version, "__module__": __name__})
            )
        )
    return suite
