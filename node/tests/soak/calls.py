"""Gives each call a deadline, and accepts its failure only if a fault explains it."""

import threading
import time
from contextlib import contextmanager

from errors import Interrupted, Violation, describe, is_node_loss, is_wrong_state

# A call that overlaps a fault may wait for an election, a failover or a suspended node.
FAULT_ALLOWANCE_S = 60
# The node of a sandbox that is being created, which the caller cannot know.
ANY_NODE = "any"


class Calls:
    def __init__(self, timeline, history, deadline_s):
        self.timeline, self.history, self.deadline_s = timeline, history, deadline_s
        self.in_flight = {}

    @contextmanager
    def call(self, subject, name, node_id=None):
        """Wraps one call. `node_id` is the node of the sandbox that the call is about."""
        thread, start = threading.current_thread(), time.time()
        self.in_flight[thread] = (subject, name, start)
        try:
            yield
        except Violation:
            raise
        except Exception as error:
            self.history.record(subject, f"{name}: failed after {time.time() - start:.3f} s: {describe(error)}")
            faults = self.timeline.since(start)
            if not faults:
                raise Violation(f"{name} failed without a fault: {describe(error)}") from error
            is_own_node = any(node_id in (fault.node_id, ANY_NODE) and not fault.is_harmless for fault in faults)
            if not is_node_loss(error) and not (is_own_node and is_wrong_state(error)):
                raise Violation(f"{name} failed in a way that no fault explains: {describe(error)}") from error
            self.history.count("interrupted calls")
            raise Interrupted from error
        else:
            self.history.record(subject, f"{name}: ok after {time.time() - start:.3f} s")
            self.history.count("calls")
        finally:
            del self.in_flight[thread]
            self.check_deadline(name, start)

    def check_deadline(self, name, start):
        deadline_s = self.deadline_s + (FAULT_ALLOWANCE_S if self.timeline.since(start) else 0)
        if time.time() - start > deadline_s:
            raise Violation(f"{name} has outlasted its deadline of {deadline_s:.0f} s")

    def check_in_flight(self, on_failure):
        """Finds the calls that hang, and which therefore cannot check their own deadline."""
        for subject, name, start in list(self.in_flight.values()):
            try:
                self.check_deadline(name, start)
            except Violation as error:
                on_failure(error, subject)
