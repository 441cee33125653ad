"""Saves what is needed to diagnose a failure, while the cluster still runs."""

import faulthandler
import json
import os
import sys
import traceback
from pathlib import Path

import httpx
from errors import HttpError

HISTORY_LINES_SHOWN = 30
STATE_TIMEOUT_S = 10
STATE = ["/api/cluster", "/api/cluster/replication", "/api/sandbox/paginated?limit=200", "/api/volumes", "/metrics"]


def save_state(run, logs):
    with (logs / "threads.txt").open("w") as file:
        faulthandler.dump_traceback(file)
    for clients in run.clients:
        with (logs / f"{clients.name}.state.txt").open("w") as file:
            for path in STATE:
                try:
                    text = clients.request("GET", path, headers=clients.authorization, timeout=STATE_TIMEOUT_S).text
                except (HttpError, httpx.TransportError) as error:
                    text = repr(error)
                print(f"GET {path}\n{text}\n", file=file)
    processes = [process for node in run.nodes for process in (node.process, node.runner) if not process.has_exited()]
    descriptors = {
        process.name: sorted(map(os.path.realpath, Path(f"/proc/{process.pid}/fd").iterdir())) for process in processes
    }
    (logs / "descriptors.json").write_text(json.dumps(descriptors, indent=1))


def report_failure(run, logs):
    error, subject = run.failures[0]
    traceback.print_exception(error)
    if subject:
        lines = run.history.of(subject)
        (logs / f"{subject}.log").write_text("".join(lines))
        print(f"\nThe end of the history of {subject}:\n{''.join(lines[-HISTORY_LINES_SHOWN:])}", file=sys.stderr)
    save_state(run, logs)
