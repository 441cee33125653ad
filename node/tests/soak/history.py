"""Writes every call, result and fault to one file, as they happen."""

import threading
from collections import Counter
from datetime import UTC, datetime

# The subject of faults, which belong to the history of every sandbox.
CLUSTER = "cluster"


class History:
    def __init__(self, path):
        self.path = path
        self.file = path.open("w", buffering=1)
        self.lock = threading.Lock()
        self.counts = Counter()

    def record(self, subject, text):
        # The nodes' logs have the same time format.
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        with self.lock:
            self.file.write(f"{now} {threading.current_thread().name} {subject} {text}\n")

    def count(self, name, amount=1):
        with self.lock:
            self.counts[name] += amount

    def totals(self):
        with self.lock:
            return "\n".join(f"{count:8} {name}" for name, count in sorted(self.counts.items()))

    def of(self, subject):
        """Returns the lines that mention the subject, with the faults since the first of them."""
        lines = []
        with self.path.open() as file:
            for line in file:
                if subject in line or (lines and line.split()[2:3] == [CLUSTER]):
                    lines.append(line)
        return lines
