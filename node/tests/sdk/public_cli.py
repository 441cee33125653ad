"""Every command of the public CLI, unmodified. Arguments: the program, an API key, a node's base URL, the provider of logins.

What the program says is believed where the API or the sandbox says so, too. The commands are those that its `--help` lists, so one
that nobody runs is a failure. `snapshot push` needs Docker. Without a provider, only what a key may do is run."""

import base64
import fcntl
import http.cookiejar
import json
import os
import pty
import re
import select
import shutil
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import termios
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

PATIENCE_S = 120

program, key, base = sys.argv[1:4]
issuer = "".join(sys.argv[4:])
home = Path(tempfile.mkdtemp())
opened = home / "opened"
# Nothing listens there. The program asks this machine directly, and would ask its makers' servers through it.
no_way_out = socket.socket()
no_way_out.bind(("127.0.0.1", 0))
environment = {
    "HOME": str(home),
    "PATH": f"{home}:{os.environ['PATH']}",
    "DAYTONA_CONFIG_DIR": str(home / "config"),
    **dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), f"http://127.0.0.1:{no_way_out.getsockname()[1]}"),
    **{name: os.environ[name] for name in ("SSL_CERT_FILE", "DOCKER_HOST") if name in os.environ},
}
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()))
asked: list[tuple[str, ...]] = []


def attempt(*words: str) -> subprocess.CompletedProcess[str]:
    asked.append(words)
    return subprocess.run(
        [program, *words], env=environment, cwd=home, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )


def run(*words: str) -> str:
    ended = attempt(*words)
    assert ended.returncode == 0, f"{words}: {ended.returncode}\n{ended.stdout}\n{ended.stderr}"
    return ended.stdout


def refused(*words: str) -> str:
    ended = attempt(*words)
    assert ended.returncode != 0, f"{words} is not refused: {ended.stdout}"
    return ended.stdout + ended.stderr


def shown(*words: str) -> Any:
    return json.loads(run(*words, "--format", "json"))


def api(method: str, path: str, body: object = None, bearer: str = key) -> Any:
    headers = {"Authorization": f"Bearer {bearer}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{base}/api{path}", None if body is None else json.dumps(body).encode(), headers, method=method)
    with direct.open(request, timeout=PATIENCE_S) as answer:
        return json.loads(answer.read() or "null")


def eventually(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline, f"not in time: {what}"
        time.sleep(0.1)


def reaches(sandbox: str, state: str) -> None:
    eventually(f"{sandbox} is {state}", lambda: api("GET", f"/sandbox/{sandbox}")["state"] == state)


class Terminal:
    """The program as a person has it."""

    def __init__(self, *words: str) -> None:
        asked.append(words)
        self.screen = ""
        self.keys, inside = pty.openpty()
        fcntl.ioctl(inside, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 160, 0, 0))
        self.process = subprocess.Popen(["setsid", "--ctty", program, *words], env=environment, stdin=inside, stdout=inside, stderr=inside)
        # While this side has it open, too, reading does not fail when the program has ended.
        self.inside = inside

    def shows(self, text: str) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while text not in self.screen:
            assert time.monotonic() < deadline, f"no {text!r} in {self.screen!r}"
            has_ended = self.process.poll() is not None
            if select.select([self.keys], [], [], 0.1)[0]:
                self.screen += os.read(self.keys, 65536).decode(errors="replace")
            else:
                assert not has_ended, f"ended without {text!r}: {self.screen!r}"

    def type(self, text: str) -> None:
        os.write(self.keys, text.encode())


@contextmanager
def terminal(*words: str) -> Iterator[Terminal]:
    one = Terminal(*words)
    try:
        yield one
        assert one.process.wait(PATIENCE_S) == 0, one.screen
    finally:
        one.process.kill()
        os.close(one.keys)
        os.close(one.inside)


def set_up_home() -> None:
    """No browser opens, and nothing is noted among the real user's known hosts."""
    scripts = {
        "xdg-open": f'echo "$1" >{opened}',
        "ssh": f'exec {shutil.which("ssh")} -F /dev/null -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile={home}/hosts "$@"',
    }
    for name, line in scripts.items():
        (home / name).write_text(f"#!/bin/sh\n{line}\n")
        (home / name).chmod(0o755)
    # `login` takes the address from here only.
    (home / "config").mkdir()
    profile = {"id": "atoll", "name": "atoll", "api": {"url": f"{base}/api"}}
    (home / "config/config.json").write_text(json.dumps({"activeProfile": "atoll", "profiles": [profile]}))


def by_itself() -> None:
    assert "version" in run("version")
    assert "--snapshot" in run("help", "create")
    run("docs")
    assert "docs" in opened.read_text()
    run("autocomplete", "bash")
    assert "daytona" in (home / ".bashrc").read_text()


def by_variables() -> None:
    given = {**environment, "DAYTONA_CONFIG_DIR": str(home / "none"), "DAYTONA_API_URL": f"{base}/api", "DAYTONA_API_KEY": key}
    assert b"atoll-base" in subprocess.run([program, "snapshot", "list"], env=given, check=True, capture_output=True).stdout


def log_in_by_key() -> None:
    refused("list")
    run("login", "--api-key", "dtn_wrong")
    assert "Unauthorized" in refused("list")
    run("login", "--api-key", key)
    assert shown("list")["items"] == []


def sandboxes(*group: str) -> None:
    run(*group, "create", "--name", "one", "--env", "GREETING=hello", "--label", "team=red", "--cpu", "2", "--auto-stop", "30", "--ttl", "60")
    made = api("GET", "/sandbox/one")
    assert (made["state"], made["cpu"], made["labels"]["team"], made["autoStopInterval"]) == ("started", 2, "red", 30), made
    assert made["autoDestroyAt"], made
    assert shown(*group, "info", "one")["id"] == made["id"]
    assert made["id"] in run(*group, "info", "one")
    assert "not found" in refused(*group, "info", "none")

    assert run(*group, "exec", "one", "--", "sh", "-c", "echo $GREETING | tee kept").strip() == "hello"
    assert run(*group, "exec", "one", "--cwd", "/tmp", "--", "pwd").strip() == "/tmp"
    assert attempt(*group, "exec", "one", "--", "sh", "-c", "exit 7").returncode == 7
    assert "longer than 1 s" in refused(*group, "exec", "one", "--timeout", "1", "--", "sleep", "60")

    with terminal(*group, "ssh", "one") as shell:
        shell.shows("$ ")
        shell.type("echo $GREETING from $((6 * 7)); exit\n")
        shell.shows("hello from 42")

    serve = "python3 -m http.server 8000 >/dev/null 2>&1 & until curl -s localhost:8000; do sleep 0.1; done"
    run(*group, "exec", "one", "--", "sh", "-c", serve)
    link = urllib.parse.urlsplit(run(*group, "preview-url", "one", "--port", "8000").strip())
    assert direct.open(urllib.request.Request(f"{base}/kept", headers={"Host": link.netloc})).read() == b"hello\n"

    for words, state in [("pause", "paused"), ("start", "started"), ("stop", "stopped"), ("archive", "archived"), ("start", "started")]:
        run(*group, words, "one")
        reaches("one", state)
    assert run(*group, "exec", "one", "--", "cat", "kept").strip() == "hello"
    run(*group, "stop", "--force", "one")
    reaches("one", "stopped")

    run(*group, "create", "--name", "two", "--public", "--network-block-all", "--auto-pause", "5")
    two = api("GET", "/sandbox/two")
    assert (two["public"], two["networkBlockAll"], two["autoPauseInterval"]) == (True, True, 5), two
    first = shown(*group, "list", "--limit", "1")
    second = shown(*group, "list", "--limit", "1", "--cursor", first["nextCursor"])
    assert sorted(one["name"] for one in first["items"] + second["items"]) == ["one", "two"]
    assert "gpu" in refused(*group, "create", "--gpu", "1")

    run(*group, "delete", "one")
    eventually("one is deleted", lambda: [one["name"] for one in api("GET", "/sandbox")["items"]] == ["two"])
    delete_all(*group)


def delete_all(*group: str) -> None:
    run(*group, "delete", "--all")
    eventually("all are deleted", lambda: not api("GET", "/sandbox")["items"])


def volumes() -> None:
    run("volume", "create", "data")
    eventually("the volume is ready", lambda: shown("volume", "get", "data")["state"] == "ready")
    assert [volume["name"] for volume in shown("volume", "list")] == ["data"]
    for name in ("writer", "reader"):
        run("create", "--name", name, "--volume", "data:/data")
    run("exec", "writer", "--", "sh", "-c", "echo shared >/data/note")
    assert run("exec", "reader", "--", "cat", "/data/note").strip() == "shared"
    delete_all()
    run("volume", "delete", "data")
    eventually("the volume is deleted", lambda: not api("GET", "/volumes"))


def has_note(text: str, *how: str) -> None:
    run("create", "--name", "of-it", *how)
    assert run("exec", "of-it", "--", "cat", "/note").strip() == text
    delete_all()


def builds() -> None:
    # A step that no cache has, and that lasts: the program stops printing the log when it sees that the build is over.
    (home / "Dockerfile").write_text(f"FROM atoll-base:latest\nRUN echo step $((6 * 7)) in {home}; sleep 3\nCOPY note /note\n")
    (home / "note").write_text("built\n")
    said = run("snapshot", "create", "built", "--dockerfile", "Dockerfile", "--cpu", "2")
    assert "step 42" in said, said
    assert api("GET", "/snapshots/built")["cpu"] == 2
    has_note("built", "--snapshot", "built")

    (home / "note").write_text("built for one\n")
    has_note("built for one", "--dockerfile", "Dockerfile", "--context", "note")

    (home / "Dockerfile").write_text("FROM atoll-base:latest\nRUN exit 3\n")
    assert "exit 3" in refused("snapshot", "create", "broken", "--dockerfile", "Dockerfile")


def pushes() -> None:
    image = f"public-cli-{os.getpid()}:1"
    (home / "note").write_text("pushed\n")
    with tarfile.open(home / "image.tar", "w", dereference=True) as files:
        files.add(home / "note", "note")
        for name in ("sh", "cat"):
            files.add("/bin/busybox", f"bin/{name}")
    imported = subprocess.run(["docker", "import", home / "image.tar", image], check=True, capture_output=True, text=True)
    try:
        run("snapshot", "push", image, "--name", "pushed")
    finally:
        # By its id: the CLI has given it another name.
        subprocess.run(["docker", "rmi", "--force", imported.stdout.strip()], check=True, capture_output=True)
    has_note("pushed", "--snapshot", "pushed")
    run("snapshot", "create", "of-an-image", "--image", api("GET", "/snapshots/pushed")["imageName"])
    has_note("pushed", "--snapshot", "of-an-image")


def catalogue() -> None:
    def own() -> set[str]:
        return {snapshot["name"] for snapshot in shown("snapshot", "list") if not snapshot["general"]}

    assert own() == {"built", "broken", "pushed", "of-an-image"}
    api("POST", f"/snapshots/{api('GET', '/snapshots/built')['id']}/deactivate")
    assert "inactive" in refused("create", "--snapshot", "built")
    run("snapshot", "activate", "built")
    eventually("it is active", lambda: api("GET", "/snapshots/built")["state"] == "active")
    run("snapshot", "delete", "broken")
    eventually("it is deleted", lambda: "broken" not in own())
    run("snapshot", "delete", "--all")
    eventually("all are deleted", lambda: not own())
    assert api("GET", "/snapshots/atoll-base")["state"] == "active"


def agents() -> None:
    assert json.loads(run("mcp", "config"))["daytona-mcp"]["args"] == ["mcp", "start"]
    (home / ".cursor").mkdir()
    run("mcp", "init", "cursor")
    assert "daytona-mcp" in (home / ".cursor/mcp.json").read_text()

    asked.append(("mcp", "start"))
    command = ["timeout", str(PATIENCE_S), program, "mcp", "start"]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:

        def ask(method: str, **params: object) -> Any:
            assert server.stdin and server.stdout
            print(json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}), file=server.stdin, flush=True)
            answer = json.loads(server.stdout.readline())
            assert "result" in answer and not answer["result"].get("isError"), (params, answer)
            return answer["result"]

        def use(tool: str, **arguments: object) -> str:
            return "\n".join(part.get("text", "") for part in ask("tools/call", name=tool, arguments=arguments)["content"])

        try:
            ask("initialize", protocolVersion="2025-03-26", capabilities={}, clientInfo={"name": "trial", "version": "1"})
            use("create_sandbox", name="by-an-agent")
            sandbox = api("GET", "/sandbox/by-an-agent")["id"]
            use("create_folder", id=sandbox, folderPath="/tmp/work")
            use("file_upload", id=sandbox, filePath="/tmp/work/a", content=base64.b64encode(b"a note").decode(), encoding="base64", overwrite=True)
            use("move_file", id=sandbox, sourcePath="/tmp/work/a", destPath="/tmp/work/moved")
            assert "moved" in use("list_files", id=sandbox, path="/tmp/work")
            assert json.loads(use("get_file_info", id=sandbox, filePath="/tmp/work/moved"))["size"] == 6
            assert "a note" in use("file_download", id=sandbox, filePath="/tmp/work/moved")
            use("delete_file", id=sandbox, filePath="/tmp/work/moved")
            assert "has 0" in use("execute_command", id=sandbox, command="echo has $(ls /tmp/work | wc -l)")
            assert f"8000-{sandbox}" in use("preview_link", id=sandbox, port=8000, description="a page", checkServer=False)
            use("destroy_sandbox", id=sandbox)
            eventually("it is deleted", lambda: not api("GET", "/sandbox")["items"])
        finally:
            server.terminate()


def log_in_by_browser() -> None:
    run("logout")
    refused("list")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment.update(
        DAYTONA_AUTH0_DOMAIN=issuer, DAYTONA_AUTH0_CLIENT_ID="cli", DAYTONA_AUTH0_AUDIENCE="atoll", DAYTONA_AUTH0_CALLBACK_PORT=str(port)
    )
    opened.unlink()
    with terminal("login") as login:
        login.shows("Login with Browser")
        login.type("\r")
        eventually("a browser is opened", lambda: opened.exists() and opened.read_text().endswith("\n"))
        assert opened.read_text().startswith(f"{issuer}/"), "this build of the program has its own provider"
        page = direct.open(opened.read_text().strip())
        for form in ({"prompt": "login", "login": "ada", "password": "any"}, {"prompt": "consent"}):
            page = direct.open(page.url, urllib.parse.urlencode(form).encode())
        login.shows("Successfully logged in")


def organizations() -> None:
    def names() -> set[str]:
        return {organization["name"] for organization in shown("organization", "list")}

    (personal,) = names()
    run("create", "--name", "personal")
    assert [member["email"] for member in shown("organization", "members")] == ["ada@example.org"]

    team = api("GET", f"/organizations/{api('GET', '/api-keys/current')['organizationId']}")
    invitation = api("POST", f"/organizations/{team['id']}/invitations", {"email": "ada@example.org", "role": "owner", "assignedRoleIds": []})
    api("POST", f"/organizations/invitations/{invitation['id']}/accept", bearer=json.load(direct.open(f"{issuer}/token?login=ada"))["id_token"])
    assert names() == {personal, team["name"]}
    run("organization", "use", team["name"])
    assert shown("list")["items"] == []
    run("organization", "use", personal)
    assert run("exec", "personal", "--", "echo", "it is ada").strip() == "it is ada"
    run("delete", "personal")

    # These are for the cluster's administrators.
    assert "Forbidden" in refused("organization", "create", "research", "--region", "eu")
    assert "Forbidden" in refused("organization", "delete", team["name"])
    assert names() == {personal, team["name"]}
    run("logout")
    refused("list")


def commands(*group: str) -> Iterator[tuple[str, ...]]:
    said = subprocess.run([program, *group, "--help"], env=environment, check=True, capture_output=True, text=True).stdout
    below = re.findall(r"^  ([a-z][a-z-]+) +[A-Z]", said, re.MULTILINE)
    if not below:
        yield group
    for name in below:
        yield from commands(*group, name)


def count() -> None:
    # `sandbox` is a group that the help does not list.
    every = [*commands(), *commands("sandbox")]
    missing = [command for command in every if not any(words[: len(command)] == command for words in asked)]
    assert not missing, f"nobody runs {missing}"
    print(f"{len(every)} commands run")


def sandboxes_in_their_group() -> None:
    sandboxes("sandbox")


set_up_home()
WITH_A_KEY = (by_variables, log_in_by_key, sandboxes, sandboxes_in_their_group, volumes, builds, pushes, catalogue, agents)
WITH_A_LOGIN = (log_in_by_browser, organizations, count) if issuer else ()
for part in (by_itself, *WITH_A_KEY, *WITH_A_LOGIN):
    part()
    print(part.__name__, flush=True)
print("STORY COMPLETE")
