"""Nodes on loopback whose data has the same path in every run, because their records contain absolute paths."""

import contextlib
import http.client
import json
import os
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

# run.sh mounts a temporary directory here.
ROOT = Path("/var/opt")
DATA = ROOT / "data"
PORTS = {"n1": 9100, "n2": 9110, "n3": 9120}
# The host that receives secrets.
HOST = "api.example.org"
PASSPHRASE = ROOT / "passphrase"
TIMEOUT_S = 90
# Certificates expire, and stopped sandboxes are archived after at most 30 days. The nodes therefore write and open
# the data on this date.
WRITTEN_AT = datetime(2026, 1, 1, tzinfo=UTC)
# The variables of the nodes and the CLI, in addition to this process's own.
NODE_VARIABLES = {}


def set_clock(now):
    library = ROOT / "clock.so"
    subprocess.check_call(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("clock.c")])
    NODE_VARIABLES.update(LD_PRELOAD=str(library), CLOCK_OFFSET_S=str(round(now.timestamp() - time.time())))


def atoll(*arguments, key=""):
    login = {"DAYTONA_API_URL": f"http://127.0.0.1:{PORTS['n1']}/api", "DAYTONA_API_KEY": key}
    environment = os.environ | NODE_VARIABLES | login
    environment.pop("ATOLL_PROFILE", None)
    result = subprocess.run([os.environ["ATOLL_BINARY"], *arguments], env=environment, text=True, capture_output=True)
    if result.returncode:
        raise OSError(f"atoll {' '.join(map(str, arguments))}: {result.stdout}{result.stderr}")
    return result.stdout.strip()


def new_node_options(node):
    options = ["--region=eu", f"--name={node}", f"--base-port={PORTS[node]}", "--node-user=61899"]
    return [*options, "--data-dir", DATA / node, "--cache-dir", ROOT / "cache"]


def eventually(check):
    """Calls `check` until it raises neither an AssertionError nor an OSError, and returns its result."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return check()
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
        time.sleep(0.1)


class Client:
    def __init__(self, key, node="n1"):
        self.key, self.port = key, PORTS[node]

    def send(self, method, path, body=None, content_type="application/json"):
        headers = {"Authorization": f"Bearer {self.key}", "X-API-Key": self.key, "Content-Type": content_type}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.status} {text}")
        return text

    def accepts_preview_token(self, url, token):
        parts = urlsplit(url)
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", parts.path or "/", None, {"Host": parts.netloc, "X-Daytona-Preview-Token": token})
            # 502 means that nothing listens on the port.
            status = connection.getresponse().status
        assert status in (200, 401, 502), f"{url}: {status}"
        return status != 401

    def call(self, method, path, **body):
        return json.loads(self.send(method, path, None if method == "GET" else json.dumps(body)) or "null")

    def get(self, path):
        return self.call("GET", f"/api{path}")

    def post(self, path, **body):
        return self.call("POST", f"/api{path}", **body)

    def wait_for(self, path, **fields):
        def check():
            found = self.get(path)
            assert fields.items() <= found.items(), f"{path} does not have {fields}: {found}"
            return found

        return eventually(check)

    def toolbox(self, sandbox):
        return f"/toolbox/{self.wait_for(f'/sandbox/{sandbox}', state='started')['id']}"

    def read(self, sandbox, path):
        return self.send("GET", f"{self.toolbox(sandbox)}/files/download?path={path}")

    def write(self, sandbox, path, content):
        form = (
            b'--boundary\r\nContent-Disposition: form-data; name="file"; filename="file"\r\n\r\n%b\r\n--boundary--\r\n'
        )
        url = f"{self.toolbox(sandbox)}/files/upload?path={path}"
        self.send("POST", url, form % content, "multipart/form-data; boundary=boundary")


def spawn(node, *command, **options):
    with (ROOT / f"{node}.log").open("a") as log:
        return subprocess.Popen(command, stderr=log, **options)


@contextlib.contextmanager
def runners(nodes):
    """Runs the nodes' runners, which remove their sandboxes from the machine at the end."""
    script = '"$0" runner --config "$1" --parent $$ --remove-with-parent & read -r _'
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    # Spare sandboxes would take most of the CPU time.
    environment = os.environ | {"ATOLL_RUNTIME_PARKED": "0", "ATOLL_RUNTIME_GVISOR_STANDBY": "0"}
    command = ["sh", "-c", script, os.environ["ATOLL_BINARY"]]
    shells = [spawn(node, *command, DATA / node / "node.toml", env=environment, **pipes) for node in nodes]
    try:
        yield
    except Exception as error:
        for node in nodes:
            error.add_note("\n".join([f"{node}:", *(ROOT / f"{node}.log").read_text().splitlines()[-30:]]))
        raise
    finally:
        for shell in shells:
            # The runner has inherited the shell's output pipe, so this waits for both.
            shell.communicate(timeout=TIMEOUT_S)


@contextlib.contextmanager
def running(nodes, key):
    """Runs the nodes, and stops all of them at once at the end."""
    command = [os.environ["ATOLL_BINARY"], "node", "start", "--config"]
    processes = [spawn(node, *command, DATA / node / "node.toml", env=os.environ | NODE_VARIABLES) for node in nodes]

    def check_ready():
        for node, process in zip(nodes, processes, strict=True):
            if process.poll() is not None:
                raise RuntimeError(f"{node} has exited with status {process.returncode}")
        for node in nodes:
            Client(key, node).get("/health/ready")

    try:
        eventually(check_ready)
        yield
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(TIMEOUT_S)
