"""Runs scripts/advisories.py with the real cargo-deny and npm, against local databases."""

import json
import os
import subprocess
import tempfile
import threading
import unittest
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import unquote

SCRIPT = Path(__file__).parents[1] / "advisories.py"
ADVISORY = """```toml
[advisory]
id = "RUSTSEC-2020-9999"
package = "russh"
date = "2020-01-01"
[versions]
patched = []
```

# A test advisory

It affects every version.
"""


class Advisories(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def check(self, status, *options, **variables):
        result = subprocess.run([SCRIPT, *options], env=os.environ | variables, text=True, capture_output=True)
        self.assertEqual(result.returncode, status, result.stdout + result.stderr)
        return result.stdout

    def check_npm(self, status, http_status, advisories):
        class Registry(BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                self.respond(http_status, advisories)

            def do_GET(self):
                self.respond(200, {"name": unquote(self.path[1:]), "versions": {}})

            def respond(self, code, body):
                self.send_response(code)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            def log_message(self, *arguments):
                pass

        with HTTPServer(("127.0.0.1", 0), Registry) as server:
            threading.Thread(target=server.serve_forever).start()
            settings = {
                "npm_config_registry": f"http://127.0.0.1:{server.server_port}",
                "npm_config_cache": str(self.dir),
                "npm_config_noproxy": "127.0.0.1",
                "npm_config_fetch_retries": "0",
                "npm_config_update_notifier": "false",
            }
            try:
                return self.check(status, "--only=npm", **settings)
            finally:
                server.shutdown()

    def check_rust(self, status, package, updated):
        """Uses a database with one advisory, for `package`, whose last commit has the date `updated`."""
        database = Path(tempfile.mkdtemp(dir=self.dir))
        advisory = database / f"crates/{package}/RUSTSEC-2020-9999.md"
        advisory.parent.mkdir(parents=True)
        advisory.write_text(ADVISORY.replace("russh", package))
        commit = "git init -q && git add . && git -c user.name=test -c user.email=test@example.org commit -qm test"
        environment = os.environ | {"GIT_COMMITTER_DATE": updated.isoformat(timespec="seconds")}
        subprocess.run(commit, shell=True, cwd=database, env=environment, check=True)
        return self.check(status, "--only=rust", f"--rust-database={database}")

    def test_an_advisory_for_the_vendored_russh_fails(self):
        self.assertIn("RUSTSEC-2020-9999 russh", self.check_rust(1, "russh", datetime.now(UTC)))

    def test_a_rust_database_older_than_30_days_is_not_a_pass(self):
        for days, status, verdict in [(29, 0, "PASSED"), (31, 2, "NOT CHECKED")]:
            updated = datetime.now(UTC) - timedelta(days=days)

            output = self.check_rust(status, "not-a-dependency", updated)

            self.assertIn(f"rust: {verdict}\n  database of {updated.date()}", output)

    def test_an_unreachable_rust_database_is_not_a_pass(self):
        output = self.check(2, "--only=rust", f"--rust-database={self.dir}/missing")
        self.assertIn("rust: NOT CHECKED\n  cannot reach the database", output)

    def test_npm_passes_fails_or_is_not_checked(self):
        advisory = {"id": 1, "url": "URL", "title": "A test advisory", "severity": "low", "vulnerable_versions": "*"}

        self.assertIn("npm: PASSED", self.check_npm(0, 200, {}))
        self.assertIn("URL react: A test advisory", self.check_npm(1, 200, {"react": [advisory]}))
        self.assertIn("npm: NOT CHECKED\n  cannot reach", self.check_npm(2, 503, {}))

    def check_gvisor(self, status, name, go="1.27.3", age_days=0):
        pin = f"v0.0.0-{datetime.now(UTC) - timedelta(days=age_days):%Y%m%d%H%M%S}-79e94b173005"
        (self.dir / "runsc.copyright").write_text(f"======== gvisor.dev/gvisor@{pin}\n\n======== go{go}\n")
        return self.check(status, f"--only={name}", f"--gvisor={self.dir}", f"--go-database={self.dir.as_uri()}")

    def write_go_database(self, module, *bounds):
        events = [{"fixed" if index % 2 else "introduced": bound} for index, bound in enumerate(bounds)]
        files = {
            "index/db.json": {"modified": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"},
            "index/modules.json": [{"path": module, "vulns": [{"id": "GO-1", "fixed": bounds[-1]}]}],
            "ID/GO-1.json": {"affected": [{"package": {"name": module}, "ranges": [{"events": events}]}]},
        }
        for name, content in files.items():
            (self.dir / name).parent.mkdir(exist_ok=True)
            (self.dir / name).write_text(json.dumps(content))

    def test_a_gvisor_pin_older_than_60_days_fails(self):
        self.check_gvisor(0, "pin", age_days=59)
        self.assertIn("--pin go", self.check_gvisor(1, "pin", age_days=61))

    def test_go_advisories_apply_to_the_versions_in_gvisor(self):
        self.assertIn("go: NOT CHECKED", self.check_gvisor(2, "go"))

        self.write_go_database("stdlib", "0", "1.26.9", "1.27.0-0", "1.27.10")
        self.assertIn("GO-1 stdlib 1.27.3", self.check_gvisor(1, "go"))
        self.check_gvisor(0, "go", go="1.26.9")

        fixed = f"0.0.0-{datetime.now(UTC) - timedelta(days=5):%Y%m%d%H%M%S}-0123456789ab"
        self.write_go_database("gvisor.dev/gvisor", "0", fixed)
        self.assertIn("GO-1 gvisor.dev/gvisor", self.check_gvisor(1, "go", age_days=6))
        self.check_gvisor(0, "go", age_days=4)
