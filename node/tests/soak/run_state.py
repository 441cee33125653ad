"""The state that all threads of a run share."""

import threading
import time

from calls import Calls
from clients import Clients
from errors import Violation
from nodes import Node
from timeline import Timeline

POLL_INTERVAL_S = 0.2


class Cancelled(BaseException):
    """Ends a thread after another one has failed."""


class Run:
    def __init__(self, cluster, history, deadline_s, isolation):
        self.directory, self.history, self.isolation = cluster.directory, history, isolation
        self.nodes = [Node(entry) for entry in cluster.nodes]
        self.clients = [Clients(entry, cluster.key) for entry in cluster.nodes]
        self.timeline = Timeline()
        self.calls = Calls(self.timeline, history, deadline_s)
        self.workers = []
        self.failed = threading.Event()
        # Each error, with the sandbox or volume that it is about.
        self.failures = []

    def fail(self, error, subject=None):
        self.failures.append((error, subject))
        self.failed.set()

    def sleep(self, seconds):
        if self.failed.wait(max(seconds, 0)):
            raise Cancelled

    def wait_until(self, condition, description, timeout_s):
        deadline = time.time() + timeout_s
        while not condition():
            if time.time() > deadline:
                raise Violation(f"timed out after {timeout_s:.0f} s waiting until {description}")
            self.sleep(POLL_INTERVAL_S)
