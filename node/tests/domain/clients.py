"""Uses a web service with curl, SSH and the Python SDK, before and after a fault.

Prints "ready", and waits for the file SIGNAL. Each client then starts an attempt every second, as a user who retries
would, with its default timeouts. The last line has the time of each client's first success.
"""

import json
import os
import shlex
import subprocess
import sys
import threading
import time
from pathlib import Path
from urllib.request import urlopen

from daytona import Daytona

GIVE_UP_S = 60
signal, sandbox_id, url, ssh = sys.argv[1:]
daytona = Daytona()
processes, served_at, errors = [], {}, []


def run(*command):
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    processes.append(process)
    return process.communicate()[0]


def use_sdk():
    sandbox = daytona.get(sandbox_id)
    assert sandbox.get_preview_link(8000).url == url
    with urlopen(url) as response:
        assert response.read().decode().strip() == sandbox_id
    return sandbox.process.exec("cat index.html").result


CLIENTS = {
    "curl": lambda: run("curl", "-fsS", url),
    "ssh": lambda: run(*shlex.split(ssh), "cat index.html"),
    "sdk": use_sdk,
}


def attempt(name):
    try:
        output = CLIENTS[name]()
    except Exception as error:
        output = repr(error)
    if output.strip() == sandbox_id:
        served_at.setdefault(name, time.time())
    else:
        errors.append(f"{time.strftime('%T')} {name}: {output.strip()[:200]}")


for name in CLIENTS:
    attempt(name)
assert not errors, errors
served_at.clear()
print("ready", flush=True)
while not Path(signal).exists():
    time.sleep(0.05)

for _ in range(GIVE_UP_S):
    waiting = CLIENTS.keys() - served_at.keys()
    if not waiting:
        break
    for name in waiting:
        threading.Thread(target=attempt, args=[name], daemon=True).start()
    time.sleep(1)
print(json.dumps(served_at), flush=True)
print(*errors, f"still waiting: {CLIENTS.keys() - served_at.keys()}", sep="\n", file=sys.stderr, flush=True)
for process in processes:
    process.kill()
# Attempts that went to the lost node are still waiting.
os._exit(0 if served_at.keys() == CLIENTS.keys() else 1)
