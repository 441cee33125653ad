"""An operator configures a cluster, loses all of its machines, and restores it with the manual's commands."""

import json
import re
import shutil
import time
from datetime import UTC, datetime

from identity_provider import CLIENT_ID, CLIENT_SECRET, identity_provider
from machines import GATEWAY, INSTALL, WORK, BindMount, network, wait_until
from machines.host import run
from three_nodes import ThreeNodeTest

DOMAIN = "sandboxes.example.org"
BACKUPS = "/var/backups/atoll"
PASSPHRASE = "--passphrase-file <(echo passphrase)"
GRANT = "grant_type=authorization_code&code=user&code_verifier=verifier&redirect_uri=dashboard"


class RestoreTest(ThreeNodeTest):
    def setUp(self):
        self.provider = self.enterContext(identity_provider(GATEWAY))
        self.storage, self.ca = WORK / "backups", WORK / "cluster-ca.pem"
        self.storage.mkdir()
        self.addCleanup(shutil.rmtree, self.storage)
        # The user `atoll` has another ID on each Debian release.
        self.storage.chmod(0o777)
        super().setUp()
        shutil.copy(self.admin.var_lib / "atoll/ca.pem", self.ca)

    def boot(self, machine):
        """Gives each machine the network storage and the identity provider's CA."""
        machine.bind_mounts.append(BindMount(self.storage, BACKUPS, "rw"))
        super().boot(machine)
        machine.run(f"""mkdir -p /usr/local/share/ca-certificates
            echo '{self.provider.ca_pem}' >/usr/local/share/ca-certificates/login.crt
            if command -v update-ca-certificates; then update-ca-certificates; fi""")
        return machine

    def test_a_destroyed_cluster_is_restored_from_its_scheduled_backups(self):
        self.admin.run(f"atoll cluster domain enable {DOMAIN} --no-acme")
        self.set_up_sso()
        [user] = {self.log_in(node) for node in self.nodes}
        ci_key = self.admin.output("atoll key create ci")
        url = self.start_web_server(self.third)
        self.admin.run(f"atoll cluster backup-schedule set {BACKUPS} {PASSPHRASE} --every 2m --keep 1")
        [first_backup] = self.storage.glob("*.backup")
        self.change_timing_during_a_partition(url)
        self.check_local_administration()
        self.admin.eventually("atoll sandbox exec web 'echo latest >file'")
        self.destroy_machines_after_the_next_backup()
        self.assertFalse(first_backup.exists())

        new = self.clean_machine()
        restored = new.run(f"{INSTALL} restore {BACKUPS} {PASSPHRASE}")

        self.assertEqual(self.enabled_services(new), ["atoll-node", "atoll-runner"])
        self.assertRegex(restored.stderr, rf"ns1\.{DOMAIN}\. +IN +A +{new.address}\n")
        self.assertIn("Backups are paused", new.run("atoll status --output table").stderr)
        login = re.search(rf"atoll login \S*{new.address}.*", restored.stderr)[0]
        new.run(f"echo {self.key} | {login}")
        self.assertIn("7000", new.output("atoll cluster config get timing.node_down_after_ms"))
        self.assertEqual(new.eventually(f"echo {ci_key} | {login} >&2; atoll sandbox exec web cat file"), "latest")
        self.assertEqual(self.log_in(new), user)
        new_url = new.output("atoll sandbox url web 8000").rstrip("/") + "/file"
        self.assertIn(DOMAIN, new_url)
        wait_until(lambda: self.fetch(new, new_url) == "latest", description="a new preview URL works")
        self.assertEqual(self.fetch(new, url), "", "the restore has revoked the earlier signed URL")

    def fetch(self, node, url, *options):
        """Requests a URL as if its host resolved to `node`. Returns an empty string after an error."""
        curl = ["curl", "--fail", "--max-time", "5", "--cacert", self.ca, "--connect-to", f"::{node.address}:"]
        return run(*curl, *options, url, check=False).stdout.strip()

    def set_up_sso(self):
        settings = f"login.issuer={self.provider.issuer} login.client_id={CLIENT_ID} login.domains=example.org"
        self.admin.run(f"echo {CLIENT_SECRET} | atoll cluster config set {settings} login.client_secret")

    def log_in(self, node):
        """Returns the user's ID and creation time, which a new account would not have."""
        token_request = node, f"https://{DOMAIN}/api/login/token", "--data", GRANT
        wait_until(lambda: self.fetch(*token_request), description=f"{node.name} offers SSO")
        token = json.loads(self.fetch(*token_request))["id_token"]
        user_request = node, f"https://{DOMAIN}/api/users/me", "--header", f"Authorization: Bearer {token}"
        wait_until(lambda: self.fetch(*user_request), description=f"{node.name} accepts the login")
        user = json.loads(self.fetch(*user_request))
        return user["id"], user["createdAt"]

    def start_web_server(self, node):
        self.create_sandbox("web", node)
        home = self.admin.output("atoll sandbox exec web pwd")
        self.admin.run(f"atoll service set web app --port 8000 -- python3 -m http.server --directory {home} 8000")
        url = self.admin.output("atoll sandbox url web 8000 --ttl-s 7200").rstrip("/") + "/file"
        self.assertIn(DOMAIN, url)
        wait_until(lambda: self.fetch(node, url) == "web", description="the preview URL works")
        return url

    def change_timing_during_a_partition(self, url):
        """The sandbox's node keeps a long lease, while the other nodes get a short failure timeout."""
        change = "atoll cluster config set timing.self_fence_after_ms={} timing.node_down_after_ms={}".format
        self.third.run(change(30_000, 35_000))
        owner = self.info("web")["runnerId"]
        # No API shows when a node has declared its lease. It tries twice a second.
        time.sleep(10)
        cut_at = time.monotonic()
        with network.cut(self.third, [self.admin, self.second]):
            self.admin.eventually(change(5000, 7000))
            wait_until(lambda: self.fetch(self.admin, url) == "web", description="the sandbox has failed over")
            self.assertEqual(self.fetch(self.third, url), "", "two copies serve the same URL")
            self.assertGreater(time.monotonic() - cut_at, 25, "the leader did not wait for the long lease")
            self.assertNotEqual(self.info("web")["runnerId"], owner)
        self.wait_until_healthy()

    def check_local_administration(self):
        self.admin.run("atoll logout")
        self.assertIn("Last complete backup", self.admin.run("atoll status --output table").stderr)
        for user in ("nobody", "atoll"):
            self.assertIn("no API key", self.admin.fails(f"sudo -u {user} atoll key create other --administrator"))
            request = f"sudo -u {user} curl --http0.9 --unix-socket /var/lib/atoll/root.sock http://localhost"
            self.assertEqual(self.admin.attempt(request).stdout, "")
        wait_until(lambda: "is not root" in self.admin.journal(), description="the node rejects its own user")
        self.admin.environment["DAYTONA_API_KEY"] = self.admin.output("atoll key create rescue --administrator")
        self.admin.eventually("atoll sandbox exec web 'sudo test ! -e /var/lib/atoll/root.sock'")

    def destroy_machines_after_the_next_backup(self):
        """First destroys the leader, so that another node has to continue the schedule."""
        status = self.status()
        [leader_id] = [group["leader"] for group in status["groups"] if group["name"] == "cluster"]
        [name] = [node["name"] for node in status["nodes"] if node["id"] == leader_id]
        leader, second, last = sorted(self.nodes, key=lambda node: node.name != name)
        self.admin.run("atoll api -X POST sandbox/web/backup")
        leader.cut_power()
        lost_at = datetime.now(UTC)

        def has_new_backup():
            schedule = json.loads(last.eventually("atoll cluster backup-schedule status --output json"))
            return datetime.fromisoformat(schedule["health"]["lastSuccessAt"]) > lost_at

        wait_until(has_new_backup, description="another node has written a backup", timeout_s=600, interval_s=2)
        second.cut_power()
        self.assertIn(last.name, last.attempt("env -u DAYTONA_API_KEY atoll status").stdout, "root needs no quorum")
        last.cut_power()
