"""Decides which errors a node fault can cause."""

import http.client
import re

import daytona
import e2b
import httpx
import httpx_ws
import pyqwest
import urllib3
from connectrpc.code import Code
from connectrpc.errors import ConnectError

# The statuses in docs/guides/termination.md.
NODE_LOSS_STATUSES = (502, 503)
BROKEN_CONNECTIONS = (
    ConnectionError,
    http.client.IncompleteRead,
    httpx.NetworkError,
    httpx.RemoteProtocolError,
    httpx_ws.WebSocketNetworkError,
    urllib3.exceptions.ProtocolError,
    pyqwest.ReadError,
    pyqwest.WriteError,
    pyqwest.StreamError,
    daytona.DaytonaConnectionError,
    e2b.exceptions.SandboxUnreachableException,
)
# A sandbox whose processes were killed, or whose node is down, is in a state that rejects some requests.
WRONG_STATE_STATUSES = (400, 409)
# A resume that finds the memory gone fails, instead of silently restarting the sandbox.
MEMORY_LOST = "its memory is lost; its files are kept"
# A fork fails if its parent's node is lost before the copy is complete.
PARENT_LOST = "its parent's disk was not copied"
# The SDKs report these reasons for the `error` state without a status, or with 500. Daytona's SDK has no reason
# if it learns of the state from an event.
PROCESSES_LOST = ("the sandbox's node was lost", "the sandbox exited unexpectedly", "error reason: None")
# Daytona's SDK waits only 10 seconds for the first message of a terminal.
TERMINAL_TIMEOUT = "PTY connection timeout"
UNKNOWN_CREATE = "if a sandbox was created"


class Violation(Exception):
    """The cluster has broken a promise, and the test fails."""


class Interrupted(Exception):
    """A call has failed because of a fault. Its effect is unknown."""


class Unavailable(Exception):
    """A call has returned, but reports that a node or a connection was lost."""


class Missing(Exception):
    """A file, process or session in a sandbox has disappeared, as it may when the sandbox restarts."""


class HttpError(Exception):
    def __init__(self, status_code, body):
        super().__init__(f"{status_code} {body}")
        self.status_code = status_code


def causes(error):
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def status_of(error):
    # For file requests, E2B's SDK has the status only in the message.
    if isinstance(error, e2b.SandboxException) and (prefix := re.match(r"(\d{3}): ", str(error))):
        return int(prefix[1])
    statuses = (getattr(getattr(cause, "response", cause), "status_code", None) for cause in causes(error))
    return next(filter(None, statuses), None)


def is_node_loss(error):
    if isinstance(error, Unavailable):
        return True
    if status := status_of(error):
        # E2B's SDKs would retry a 503, so a create whose outcome is unknown fails with 500.
        is_unknown_create = status == 500 and isinstance(error, e2b.SandboxException) and UNKNOWN_CREATE in str(error)
        return status in NODE_LOSS_STATUSES or is_unknown_create
    return any(
        isinstance(cause, (Unavailable, *BROKEN_CONNECTIONS))
        or (isinstance(cause, ConnectError) and cause.code == Code.UNAVAILABLE)
        or (isinstance(cause, daytona.DaytonaTimeoutError) and TERMINAL_TIMEOUT in str(cause))
        for cause in causes(error)
    )


def is_wrong_state(error):
    return (
        status_of(error) in WRONG_STATE_STATUSES
        or isinstance(error, (Missing, e2b.exceptions.SandboxNotRunningException))
        or any(text in str(error) for text in (MEMORY_LOST, PARENT_LOST, *PROCESSES_LOST))
    )


def is_not_found(error):
    return status_of(error) == 404 or isinstance(error, e2b.NotFoundException)


def describe(error):
    return f"{type(error).__name__} ({status_of(error) or 'no status'}): {' '.join(str(error).split())}"


def expect(actual, expected, description):
    if actual != expected:
        raise Violation(f"{description} is {actual!r:.500} instead of {expected!r:.500}")
