"""The work that saves, copies or restores a sandbox. Each function gets a session whose sandbox was just verified."""

import time
import uuid

from atoll_sdk import AtollError
from clients import CLIENT_TIMEOUT_S
from errors import Unavailable
from session import E2B_TIMEOUT_S

MAX_CHECKPOINTS = 3
# A stopped or paused sandbox stays so for up to this long, so that faults also hit those states.
REST_S = 15


def rest(session, state):
    session.sandbox.resting_state = state
    session.sandbox.resting_until = time.time() + session.random.uniform(0, REST_S)


def stop(session):
    daytona = session.daytona
    session.sandbox.must_have_marker = False
    with session.call("Daytona stop"):
        daytona.stop(CLIENT_TIMEOUT_S)
        record = session.clients.api("GET", session.sandbox.path)
        if (record["state"], record["backupState"]) != ("stopped", "Completed"):
            raise Unavailable(f"the sandbox is {record['state']}, and its backup is {record['backupState']}")
    rest(session, "stopped")


def daytona_pause(session):
    daytona = session.daytona
    with session.call("Daytona pause"):
        daytona.pause(CLIENT_TIMEOUT_S)
    rest(session, "paused")


def e2b_pause(session):
    e2b = session.e2b
    with session.call("E2B pause"):
        # The SDK returns False for a sandbox that is not running, which saves nothing.
        if not e2b.pause():
            raise Unavailable("the sandbox is not running")
    rest(session, "paused")


def backup(session):
    with session.call("backup"):
        session.clients.api("POST", f"{session.sandbox.path}/backup")


def checkpoint(session):
    sandbox, name = session.sandbox, f"soak-{uuid.uuid4().hex[:8]}"
    if len(sandbox.checkpoints) == MAX_CHECKPOINTS:
        surplus = session.random.choice(list(sandbox.checkpoints))
        del sandbox.checkpoints[surplus]
        with session.call(f"delete the checkpoint {surplus}"):
            session.clients.atoll.delete_checkpoint(sandbox.id, surplus)
    with session.call(f"create the checkpoint {name}"):
        start = time.time()
        try:
            session.clients.atoll.create_checkpoint(sandbox.id, name=name)
        except AtollError as error:
            # A node that shuts down stops waiting for the checkpoint, and responds with 504.
            is_draining = any(
                (fault.name, fault.node_id) == ("restart_cleanly", session.clients.node_id)
                for fault in session.run.timeline.since(start)
            )
            if is_draining and error.status_code == 504 and "is still being saved" in str(error):
                raise Unavailable(str(error)) from error
            raise
    sandbox.checkpoints[name] = sandbox.model.files


def roll_back(session):
    sandbox = session.sandbox
    if not sandbox.checkpoints:
        return False
    name = session.random.choice(list(sandbox.checkpoints))
    sandbox.must_have_marker = False
    sandbox.model.begin(sandbox.checkpoints[name])
    with session.call(f"roll back to {name}"):
        session.clients.atoll.restore_checkpoint(sandbox.id, name)
    sandbox.model.acknowledge()
    session.verify()


def adopt_fork(session, fork_id):
    parent = session.sandbox
    session.worker.adopt(fork_id, f"a fork of {parent.id}", parent.model.files, has_service=parent.has_service)


def can_fork(session):
    # A fork would share the volume, but the model allows only one writer.
    return session.worker.has_room() and not session.sandbox.volume


def daytona_fork(session):
    if not can_fork(session):
        return False
    daytona = session.daytona
    session.sandbox.was_forked = True
    with session.call("Daytona fork"):
        fork = daytona.fork(timeout=CLIENT_TIMEOUT_S)
    adopt_fork(session, fork.id)


def e2b_fork(session):
    if not can_fork(session):
        return False
    e2b = session.e2b
    session.sandbox.was_forked = True
    with session.call("E2B fork"):
        [fork] = e2b.fork(timeout=E2B_TIMEOUT_S)
        if isinstance(fork, Exception):
            raise fork
    adopt_fork(session, fork.sandbox_id)


def delete(session):
    sandbox, worker = session.sandbox, session.worker
    # The oldest sandbox mostly stays, so that some disks get long chains of layers.
    if sandbox is worker.sandboxes[0] and session.random.random() < 0.9:
        return False
    # Daytona's API does not delete a sandbox that has forks.
    has_forks = any(other.parent_id == sandbox.id for other in worker.sandboxes)
    if has_forks or (sandbox.was_forked and worker.may_have_orphans):
        return False
    worker.sandboxes.remove(sandbox)
    worker.delete(sandbox.id)


# How often each kind of work appears in a worker's deck. A function returns False if it does not apply.
WORK = {
    stop: 2,
    daytona_pause: 1,
    e2b_pause: 1,
    backup: 1,
    checkpoint: 3,
    roll_back: 2,
    daytona_fork: 1,
    e2b_fork: 1,
    delete: 5,
}
