"""Calls the public methods of E2B's Python SDK, and fails if one is neither called nor listed in NOT_CALLED.

The first argument selects the client: sync, async, or older for a release before 2.51.
"""

import asyncio
import inspect
import json
import os
import subprocess
import sys
import time
import unittest
from pathlib import Path
from unittest.mock import patch
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import e2b

IS_ASYNC, IS_OLDER = sys.argv[1] == "async", sys.argv[1] == "older"
NOT_CALLED = {
    # Atoll does not support these.
    "Sandbox": "get_mcp_token get_mcp_url set_paused_retention",
    # features.py calls these.
    "Template": "get_info list list_builds "
    # These make no request, or only pass a public image's name to from_image.
    "to_json to_dockerfile from_alpine_image from_arch_image from_bun_image from_debian_image from_fedora_image "
    "from_node_image from_python_image from_ubuntu_image",
    # These pass a command to run_cmd or set_start_cmd, for a program that no built-in template has.
    "TemplateBuilder": "add_mcp_server beta_dev_container_prebuild beta_set_dev_container_start bun_install",
}
ECHO_HOST = """
from wsgiref.simple_server import make_server
make_server("", 8000, lambda request, start: start("200 OK", []) and [request["HTTP_HOST"].encode()]).serve_forever()
"""
public, called = set(), set()


class Spy:
    """Records the calls to an SDK object, and makes them all awaitable."""

    def __init__(self, target):
        cls = target if inspect.isclass(target) else type(target)
        self.target, self.kind = target, cls.__name__.removeprefix("Async")
        public.update((self.kind, name) for name in dir(cls) if name[0] != "_" and callable(getattr(cls, name)))

    def __getattr__(self, name):
        def wrap(value):
            is_spied = type(value).__name__.endswith(("Sandbox", "Commands", "Filesystem", "Pty", "Git", "Handle"))
            return Spy(value) if is_spied else value

        async def call(*args, **kwargs):
            called.add((self.kind, name))
            return wrap(await resolved(attribute(*args, **kwargs)))

        attribute = getattr(self.target, name)
        return call if callable(attribute) else wrap(attribute)


Sandbox = Spy(e2b.AsyncSandbox if IS_ASYNC else e2b.Sandbox)
Template = Spy(e2b.AsyncTemplate if IS_ASYNC else e2b.Template)


def add_host(authority):
    with open("hosts", "a") as hosts:
        print("127.0.0.1", authority.split(":")[0], file=hosts)


def error_of(url):
    try:
        urlopen(url).close()
    except HTTPError as error:
        return json.load(error)
    return {}


async def resolved(value):
    return await value if inspect.isawaitable(value) else value


async def until(poll, is_done):
    deadline = time.monotonic() + 120
    while not is_done(value := await resolved(poll())):
        assert time.monotonic() < deadline, value
        await asyncio.sleep(0.2)


async def items(pending_paginator):
    paginator, found = await pending_paginator, []
    while paginator.has_next:
        found += await resolved(paginator.next_items())
    return found


async def output(sandbox, command, **options):
    return (await sandbox.commands.run(command, **options)).stdout.strip()


async def stream_input(module, pid, data):
    if IS_OLDER:
        await module.send_stdin(pid, data)
    elif IS_ASYNC:
        stream = await module.stream_input(pid)
        await stream.send(data)
        await stream.close()
    else:
        await module.stream_input(pid, [data])


def non_fatal(assertion):
    """Makes a failed assertion fail its test without ending it, so that one run reports every mismatch."""

    def check(self, *args):
        with self.subTest(line=inspect.currentframe().f_back.f_lineno):
            assertion(self, *args)

    return check


class Methods(unittest.IsolatedAsyncioTestCase):
    assertEqual = non_fatal(unittest.TestCase.assertEqual)
    assertTrue = non_fatal(unittest.TestCase.assertTrue)
    assertFalse = non_fatal(unittest.TestCase.assertFalse)
    assertIn = non_fatal(unittest.TestCase.assertIn)
    assertNotIn = non_fatal(unittest.TestCase.assertNotIn)
    assertGreater = non_fatal(unittest.TestCase.assertGreater)

    async def create(self, *args, factory=Sandbox, **options):
        sandbox = await factory.create(*args, **options)
        self.addAsyncCleanup(sandbox.kill)
        return sandbox

    async def test_lifecycle(self):
        metadata = {"a b": "c&d=+%é"}
        sandbox = await self.create(metadata=metadata, envs={"A": "1"}, timeout=900)
        other = await self.create()
        identity = await output(sandbox, "echo $A $USER $PWD $E2B_SANDBOX $E2B_TEMPLATE_ID $E2B_SANDBOX_ID")
        self.assertEqual(identity, f"1 user /home/user true base {sandbox.sandbox_id}")
        await sandbox.connect(timeout=1)
        info = await sandbox.get_info()
        self.assertEqual((info.metadata, (info.end_at - info.started_at).seconds), (metadata, 900))
        self.assertGreater((await sandbox.get_metrics())[-1].mem_total, 0)
        process = await sandbox.commands.run("sleep 900", background=True, timeout=0)
        await process.disconnect()
        await sandbox.pause()
        self.assertFalse(await sandbox.is_running())
        for query, expected in [
            ({}, [other, sandbox]),
            ({"metadata": metadata}, [sandbox]),
            ({"state": [e2b.SandboxState.PAUSED]}, [sandbox]),
        ]:
            listed = await items(Sandbox.list(e2b.SandboxQuery(**query), limit=1))
            self.assertEqual([item.sandbox_id for item in listed], [item.sandbox_id for item in expected])
        await sandbox.beta_pause()
        await Sandbox.connect(sandbox.sandbox_id)
        self.assertEqual([item.pid for item in await sandbox.commands.list()], [process.pid])
        if not IS_OLDER:
            await sandbox.pause(mode="filesystem")
            await sandbox.connect()
            self.assertEqual(await sandbox.commands.list(), [])
        await sandbox.set_timeout(1)
        await until(sandbox.is_running, lambda is_running: not is_running)
        self.assertEqual([await sandbox.kill(), await other.kill()], [False, True])

    async def test_auto_resume(self):
        sandbox = await self.create(lifecycle={"on_timeout": "pause", "auto_resume": True})
        await sandbox.files.write("a", "kept")
        await sandbox.set_timeout(1)
        await until(sandbox.get_info, lambda info: info.state == "paused")
        self.assertEqual(await output(sandbox, "cat a"), "kept")
        self.assertGreater((await sandbox.get_info()).end_at.timestamp(), time.time() + 200)

    async def test_commands(self):
        sandbox = await self.create()
        commands = sandbox.commands
        self.assertEqual(await output(sandbox, "echo $(whoami) $PWD", user="root", cwd="/tmp"), "root /tmp")
        with self.subTest(), self.assertRaisesRegex(e2b.CommandExitException, "code 3"):
            await commands.run("exit 3")
        for by_handle in (True, False):
            cat = await commands.run("cat", background=True, stdin=True)
            follower = await commands.connect(cat.pid)
            await cat.send_stdin("a")
            await commands.send_stdin(cat.pid, "b")
            await stream_input(commands, cat.pid, "c")
            await (cat.close_stdin() if by_handle else commands.close_stdin(cat.pid))
            self.assertEqual([(await cat.wait()).stdout, (await follower.wait()).stdout], ["abc", "abc"])
        self.assertFalse(await commands.kill(cat.pid))
        self.assertTrue(await (await commands.run("sleep 60", background=True)).kill())

    async def test_terminals(self):
        pty, screen = (await self.create()).pty, bytearray()
        callback = {"on_data": screen.extend} if IS_ASYNC else {}
        terminal = await pty.create(e2b.PtySize(rows=24, cols=80), **callback)
        await terminal.disconnect()
        terminal = await pty.connect(terminal.pid, **callback)
        await pty.resize(terminal.pid, e2b.PtySize(rows=31, cols=99))
        await stream_input(pty, terminal.pid, b"stty size; ")
        await pty.send_stdin(terminal.pid, b"exit\n")
        await (terminal.wait() if IS_ASYNC else terminal.wait(on_pty=screen.extend))
        self.assertIn(b"31 99", screen)
        self.assertFalse(await pty.kill(terminal.pid))

    async def test_files(self):
        sandbox = await self.create()
        files, events, content = sandbox.files, [], os.urandom(300_000)
        self.assertEqual([await files.make_dir("d"), await files.make_dir("d")], [True, False])
        watcher = await (files.watch_dir("d", events.append) if IS_ASYNC else files.watch_dir("d"))
        await files.write("d/a", content)
        await until(events.copy if IS_ASYNC else watcher.get_new_events, lambda new: "a" in [e.name for e in new])
        await watcher.stop()
        await files.write_files([{"path": "d/b", "data": "b"}, {"path": "/app/c", "data": "c"}])
        await files.rename("d/a", "d/z")
        self.assertEqual([entry.name for entry in await files.list("d")], ["b", "z"])
        self.assertEqual(await files.read("d/z", format="bytes"), content)
        self.assertEqual((await files.get_info("/app/c")).owner, "user")
        await sandbox.commands.run("ln -s /tmp /tmp/link")
        self.assertEqual((await files.get_info("/tmp/link")).type.value, "dir" if IS_OLDER else "symlink")
        await files.remove("d")
        self.assertFalse(await files.exists("d"))

    async def test_git(self):
        sandbox = await self.create()
        git, origin, work = sandbox.git, "/tmp/origin", "/tmp/work"
        await git.configure_user("Test", "test@example.org")
        await git.dangerously_authenticate("test", "password", host="localhost")
        await git.set_config("a.b", "c")
        await git.init(origin, bare=True, initial_branch="main")
        await git.init(work, initial_branch="main")
        await git.remote_add(work, "origin", origin)
        self.assertEqual([await git.get_config("a.b"), await git.remote_get(work, "origin")], ["c", origin])
        await sandbox.files.write(f"{work}/a", "committed")
        await git.add(work)
        await git.commit(work, "first")
        await git.push(work, "origin", "main")
        await git.clone(origin, "/tmp/clone")
        await git.pull("/tmp/clone")
        self.assertEqual(await sandbox.files.read("/tmp/clone/a"), "committed")
        await git.create_branch(work, "topic")
        await git.checkout_branch(work, "main")
        await git.delete_branch(work, "topic")
        await sandbox.files.remove(f"{work}/a")
        await git.reset(work)
        await git.restore(work, ["a"])
        self.assertEqual([(await git.branches(work)).branches, (await git.status(work)).is_clean], [["main"], True])

    async def test_hosts_and_links(self):
        for is_public in (True, False):
            with patch.dict(os.environ):
                del os.environ["E2B_SANDBOX_URL"]
                sandbox = await self.create(network={"allow_public_traffic": is_public})
            for port in (49983, 8000):
                add_host(await sandbox.get_host(port))
            upload = await sandbox.upload_url("a b", use_signature_expiration=600)
            urlopen(Request(upload, b"linked", {"Content-Type": "application/octet-stream"})).close()
            self.assertEqual(urlopen(await sandbox.download_url("/home/user/a b", user="root")).read(), b"linked")
            await output(
                sandbox, "python3 -m http.server &>/dev/null & until curl -s 127.0.0.1:8000; do sleep .2; done"
            )
            request = Request(f"https://{await sandbox.get_host(8000)}/a%20b")
            if not is_public:
                self.assertRaisesRegex(HTTPError, "403", urlopen, request)
                request.add_header("E2B-Traffic-Access-Token", sandbox.traffic_access_token)
            self.assertEqual(urlopen(request).read(), b"linked")

    async def test_domain_without_urls(self):
        self.enterContext(patch.dict(os.environ))
        del os.environ["E2B_API_URL"], os.environ["E2B_SANDBOX_URL"]
        add_host(f"api.{os.environ['E2B_DOMAIN']}")
        Path("by-host").write_text("uploaded")
        await Template.build(Template.target(file_context_path=".").from_base_image().copy("by-host", "a"), "by-host")
        sandbox = await self.create("by-host")
        add_host(await sandbox.get_host(49983))
        self.assertEqual(await output(sandbox, "cat a"), "uploaded")

    async def test_network_rules(self):
        sandbox = await self.create(allow_internet_access=False)
        self.assertEqual((await sandbox.get_info()).network["deny_out"], ["0.0.0.0/0"])
        for allowed, denied in [(["*.example.org"], ["192.0.2.0/24"]), ([], ["0.0.0.0/0"]), ([], [])]:
            await sandbox.update_network({"allow_out": allowed, "deny_out": denied})
            network = (await sandbox.get_info()).network
            self.assertEqual((network["allow_out"], network["deny_out"]), (allowed, denied))
        with self.subTest(), self.assertRaisesRegex(e2b.SandboxException, "maskRequestHost must be a host"):
            await Sandbox.create(network={"mask_request_host": "https://localhost"})

    @unittest.skipIf(IS_OLDER, "forks require a newer SDK")
    async def test_fork_keeps_file_metadata_and_host_mask(self):
        parent, metadata = await self.create(network={"mask_request_host": "example.org:${PORT}"}), {"a": "b c"}
        self.assertEqual((await parent.files.write("echo.py", ECHO_HOST, metadata=metadata)).metadata, metadata)
        sandbox = Spy((await parent.fork(timeout=600))[0])
        self.addAsyncCleanup(sandbox.kill)
        info = await sandbox.get_info()
        self.assertEqual((info.network["mask_request_host"], info.metadata), ("example.org:${PORT}", {}))
        self.assertEqual((await sandbox.files.get_info("echo.py")).metadata, metadata)
        add_host(host := await sandbox.get_host(8000))
        await output(sandbox, "python3 echo.py &>/dev/null & until curl -s 127.0.0.1:8000; do sleep .2; done")
        self.assertEqual(urlopen(f"http://{host}").read(), b"example.org:8000")
        for end in (sandbox.pause, sandbox.kill):
            await end()
            await until(lambda: error_of(f"https://{host}"), lambda body: body.get("code") == 502)
            self.assertIn("was not found", error_of(f"https://{host}")["message"])

    async def test_kill_during_a_command(self):
        for _ in range(10):
            sandbox = await self.create()
            command = await sandbox.commands.run("sleep 60", background=True)
            await sandbox.kill()
            # Older SDKs repeat the message of the server.
            with self.assertRaisesRegex(e2b.SandboxException, "sandbox was (killed|not found)"):
                await command.wait()

    async def test_missing_mcp_gateway(self):
        with self.assertRaisesRegex(e2b.SandboxException, "mcp-gateway: command not found"):
            await Sandbox.create("base", mcp={"server": {}})
        for info in await items(Sandbox.list()):
            await Sandbox.kill(info.sandbox_id)

    async def test_snapshots_and_forks(self):
        sandbox = await self.create()
        for content in ("old", "new"):
            await sandbox.files.write("a", content)
            snapshot = (await sandbox.create_snapshot(name="saved")).snapshot_id
        self.assertEqual([item.snapshot_id for item in await items(sandbox.list_snapshots())], [snapshot])
        forks = [] if IS_OLDER else await sandbox.fork(count=2, timeout=600)
        for fork in forks:
            self.addAsyncCleanup(Spy(fork).kill)
        self.assertEqual(len(forks), 0 if IS_OLDER else 2)
        await sandbox.kill()
        for copy in [*map(Spy, forks), await self.create(snapshot)]:
            self.assertEqual(await output(copy, "echo $(cat a) $E2B_SANDBOX_ID"), f"new {copy.sandbox_id}")
            await copy.kill()
        self.assertEqual([await Sandbox.delete_snapshot(snapshot) for _ in range(2)], [True, False])

    async def test_template_builder(self):
        recipe = json.loads(Path(__file__).with_name("template.json").read_text())
        for path, content in recipe["files"].items():
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            Path(path).write_text(content)
        builder = Spy(Template.target(file_context_path=".").from_base_image())
        for method, *args in recipe["steps"]:
            await getattr(builder, method)(*args)
        await builder.npm_install(["--no-audit", "/srv/packages/npm"], g=True)
        await builder.set_start_cmd("sleep 2; touch up; python3 -m http.server", "false")
        probes = [e2b.wait_for_file("up"), e2b.wait_for_process("python3"), e2b.wait_for_url("http://127.0.0.1:8000")]
        template = await builder.set_ready_cmd(" && ".join(probe.get_cmd() for probe in probes))
        await Template.build(template, "steps", on_build_logs=print)
        sandbox = await self.create("steps")
        self.assertEqual(await output(sandbox, "curl -s 127.0.0.1:8000/link"), "a")
        for command, expected in {**recipe["outputs"], "demo": "from npm"}.items():
            with self.subTest(command):
                self.assertEqual(await output(sandbox, command), expected)

    async def test_unsupported_template_methods(self):
        for method, *args in [("from_aws_registry", "id", "secret", "region"), ("from_gcp_registry", {"a": "b"})]:
            with self.subTest(method), self.assertRaisesRegex(e2b.BuildException, "add the registry"):
                await Template.build(await getattr(Spy(Template.target()), method)("atoll-base", *args), "private")

    async def test_templates(self):
        def new():
            return Spy(Template.target(file_context_path="."))

        Path("a b.txt").write_text("copied")
        template = (await new().from_base_image()).set_workdir("/srv/my app").copy("a b.txt", "a", mode=0o600)
        template = template.set_envs({"A": 'it\'s "quoted"'}).run_cmd('echo " $A" >>a\necho built-$(whoami)')
        template = template.set_start_cmd("sleep 1; python3 -m http.server", e2b.wait_for_port(8000))
        logs = []
        await Template.build(template, "web", memory_mb=2048, on_build_logs=logs.append)
        self.assertEqual(sum("built-user" in entry.message for entry in logs), 1)

        # A failed rebuild leaves the template unchanged.
        with self.subTest(), self.assertRaisesRegex(e2b.BuildException, "7"):
            await Template.build(await new().from_dockerfile("FROM e2bdev/base\nRUN exit 7"), "web")
        sandbox = await self.create("web")
        self.assertEqual(await output(sandbox, "curl -s 127.0.0.1:8000/a"), 'copied it\'s "quoted"')
        self.assertEqual(await output(sandbox, "stat -c '%U %a' a"), "user 600")
        self.assertEqual((await sandbox.get_info()).memory_mb, 2048)

        uncached = Spy(await new().skip_cache())
        template = (await uncached.from_image("atoll-base")).make_dir("d").set_user("other")
        build = await Template.build_in_background(template, "web:v2")
        await until(lambda: Template.get_build_status(build), lambda info: info.status != "building")
        self.assertEqual(await output(await self.create("web:v2"), "echo $USER $(stat -c %U d)"), "other user")

        await Template.build((await new().from_template("web")).set_start_cmd("exit 9", "false"), "broken")
        with self.subTest(), self.assertRaisesRegex(e2b.SandboxException, "start command failed: exit code 9"):
            await Sandbox.create("broken")
        self.assertEqual(len(await items(Sandbox.list())), 2)
        await Template.assign_tags("web:v2", ["stable"])
        await Template.remove_tags("web", "v2")
        self.assertEqual([tag.tag for tag in await Template.get_tags("web")], ["default", "stable"])
        await (Sandbox.delete_snapshot if IS_OLDER else Template.delete)("web")
        self.assertEqual([await Template.exists("web"), await Template.alias_exists("web:default")], [True, False])

    @unittest.skipIf(IS_OLDER, "the interpreter package requires a newer SDK")
    def test_documented_examples(self):
        for page, expected in [("README.md", "hello\n\n"), ("docs/get-started/from-e2b.md", "21\nhello you\n")]:
            text = (Path(__file__).parents[3] / page).read_text()
            code = text[text.index("\nfrom e2b") :].split("```")[0]
            self.assertEqual(subprocess.check_output([sys.executable, "-c", code], text=True), expected)

    @unittest.skipIf(IS_OLDER, "the interpreter package requires a newer SDK")
    async def test_code_interpreter(self):
        import e2b_code_interpreter as package

        sandbox = await self.create(timeout=900, factory=Spy(package.AsyncSandbox if IS_ASYNC else package.Sandbox))
        frame = await sandbox.run_code("import pandas\nframe = pandas.DataFrame({'a': [1, 2]})\nframe")
        self.assertEqual(frame.results[0].data, {"a": [1, 2]})
        plot = await sandbox.run_code("import matplotlib.pyplot as plt\nframe.plot(title='T')\nplt.show()")
        figure = plot.results[0]
        self.assertEqual((figure.chart.type, figure.chart.title, figure.png[:5]), ("line", "T", "iVBOR"))
        for language, code in [("js", "console.log(3)"), ("ts", "console.log(3 as number)"), ("bash", "echo 3")]:
            with self.subTest(language):
                self.assertEqual("".join((await sandbox.run_code(code, language=language)).logs.stdout), "3\n")
        if not IS_ASYNC:
            libraries = await sandbox.run_code(Path(__file__).with_name("libraries.py").read_text(), timeout=600)
            self.assertEqual(libraries.error, None)
        context = await sandbox.create_code_context()
        self.assertEqual((await sandbox.run_code("x = 2; x", context=context)).text, "2")
        await sandbox.restart_code_context(context)
        self.assertEqual((await sandbox.run_code("x", context=context)).error.name, "NameError")
        await sandbox.remove_code_context(context)
        self.assertNotIn(context.id, [item.id for item in await sandbox.list_code_contexts()])


def tearDownModule():
    missing = [(kind, name) for kind, name in public - called if name not in NOT_CALLED.get(kind, "").split()]
    assert not missing, f"never called: {sorted(missing)}"


unittest.main(argv=sys.argv[:1], verbosity=2, warnings="ignore")
