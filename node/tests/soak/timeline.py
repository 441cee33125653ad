"""The faults of a run. Only the fault injector changes them."""

import math
from dataclasses import dataclass, field


@dataclass
class Fault:
    name: str
    node_id: str
    began_at: float
    # When the cluster was healthy again. From then on, no call may fail.
    ended_at: float = math.inf
    # Whether the node returned so quickly that its sandboxes must keep running.
    is_harmless: bool = False
    # The sandboxes and volumes that failed over or lost their processes.
    disrupted: list[str] = field(default_factory=list)


class Timeline:
    def __init__(self):
        self.faults = []

    def since(self, time):
        """Returns the faults that had not ended at that time."""
        return [fault for fault in self.faults if fault.ended_at >= time]

    def current(self):
        return next(iter(self.since(math.inf)), None)

    def ended(self):
        return sum(fault.ended_at < math.inf for fault in self.faults)
