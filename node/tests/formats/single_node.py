"""A gVisor node whose data has the same path in every run, because its records contain absolute paths."""

import contextlib
import http.client
import json
import os
import subprocess
import time
from pathlib import Path

# run.sh mounts a temporary directory here.
ROOT = Path("/var/opt")
CONFIG = ROOT / "node/node.toml"
PORT = 9100
TIMEOUT_S = 120


def atoll(*arguments, key=""):
    environment = os.environ | {"DAYTONA_API_URL": f"http://127.0.0.1:{PORT}/api", "DAYTONA_API_KEY": key}
    environment.pop("ATOLL_PROFILE", None)
    return subprocess.check_output([os.environ["ATOLL_BINARY"], *arguments], env=environment, text=True).strip()


class Client:
    def __init__(self, key):
        self.key = key

    def send(self, method, path, body=None, content_type="application/json"):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", PORT, timeout=TIMEOUT_S)) as connection:
            connection.request(
                method, path, body, {"Authorization": f"Bearer {self.key}", "Content-Type": content_type}
            )
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.status} {text}")
        return text

    def get(self, path):
        return json.loads(self.send("GET", f"/api{path}"))

    def post(self, path, **body):
        return json.loads(self.send("POST", f"/api{path}", json.dumps(body)) or "null")

    def wait_for(self, path, **fields):
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                found = self.get(path)
                if fields.items() <= found.items():
                    return found
            except OSError as error:
                found = error
            if time.monotonic() > deadline:
                raise TimeoutError(f"{path} does not have {fields}: {found}")
            time.sleep(0.1)

    def files_of(self, sandbox):
        return f"/toolbox/{self.wait_for(f'/sandbox/{sandbox}', state='started')['id']}/files"

    def read(self, sandbox, path):
        return self.send("GET", f"{self.files_of(sandbox)}/download?path={path}")

    def write(self, sandbox, path, text):
        self.send("POST", f"{self.files_of(sandbox)}/upload-v2?path={path}", text, "application/octet-stream")


@contextlib.contextmanager
def running(key):
    """Runs the node and its runner. At the end, the runner removes the sandboxes from the machine."""
    binary, environment = os.environ["ATOLL_BINARY"], os.environ | {"ATOLL_LOG": "error"}
    script = '"$0" runner --config "$1" --parent $$ --remove-with-parent & read -r _'
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    runner = subprocess.Popen(["sh", "-c", script, binary, CONFIG], env=environment, **pipes)
    node = subprocess.Popen([binary, "node", "start", "--config", CONFIG], env=environment)
    try:
        Client(key).wait_for("/health/ready")
        yield node
    finally:
        node.terminate()
        node.wait(TIMEOUT_S)
        # The runner has inherited the shell's output pipe, so this waits for both.
        runner.communicate(timeout=TIMEOUT_S)
