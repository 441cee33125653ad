"""Tests single features with E2B's Python SDK. The first argument is a test's name without `test_`."""

import asyncio
import json
import os
import signal
import sys
import time
import unittest
from unittest.mock import patch
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import e2b
import e2b_code_interpreter
from e2b.api.client.api.sandboxes import get_sandboxes_sandbox_id_logs, get_v_2_sandboxes_sandbox_id_logs
from e2b.api.client_sync import get_api_client

# Its response has no length, and ends without a TLS close_notify.
HTTPS_SERVER = """
import ssl, sys
from wsgiref.simple_server import make_server
server = make_server("", int(sys.argv[1]), lambda request, start: start("200 OK", []) and [b"over ", b"TLS"])
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert.pem", "key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""
# The cluster's nodes by ID, each with its `http` URL and `pid`.
NODES = json.loads(os.environ["NODES"])


def resolvable(host):
    with open("hosts", "a") as hosts:
        print("127.0.0.1", host.split(":")[0], file=hosts)
    return host


async def watch_until_killed(sandbox_id):
    sandbox, ended = await e2b.AsyncSandbox.connect(sandbox_id), asyncio.get_running_loop().create_future()
    handle = await sandbox.files.watch_dir("/tmp", lambda _: None, on_exit=ended.set_result, timeout=300)
    await sandbox.kill()
    error = await ended
    await handle.stop()
    return error


def items(paginator):
    found = []
    while paginator.has_next:
        found += paginator.next_items()
    return found


class Features(unittest.TestCase):
    def create(self, template="atoll-base", factory=e2b.Sandbox, **options):
        sandbox = factory.create(template, **options)
        self.addCleanup(sandbox.kill)
        return sandbox

    def test_pandas(self):
        sandbox = self.create(None, e2b_code_interpreter.Sandbox, timeout=900)
        sandbox.run_code("import pandas as pd")
        for frequency, second in [("D", "01-02T00"), ("B", "01-02T00"), ("h", "01-01T01"), ("MS", "02-01T00")]:
            dates = f"pd.date_range('2024-01-01', periods=3, freq='{frequency}')"
            run = sandbox.run_code(f"pd.Series([1, 2, 3], {dates}).plot()")
            (chart,) = [result.chart for result in run.results if result.chart]
            self.assertEqual((chart.x_scale, run.logs.stderr), ("datetime", []))
            self.assertEqual([x[:13] for x, _ in chart.elements[0].points[:2]], ["2024-01-01T00", f"2024-{second}"])
        run = sandbox.run_code("pd.DataFrame([[1, 2]], columns=['a', 'a'])")
        self.assertEqual((run.results[0].data, run.logs.stderr), ({"a": [2]}, []))

    def test_builds(self):
        def build(name, command="true"):
            return e2b.Template.build(e2b.Template().from_template("atoll-base").run_cmd(command), name).build_id

        def builds(**filters):
            return [(build.build_id, build.tags) for build in items(e2b.Template.list_builds("app", **filters))]

        first, second = build("app"), build("app:v2")
        self.assertRaises(e2b.BuildException, build, "app", "false")
        names = [template.names[0] for template in items(e2b.Template.list(limit=1))]
        self.assertEqual([name for name in names if name.startswith(("app", "base"))], ["app", "base"])
        info = e2b.Template.get_info("app")
        self.assertEqual((info.build_count, info.default_build.build_id, info.is_default), (3, first, False))
        self.assertTrue(e2b.Template.get_info("base").is_default)
        self.assertEqual(builds(limit=1)[1:], [(second, ["v2"]), (first, ["default"])])
        self.assertEqual(builds(tags=["v2", "v3"]), [(second, ["v2"])])
        self.assertEqual(builds(statuses=[e2b.TemplateBuildStatus.ERROR]), builds()[:1])
        self.assertRaises(e2b.TemplateNotFoundException, e2b.Template.get_info, "missing")

    def test_logs(self):
        template = e2b.Template().from_template("atoll-base").set_start_cmd("echo out-1; echo out-2", "true")
        e2b.Template.build(template, "app")
        client, sandbox_id = get_api_client(e2b.ConnectionConfig()), self.create("app").sandbox_id
        read, deadline = get_v_2_sandboxes_sandbox_id_logs.sync, time.monotonic() + 60
        while len(entries := read(sandbox_id, client=client, search="out-").logs) < 2:
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.2)
        self.assertEqual([entry.message for entry in entries], ["out-1", "out-2"])
        start = round(entries[0].timestamp.timestamp() * 1000) + 1
        rest = get_sandboxes_sandbox_id_logs.sync(sandbox_id, client=client, start=start, limit=1)
        self.assertEqual([entry.line for entry in rest.logs], ["out-2"])
        self.assertEqual(read(self.create().sandbox_id, client=client).logs, [])

    def test_volumes(self):
        volume = e2b.Volume.create("data")
        self.assertRaises(e2b.VolumeException, e2b.Volume.create, "data")
        self.assertEqual([item.volume_id for item in e2b.Volume.list()], [volume.volume_id])
        self.assertEqual(e2b.Volume.connect(volume.volume_id).name, "data")
        self.assertRaisesRegex(e2b.VolumeException, "mount the volume", volume.read_file, "/a")
        for mounts, error in [({"/data": "missing"}, "Volume with name missing"), ({"/etc": volume}, "system dir")]:
            self.assertRaisesRegex(e2b.SandboxException, error, self.create, volume_mounts=mounts)
        with self.create(volume_mounts={"/data": volume}) as writer:
            writer.files.write("/data/a", "kept")
            self.assertEqual(writer.get_info().volume_mounts, [{"name": "data", "path": "/data"}])
            self.assertRaises(e2b.VolumeException, e2b.Volume.destroy, volume.volume_id)
        with self.create(volume_mounts={"/mnt/other": "data"}) as reader:
            self.assertEqual(reader.commands.run("cat /mnt/other/a").stdout, "kept")
        self.assertEqual([e2b.Volume.destroy(volume.volume_id) for _ in range(2)], [True, False])

    def test_streams(self):
        for end in (e2b.Sandbox.kill, e2b.Sandbox.pause, lambda sandbox_id: e2b.Sandbox.set_timeout(sandbox_id, 1)):
            with self.subTest(end):
                sandbox = self.create()
                command = sandbox.commands.run("sleep 600", background=True, timeout=300)
                handles = [command, sandbox.pty.create(e2b.PtySize(rows=24, cols=80), timeout=300)]
                resolvable(sandbox.get_host(49983))
                # Without a URL, the client uses HTTP/2 and the sandbox's own host.
                for url in ["", *(f"{node['http']}/e2b/sandbox" for node in NODES.values())]:
                    with patch.dict(os.environ, E2B_SANDBOX_URL=url):
                        handles.append(e2b.Sandbox.connect(sandbox.sandbox_id).commands.connect(command.pid, 300))
                end(sandbox.sandbox_id)
                for handle in handles:
                    self.assertRaisesRegex(e2b.SandboxNotRunningException, "was not found", handle.wait)

        error = asyncio.run(watch_until_killed(self.create().sandbox_id))
        self.assertIsInstance(error, e2b.SandboxNotRunningException)

        sandbox = self.create(factory=e2b_code_interpreter.Sandbox)
        with self.assertRaisesRegex(e2b.TimeoutException, "was killed"):
            sandbox.run_code("import time; print(1, flush=True); time.sleep(600)", on_stdout=lambda _: sandbox.kill())

    def kill_owner_during_command(self, sandbox, message):
        url = os.environ["E2B_API_URL"].removesuffix("/e2b") + f"/api/sandbox/{sandbox.sandbox_id}"
        key = os.environ["E2B_API_KEY"].replace("e2b_", "dtn_", 1)
        owner = json.load(urlopen(Request(url, headers={"Authorization": f"Bearer {key}"})))["runnerId"]
        command = sandbox.commands.run("sleep 600", background=True, timeout=120)
        os.kill(NODES[owner]["pid"], signal.SIGKILL)
        self.assertRaisesRegex(e2b.SandboxUnreachableException, message, command.wait)

    def test_outage(self):
        self.kill_owner_during_command(e2b.Sandbox.create("atoll-base"), "before the stream completed")

    def test_failover(self):
        sandbox = e2b.Sandbox.create("atoll-base", timeout=900)
        sandbox.files.write("kept", "yes")
        # A pause saves the files on another node.
        sandbox.pause(mode="filesystem")
        sandbox.connect(timeout=900)
        self.kill_owner_during_command(sandbox, "before the stream completed|node was lost")
        deadline = time.monotonic() + 120
        while True:
            try:
                return self.assertEqual(sandbox.commands.run("cat kept").stdout, "yes")
            except e2b.SandboxException as error:
                self.assertLess(time.monotonic(), deadline, error)
                time.sleep(0.2)

    def test_https(self):
        sandbox = self.create(network={"https_ports": [8443]})
        info = sandbox.get_info()
        self.assertEqual((info.network["https_ports"], info.metadata), ([8443], {}))
        sandbox.files.write("tls.py", HTTPS_SERVER)
        sandbox.commands.run("openssl req -x509 -nodes -subj /CN=dev -keyout key.pem -out cert.pem")
        for port in (8443, 8444):
            wait = f"until curl -skI https://127.0.0.1:{port}; do sleep .2; done"
            sandbox.commands.run(f"python3 tls.py {port} &>/dev/null & {wait}")
        self.assertEqual(urlopen(f"https://{resolvable(sandbox.get_host(8443))}").read(), b"over TLS")
        with self.assertRaises(HTTPError) as undeclared:
            urlopen(f"https://{resolvable(sandbox.get_host(8444))}")
        self.assertEqual(undeclared.exception.code, 502)
        self.assertIn("https_ports", undeclared.exception.read().decode())

    def test_secrets(self):
        created = e2b.Secret.create("API-Key", "first", {"team": "a"})
        self.assertEqual((created.version, e2b.Secret.fill(created)), (1, e2b.Secret.fill("api-key")))
        self.assertRaises(e2b.SecretException, e2b.Secret.create, "api-key", "again")
        for options in [{"randomized_placeholder": True}, {"metadata": {"a": "b" * 9000}}]:
            self.assertRaises(e2b.SecretException, e2b.Secret.create, "other", "value", **options)
        updated = e2b.Secret.update("API-Key", "second")
        self.assertEqual((updated.version, updated.metadata), (2, {"team": "a"}))
        self.assertEqual(e2b.Secret.get_info(created.secret_id), updated)
        other = e2b.Secret.create("other", "value")
        self.assertEqual(items(e2b.Secret.list(limit=1)), [updated, other])
        self.assertEqual([e2b.Secret.destroy("other"), e2b.Secret.exists("other")], [True, False])


unittest.main(argv=["features", f"Features.test_{sys.argv[1]}"], warnings="ignore")
