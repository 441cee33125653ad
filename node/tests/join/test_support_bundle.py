"""`atoll support-bundle` on a node whose configuration and log contain secrets."""

import json
import re
import tarfile

from machines import ClusterTest

SETTINGS = """
# The old password was comment-secret.
[mail]
server = "smtp://127.0.0.1:1"
from = "atoll@example.org"
username = "mail-user"
password_file = "/var/lib/mail-password"
[runtime.registries."registry.lan"]
mirrors = ["http://127.0.0.1:1/path-secret"]
"""
# Writes a file to the journal as output of the node's unit.
LOG_MESSAGES = """
mkdir -p /run/systemd/system/atoll-node.service.d
printf '[Service]\\nExecReload=+cat /var/lib/messages' >/run/systemd/system/atoll-node.service.d/log.conf
systemctl daemon-reload; systemctl reload atoll-node; journalctl --sync
"""


class SupportBundle(ClusterTest):
    def test_the_bundle_describes_the_node_without_secrets(self):
        node = self.create_cluster()
        (node.var_lib / "mail-password").write_text("file secret\n")
        node.run("chown atoll /var/lib/mail-password; chmod 600 /var/lib/mail-password")
        node.run(f"cat >>/etc/atoll/node.toml <<'END'{SETTINGS}END")
        node.run("atoll sandbox create web --env NAME=variable-secret")
        tokens = [
            self.key,
            node.run("atoll cluster token create").stdout.strip(),
            json.loads(node.run("atoll api -X POST sandbox/web/ssh-access").stdout)["token"],
            json.loads(node.run("atoll api sandbox/web/ports/80/preview-url").stdout)["token"],
            json.loads(node.run("atoll api sandbox/web/ports/80/signed-preview-url").stdout)["token"],
        ]
        private_keys = "".join(path.read_text() for path in (node.var_lib / "atoll/identity").glob("*.key"))
        self.assertIn("PRIVATE KEY", private_keys)
        # The node does not log these itself, but an error from a library or from another program could quote them.
        with (node.var_lib / "messages").open("w") as messages:
            for text in [*tokens, private_keys, "file secret", "https://me:a-secret@hooks.lan/b-secret?c=d-secret"]:
                print(f"WARN rejected {text} today", file=messages)
        node.run(LOG_MESSAGES)

        files = self.bundle(node, "first", "HTTPS_PROXY=http://me:proxy-secret@127.0.0.1:1 NO_PROXY='*'")

        secrets = [*tokens, "file secret", "mail-user", "-secret", *re.findall(r"(?m)^[\w+/=]{20,}$", private_keys)]
        self.assert_absent(secrets, files)
        self.assertEqual((node.var_lib / "first").stat().st_mode & 0o777, 0o600)
        self.assertEqual(files["version.txt"], node.run("atoll version").stdout)
        self.assertIn(node.address, files["system.txt"])
        self.assertIn(f'name = "{node.name}"', files["node.toml"])
        self.assertIn("127.0.0.1:1/[redacted]", files["node.toml"])
        self.assertIn("this machine can run sandboxes", files["doctor.txt"])
        self.assertRegex(files["logs/node.log"], r"(?s)node serves.*WARN rejected \[redacted\] today")
        self.assertEqual(json.loads(files["cluster/status.json"])["nodes"][0]["id"], self.status()["nodes"][0]["id"])
        self.assertIn("atoll_node_info", files["cluster/metrics.txt"])
        self.assertIn("exists", node.fails("atoll support-bundle /var/lib/first"))

        # The node is stopped, and a syntax error would make the parser quote a secret.
        node.run("systemctl stop atoll-node; echo a line-secret | cat /etc/atoll/node.toml - >/var/lib/bad.toml")
        files = self.bundle(node, "second", "echo from a pipe |", "--config /var/lib/bad.toml --log-file /dev/stdin")

        self.assert_absent(secrets, files)
        self.assertIn("node serves", files["logs/node.log"])
        self.assertEqual(files["logs/file-1.log"], "from a pipe\n")
        self.assertRegex(files["node.toml"], "^Not collected: .*line")
        self.assertRegex(files["cluster/status.json"], "^Not collected")

    def bundle(self, node, name, prefix, options=""):
        created = node.run(f"{prefix} atoll support-bundle /var/lib/{name} {options}")
        self.assertEqual(created.stdout, f"/var/lib/{name}\n")
        with tarfile.open(node.var_lib / name) as archive:
            return {it.name.removeprefix("atoll-support/"): archive.extractfile(it).read().decode() for it in archive}

    def assert_absent(self, secrets, files):
        for name, contents in files.items():
            self.assertEqual([secret for secret in secrets if secret in contents], [], name)
