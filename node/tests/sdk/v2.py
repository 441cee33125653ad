"""Every method of `Daytona().v2`, by the unmodified SDK 2, sync or async. One that nobody calls is a failure.

Arguments: sync or async, API key, three node base URLs, the id of a sandbox with a desktop if there is one."""

import asyncio
import inspect
import os
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from importlib.metadata import version

mode, key, first, second, third, *desktops = sys.argv[1:]
os.environ["DAYTONA_API_KEY"] = key

from daytona import AsyncDaytona, Daytona  # noqa: E402
from daytona.v2 import ComputerUseResolution, ImageBuilder, TerminalSize, VolumeMount  # noqa: E402

loop = asyncio.new_event_loop()
called: set[str] = set()
offered: dict[str, str] = {}


def now(result):
    """What the async client only promises."""
    if inspect.isasyncgen(result) or hasattr(result, "__aiter__"):
        return loop.run_until_complete(listed(result))
    if inspect.isawaitable(result):
        return loop.run_until_complete(awaited(result))
    return list(result) if inspect.isgenerator(result) else result


async def listed(items) -> list:
    return [item async for item in items]


async def awaited(result):
    return await result


class Watched:
    """Says which methods are called, and waits for them."""

    def __init__(self, of):
        self.of = of
        kind = type(of)
        for name, member in inspect.getmembers(kind, callable):
            if not name.startswith("_") and name not in ("close", "aclose"):
                offered[f"{kind.__name__.removeprefix('Async')}.{name}"] = str(member)

    def __getattr__(self, name):
        member = getattr(self.of, name)
        if type(member).__module__.startswith("daytona") and not isinstance(member, type) and not callable(member):
            return Watched(member) if hasattr(type(member), "__dict__") and is_service(member) else member
        if not callable(member):
            return member
        called.add(f"{type(self.of).__name__.removeprefix('Async')}.{name}")

        def call(*arguments, **options):
            result = now(member(*[plain(argument) for argument in arguments], **{k: plain(v) for k, v in options.items()}))
            return Watched(result) if is_service(result) else result

        return call


def is_service(value) -> bool:
    return type(value).__module__.startswith("daytona") and any(
        name.endswith(("Service", "Handle", "Session", "Connection", "Sandbox", "Context")) for name in [type(value).__name__]
    )


def plain(value):
    return value.of if isinstance(value, Watched) else value


def client(base: str):
    os.environ["DAYTONA_V2_API_URL"] = f"{base}/api/v2"
    root = AsyncDaytona() if mode == "async" else Daytona()
    return root, Watched(root.v2)


def refused(code: str, call) -> None:
    try:
        call()
    except Exception as error:
        assert getattr(error, "code", None) == code, (code, getattr(error, "code", None), error)
    else:
        raise AssertionError(f"not refused: {code}")


def fetched(url: str, data: bytes | None = None, **headers: str) -> bytes:
    request = urllib.request.Request(url, data=data, headers=headers)
    with urllib.request.urlopen(request, timeout=20) as answer:
        return answer.read()


def eventually(look):
    deadline = time.monotonic() + 20
    while not (found := look()):
        assert time.monotonic() < deadline, "not in time"
        # The async client gets nothing done while nobody waits for it.
        loop.run_until_complete(asyncio.sleep(0.05))
    return found


def sandboxes() -> None:
    made = one.create(name=f"second-{mode}", labels={"of": mode}, env={"A": "a"}, persistent=True)
    assert made.state == "started", made.state
    assert one.create(name=f"second-{mode}", labels={"of": mode}, env={"A": "a"}, persistent=True).id == made.id
    refused("IDEMPOTENCY_KEY_REUSED", lambda: two.create(name=f"second-{mode}", env={"A": "b"}))
    box = two.get(made.id)
    assert [found.id for found in two.find_by_name(f"second-{mode}")] == [box.id]
    assert box.id in [found.id for found in two.list(limit=100).items]
    assert box.id in [found.id for found in two.iter(limit=1)]
    assert [found.id for found in two.search(labels={"of": mode}).items] == [box.id]
    assert [found.id for found in two.search_iter(name_prefix=f"second-{mode}")] == [box.id]
    assert box.set_labels({"x": "y"}) == {"x": "y", "name": f"second-{mode}"}
    box.refresh_data()
    assert (box.labels["x"], box.persistent, box.image.name) == ("y", True, "atoll-base"), box.labels
    assert box.id in box.to_json().values()
    changed = box.update_lifecycle_policy(idle_expiry_seconds=120, on_idle_timeout="pause")
    assert (changed.idle_expiry_seconds, changed.on_idle_timeout) == (120, "pause"), changed
    assert box.reset_idle_timer().idle_expiry_seconds == 120
    assert box.update_lifecycle_policy(wake_on_request=True).wake_on_request
    assert box.set_labels({"x": "y"}) == {"x": "y", "name": f"second-{mode}"}
    box.stop()
    assert box.exec("echo woken").output == "woken\n"
    box.set_labels({"x": "y", "atoll/pause-after-idle": "3600"})
    assert not box.update_lifecycle_policy(wake_on_request=False).wake_on_request
    box.set_labels({"x": "y"})
    box.update_env({"LATER": "l"}, unset=["A"])
    assert box.exec("echo $A$LATER").output == "l\n"
    assert box.metrics().memory_total_bytes > 0
    assert isinstance(box.entrypoint_logs(), str)
    assert box.volumes.pull("any", request_id="r").status == "unchanged"
    assert box.docker.status().state == "not_present"
    refused_or_done(lambda: box.docker.wait_until_ready(timeout=0.1))
    assert box.mcp.endpoint(ttl_seconds=60).url.endswith(f"/{box.id}/mcp")

    fork = box.fork(name=f"second-fork-{mode}")
    assert (fork.state, fork.forked_from) == ("started", box.id), fork.state
    two.delete(fork)
    for change, state in (("pause", "paused"), ("resume", "started"), ("stop", "stopped"), ("start", "started"), ("restart", "started")):
        getattr(two, change)(box)
        box.refresh_data()
        assert box.state == state, (change, box.state)
        getattr(box, change)()
        assert box.state == state, (change, box.state)
        if change == "restart":
            break
    box.wait(until="started")
    network(box)
    secrets(box)
    images(box)
    snapshots(box)
    tokens(box)
    # Looked at here, so that their methods count where no desktop is, too.
    for part in ("a11y", "display", "keyboard", "mouse", "recording", "screen", "service"):
        getattr(box.computer_use, part)
    processes(box)
    terminals(box)
    interpreter(box)
    files(box)
    git(box)
    ports(box)
    box.delete()
    assert box.state == "destroyed"
    refused("NOT_FOUND", lambda: two.get(made.id))


def refused_or_done(call) -> None:
    try:
        call()
    except Exception as error:
        assert "docker" in str(error).lower() or "time" in str(error).lower(), error


def network(box) -> None:
    policy = box.get_network_policy()
    changed = box.update_network_policy(network_policy={"block_all": True, "allow_domains": ["example.org"]}, if_match=policy.etag)
    assert changed.etag != policy.etag
    refused("STALE_NETWORK_POLICY_REVISION", lambda: box.reset_network_policy(if_match=policy.etag))
    assert box.reset_network_policy(if_match=changed.etag).etag == policy.etag


def secrets(box) -> None:
    name = f"SECOND_{mode.upper()}"
    made = two.secrets.set(name, "hush", allowed_domains=["api.example.org"], description="for tests")
    assert (made.name, tuple(made.allowed_domains)) == (name, ("api.example.org",)), made
    refused("SECRET_ALREADY_EXISTS", lambda: two.secrets.set(name, "x", allowed_domains=["*"], if_not_exists=True))
    assert two.secrets.get(name).description == "for tests"
    assert name in [secret.name for secret in two.secrets.list().items] and name in [secret.name for secret in two.secrets.iter()]
    assert [secret.name for secret in two.secrets.search(name=name).items] == [name]
    before = box.get_secrets()
    after = box.replace_secrets(secrets=[{"name": name, "env": "KEY"}], if_match=before.etag)
    assert [(binding.name, binding.env) for binding in after.bindings] == [(name, "KEY")], after
    eventually(lambda: box.exec("echo $KEY").output.startswith("dtn_secret_"))
    box.replace_secrets(secrets=[], if_match=after.etag)
    two.secrets.delete(name)


def images(box) -> None:
    image = box.capture_image(name=f"captured-{mode}")
    image = two.images.get(image.id, wait="ready", timeout=60)
    assert (image.status, image.name) == ("ready", f"captured-{mode}"), image
    assert image.id in [found.id for found in two.images.list().items] + [found.id for found in two.images.iter()]
    of_it = two.create(f"captured-{mode}")
    assert of_it.state == "started"
    of_it.delete()
    two.images.delete(image.id)
    refused("IMAGE_NOT_FOUND", lambda: two.create(f"captured-{mode}"))

    builder = ImageBuilder.from_dockerfile(f"FROM atoll-base\nRUN echo built for {mode} > /built\n")
    built = two.images.build(builder)
    chunks: list[str] = []
    followed = two.images.follow_build_logs(built.id, on_logs=chunks.append, timeout=120)
    assert (followed.status, followed.reason, followed.output_complete) == ("ready", "terminal", True), followed
    assert f"built for {mode}" in "".join(chunks), chunks
    assert [build.status for build in two.images.list_builds(built.id).items] == ["succeeded"]
    assert len(two.images.iter_builds(built.id)) == 1
    named = two.images.promote(built.id, f"built-{mode}")
    assert two.images.get(named.id, wait="ready", timeout=120).name == f"built-{mode}"
    made = two.create_from_build(builder)
    assert made.exec("cat /built").output == f"built for {mode}\n"
    assert f"built for {mode}" in made.build_logs()
    assert made.follow_build_logs(on_logs=chunks.append).reason == "terminal"
    made.delete()
    two.images.delete(f"built-{mode}")
    with tempfile.TemporaryDirectory() as folder:
        with open(os.path.join(folder, "Containerfile"), "w") as file:
            file.write("FROM atoll-base\nCOPY given /given\n")
            # A build that nobody waits for is cancelled after 20 seconds.
            file.write("RUN sleep 25\n" if mode == "sync" else "")
        with open(os.path.join(folder, "given"), "w") as file:
            file.write(f"given by {mode}")
        of_folder = two.images.build_from_context(folder, dockerfile="Containerfile")
        assert two.images.get(of_folder.id, wait="ready", timeout=120).status == "ready"
        assert two.images.build_from_context(folder, dockerfile="Containerfile").id == of_folder.id
    made = two.create(of_folder.id)
    assert made.exec("cat /given").output == f"given by {mode}"
    made.delete()
    # No registry is asked for a name that cannot be one.
    refused("BAD_REQUEST", lambda: two.images.pull("no image"))


def snapshots(box) -> None:
    box.exec("echo kept > ~/kept")
    snapshot = box.create_snapshot(f"kept-{mode}")
    assert two.snapshots.get(snapshot.id, wait="ready", timeout=60).status == "ready"
    assert snapshot.id in [found.id for found in two.snapshots.list().items] and snapshot.id in [found.id for found in two.snapshots.iter()]
    made = one.create_from_snapshot(snapshot.id, labels={"from": "snapshot"})
    made.refresh_data()
    assert (made.exec("cat ~/kept").output, made.labels["from"]) == ("kept\n", "snapshot")
    made.delete()
    two.snapshots.delete(snapshot.id)
    refused("SNAPSHOT_NOT_FOUND", lambda: two.create_from_snapshot(f"kept-{mode}"))


def tokens(box) -> None:
    token = box.create_access_token(operations=["toolbox:fs"], ports=[], ttl_seconds=60)
    toolbox = f"{second}/api/v2/toolbox/{box.id}"
    authorized = {"Authorization": f"Bearer {token.access_token}"}
    assert fetched(f"{toolbox}/files?path=/", **authorized)
    for path in ("/processes", "/git/status?path=/"):
        assert status_of(f"{toolbox}{path}", **authorized) == 403, path
    for operation, status in (("stop", 403), ("pause", 202)):
        pauses = box.create_access_token(operations=["sandbox:pause"], ports=[], ttl_seconds=60)
        headers = {"Authorization": f"Bearer {pauses.access_token}"}
        ended = urllib.request.Request(f"{second}/api/v2/sandboxes/{box.id}/{operation}", method="POST", headers=headers)
        try:
            assert urllib.request.urlopen(ended).status == status
        except urllib.error.HTTPError as error:
            assert error.code == status, error
    box.resume()
    ssh = box.create_access_token(operations=["ssh"], ttl_seconds=60)

    def logs_in() -> bool:
        options = ["-F", "none", "-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null", "-p", str(box.ssh_gateway_port)]
        command = ["ssh", *options, f"{box.id}#{ssh.access_token}@{box.ssh_gateway_host}", "echo in"]
        return subprocess.run(command, capture_output=True, text=True, timeout=30).stdout == "in\n"

    assert logs_in()
    box.rotate_signing_key()
    eventually(lambda: status_of(f"{toolbox}/files?path=/", **authorized) == 401)
    eventually(lambda: not logs_in())


def status_of(url: str, **headers: str) -> int:
    try:
        fetched(url, **headers)
        return 200
    except urllib.error.HTTPError as error:
        return error.code


def processes(box) -> None:
    process = box.process
    result = process.run("echo out; echo err >&2; exit 3", cwd="/tmp", env={"A": "b"})
    assert (result.exit_code, result.stdout, result.stderr) == (3, "out\n", "err\n"), result
    assert box.exec(argv=["printf", "%s|", "a b", "c"]).output == "a b|c|"
    assert box.exec("yes ä | head -c 9000000 | wc -c; yes ä | head -c 9000000").output.count("ä") == 3_000_000
    slow = box.exec("sleep 30", execution_timeout=0.5)
    assert slow.reason == "timed_out", slow
    reader = process.start("while read line; do echo got $line; done; echo end", stdin="open", name=f"reader-{mode}", tag="mine")
    reader.write_stdin("one\n")
    reader.close_stdin()
    assert reader.wait(timeout=20).exit_code == 0
    assert "".join(frame.data for frame in reader.logs().items) == "got one\nend\n"
    assert [event.type for event in reader.stream_logs()][-1] == "eof"
    assert reader.get().state == "terminal" and reader.id in reader.to_json().values()
    assert process.connect(reader.id).get().id == process.get(reader.id).id
    reader.delete()
    refused("PROCESS_NOT_FOUND", lambda: process.get(reader.id))
    sleeper = process.start("sleep 60", tag="mine")
    assert [found.id for found in process.list(tag="mine", state="running").items] == [sleeper.id]
    assert process.kill_all(tag="mine") == [sleeper.id]
    stubborn = process.start("trap '' TERM; echo ready; while :; do sleep 0.1; done")
    eventually(lambda: stubborn.logs().items)
    stubborn.kill(escalate_after=0.3)
    assert stubborn.wait(timeout=20).signal == "KILL"

    session = process.create_session(cwd="/tmp", env={"S": "s"})
    session.run("cd /usr; X=1")
    assert session.run("echo $PWD $X $S").output == "/usr 1 s\n"
    assert session.start("exit 4").wait(timeout=20).exit_code == 4
    assert session.get().kind == "session" and process.connect_session(session.id).id == session.id
    assert session.id in session.to_json().values()
    session.delete()


def terminals(box) -> None:
    handle = box.pty.start("stty size; read word; echo said $word; exit 5", terminal=TerminalSize(cols=90, rows=20))
    assert handle.id in [terminal.id for terminal in box.pty.list().items]
    connection = box.pty.connect(handle.id).attach()
    printed = b""
    while b"\n" not in printed and (chunk := connection.read()):
        printed += chunk
    handle.resize(91, 21)
    connection.write("hello\n")
    while chunk := connection.read():
        printed += chunk
    assert b"20 90" in printed and b"said hello" in printed, printed
    assert handle.wait(timeout=20).exit_code == 5
    box.pty.delete(handle.id)
    connection = box.pty.attach()
    connection.resize(70, 30)
    connection.write("stty size; exit\n")
    printed = b""
    while chunk := connection.read():
        printed += chunk
    assert b"30 70" in printed, printed


def interpreter(box) -> None:
    ran = box.run_code("x = 20\nprint('p')\nx + 1")
    assert (ran.logs.stdout, [result.text for result in ran.results]) == ("p\n", ["21"]), ran
    code = box.interpreter
    assert code.run("x + 2").results[0].text == "22"
    failed = code.run("1 / 0")
    assert failed.error.name == "ZeroDivisionError" and failed.error.traceback, failed
    context = code.create_context(language="python", cwd="/tmp")
    assert code.run("import os; os.getcwd()", context=context).results[0].text == "'/tmp'"
    assert box.run_code("import os; os.getcwd()", cwd="/usr").results[0].text == "'/usr'"
    assert context.run("2 + 2").results[0].text == "4"
    assert context.context_id in context.to_json().values()
    assert context.context_id in [found.context_id for found in code.list_contexts()]
    assert code.connect_context(context.context_id, language="python").context_id == context.context_id
    code.delete_context(context)
    assert code.run("'x' in globals()", isolated=True).results[0].text == "False"
    assert code.run("import { sep } from 'path'\nconst x = 20; x + 1", language="javascript").results[0].text == "21"
    assert code.run("`${x}${sep}`", language="javascript").results[0].text == "'20/'"
    assert code.run("const n: number = await Promise.resolve(7); n", language="typescript").results[0].text == "7"
    assert code.run("null.x", language="javascript").error.name == "TypeError"


def files(box) -> None:
    fs = box.fs
    fs.mkdir("/tmp/v2/in", mode="0750")
    events: list = []
    watching = fs.watch_dir("/tmp/v2", events.append, recursive=True)
    fs.write_text("/tmp/v2/a b", "one\ntwo\n")
    fs.write_bytes("/tmp/v2/in/b", bytes(range(256)), atomic=True)
    box.exec("mkdir /tmp/v2/new && echo in it > /tmp/v2/new/file")
    eventually(lambda: {"a b", "in/b", "new/file"} <= {event.name for event in events})
    box.exec("rm -r /tmp/v2/new")
    watching.stop()
    watching.wait_for_exit()
    assert (fs.read_text("/tmp/v2/a b"), fs.read_bytes("/tmp/v2/in/b")) == ("one\ntwo\n", bytes(range(256)))
    written = fs.write_many({"/tmp/v2/c": b"c", "/tmp/v2/d": b"d", "/proc/none": b"e"})
    assert len(written.files) == 2 and len(written.errors) == 1, written
    read = fs.read_many(["/tmp/v2/c", "/tmp/v2/none"])
    assert len(read.files) == 1 and len(read.errors) == 1, read
    assert sorted(file.name for file in fs.list("/tmp/v2").items) == ["a b", "c", "d", "in"]
    assert fs.stat("/tmp/v2/in").permissions == "0750"
    fs.chmod("/tmp/v2/c", mode="0600")
    fs.move("/tmp/v2/c", "/tmp/v2/e")
    assert fs.stat("/tmp/v2/e").permissions == "0600"
    assert [(found.line, found.content) for found in fs.grep("/tmp/v2", "two").items] == [(2, "two")]
    assert fs.glob("/tmp/v2", "e").items == ("/tmp/v2/e",)
    assert all(changed.success for changed in fs.replace(["/tmp/v2/a b"], "two", "three").items)
    with tempfile.TemporaryDirectory() as folder:
        local = os.path.join(folder, "local")
        fs.download_file("/tmp/v2/a b", local)
        assert open(local).read() == "one\nthree\n"
        fs.upload_file(local, "/tmp/v2/up")
    assert fetched(fs.presigned_download_url("/tmp/v2/up")) == b"one\nthree\n"
    body = b'--x\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\nsigned\r\n--x--\r\n'
    fetched(fs.presigned_upload_url("/tmp/v2/up"), body, **{"Content-Type": "multipart/form-data; boundary=x"})
    assert fs.read_text("/tmp/v2/up") == "signed"
    fs.remove("/tmp/v2", recursive=True)
    refused("FILE_NOT_FOUND", lambda: fs.stat("/tmp/v2"))


def git(box) -> None:
    git = box.git
    git.init("/tmp/origin", bare=True, initial_branch="main")
    git.init("/tmp/repo", initial_branch="main")
    git.set_config("user.name", "me", path="/tmp/repo", scope="local")
    assert git.get_config("user.name", path="/tmp/repo", scope="local") == "me"
    box.fs.write_text("/tmp/repo/a", "a")
    git.add("/tmp/repo", ["a"])
    assert git.status("/tmp/repo").current_branch == "main"
    made = git.commit("/tmp/repo", "first", author="me", email="me@example.org")
    assert [commit.hash for commit in git.history("/tmp/repo").items] == [made.hash]
    git.create_branch("/tmp/repo", "other")
    git.checkout_branch("/tmp/repo", "main")
    assert sorted(git.list_branches("/tmp/repo").items) == ["main", "other"]
    git.delete_branch("/tmp/repo", "other", force=True)
    git.add_remote("/tmp/repo", "origin", "/tmp/origin")
    assert [remote.name for remote in git.list_remotes("/tmp/repo").items] == ["origin"]
    git.push("/tmp/repo", remote="origin", branch="main", set_upstream=True)
    git.pull("/tmp/repo")
    box.fs.write_text("/tmp/repo/a", "b")
    git.restore("/tmp/repo", ["a"])
    git.reset("/tmp/repo", mode="hard")
    git.clone("/tmp/origin", "/tmp/clone")
    assert box.fs.read_text("/tmp/clone/a") == "a"


def ports(box) -> None:
    ports = box.ports
    box.process.start("cd /tmp && python3 -m http.server 3000")
    eventually(lambda: ports.is_in_use(3000))
    assert 3000 in ports.list().items
    link = ports.preview_link(3000)
    assert b"Directory" in opened(link.url, **{"X-Daytona-Preview-Token": link.token})
    assert status_of_preview(link.url) == 401
    exposed = ports.expose(3000, public=True)
    assert exposed.public and [found.port for found in ports.list_endpoints().items] == [3000]
    assert len(ports.iter_endpoints()) == 1
    eventually(lambda: status_of_preview(link.url) == 200)
    ports.unexpose(3000)
    eventually(lambda: status_of_preview(link.url) == 401)
    signed = ports.signed_preview_link(3000, expires_in_seconds=60)
    assert b"Directory" in opened(signed.url)
    ports.expire_signed_preview_links()
    eventually(lambda: status_of_preview(signed.url) == 401)


def opened(url: str, **headers: str) -> bytes:
    """Names below the preview domain are this machine's, which not every resolver knows."""
    host = url.split("/")[2]
    return fetched(url.replace(host, f"127.0.0.1:{host.rsplit(':', 1)[1]}", 1), Host=host, **headers)


def status_of_preview(url: str) -> int:
    try:
        opened(url)
        return 200
    except urllib.error.HTTPError as error:
        return error.code


def volumes_and_registries() -> None:
    volume = two.volumes.get(f"second-{mode}", create=True)
    assert two.volumes.get(volume.id).name == f"second-{mode}"
    assert volume.id in [found.id for found in two.volumes.list().items] and volume.id in [found.id for found in two.volumes.iter()]
    assert [found.id for found in two.volumes.search(name=f"second-{mode}").items] == [volume.id]
    other = two.volumes.create(name=f"second-other-{mode}", size_gib=1)
    box = two.create(volumes=[VolumeMount(volume_id=volume.id, mount_path="/data")])
    box.fs.write_text("/data/kept", "kept")
    refused("CONFLICT", lambda: two.volumes.delete(volume.id))
    box.delete()
    for found in (volume, other):
        eventually_done(lambda found=found: two.volumes.delete(found.id))
    registry = two.registries.set("registry.example.org", username="me", kind="basic", password="p")
    assert two.registries.get(registry.host).username == "me"
    assert registry.host in [found.host for found in two.registries.list().items]
    assert registry.host in [found.host for found in two.registries.iter()]
    two.registries.delete(registry.host)


def eventually_done(call) -> None:
    def done() -> bool:
        try:
            call()
            return True
        except Exception as error:
            assert getattr(error, "code", None) == "CONFLICT", error
            return False

    eventually(done)


def desktop(box) -> None:
    use = box.computer_use
    assert use.status().status == "inactive"
    use.start(resolution=ComputerUseResolution(width=1280, height=720))
    status = use.status()
    assert (status.desktop, status.resolution.width) == ("ready", 1280), status
    assert use.display.info().displays[0].width == 1280
    box.process.start("mousepad")
    editor = eventually(lambda: use.a11y.find(scope="all", role="text", states=["editable"], limit=5).matches)[0]
    assert use.a11y.tree(scope="all", max_depth=4).root
    assert use.display.windows().windows
    use.a11y.focus(id=editor.id)
    use.a11y.set_value(id=editor.id, value="by the tree")
    use.mouse.move(x=10, y=20)
    assert (use.mouse.position().x, use.mouse.position().y) == (10, 20)
    use.mouse.click(x=5, y=5)
    use.mouse.drag(start_x=5, start_y=5, end_x=9, end_y=9)
    use.mouse.scroll(x=5, y=5, direction="down")
    if hasattr(plain(use.mouse), "down"):
        use.mouse.down(x=5, y=5)
        use.mouse.up(x=5, y=5)
        use.keyboard.down(key="shift")
        use.keyboard.up(key="shift")
    use.keyboard.type(text="a")
    use.keyboard.key(key="escape")
    use.keyboard.hotkey(keys="ctrl+a")
    assert use.screen.screenshot().screenshot
    recording = use.recording.start(label="second")
    use.recording.stop(id=recording.id)
    assert recording.id in [found.id for found in use.recording.list().recordings]
    assert use.recording.get(recording.id).id == recording.id
    assert use.recording.download(recording.id)
    use.recording.delete(recording.id)
    quit = use.a11y.find(scope="all", role="menu item", name="Quit", name_match="exact").matches[0]
    use.a11y.invoke(id=quit.id)
    assert use.service.status("xvfb").running
    use.service.logs("xvfb")
    use.service.errors("xvfb")
    use.service.restart("x11vnc")
    use.restart()
    use.stop()


def elsewhere() -> None:
    """Atoll answers these with what it does instead."""
    for call in (
        lambda: two.create_gpu("atoll-base"),
        lambda: two.create_macos("any"),
        lambda: two.mac_models.list(),
        lambda: two.mac_models.catalog(),
        lambda: two.reservations.create(region="local"),
        lambda: two.reservations.create_bulk(region="local", count=1),
        lambda: two.reservations.get("any"),
        lambda: two.reservations.list(),
        lambda: two.reservations.iter(),
        lambda: two.reservations.renew("any"),
        lambda: two.reservations.update("any", auto_renew=False),
        lambda: two.get_limits(),
        lambda: two.get_project_budget(),
        lambda: two.list_audit_actions(),
    ):
        refused("NOT_IMPLEMENTED", call)


root_one, one = client(first)
root_two, two = client(second)
assert two.current_api_key().name
sandboxes()
volumes_and_registries()
for sandbox_id in desktops:
    desktop(two.get(sandbox_id))
served = set(called)
elsewhere()
missing = sorted(set(offered) - called)
assert not missing or not desktops, f"nobody calls {missing}"
for root in (root_one, root_two):
    now(root.close())
# Tasks that were cancelled end by this.
loop.run_until_complete(asyncio.sleep(0.1))
print(f"daytona {version('daytona')} {mode}: {len(served)} of {len(offered)} methods called")
print("STORY COMPLETE")
