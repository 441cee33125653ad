"""Tests the termination reasons that need a timer to expire."""

from cluster import ClusterTest, wait_until


class Termination(ClusterTest):
    def test_timers_record_their_reasons(self):
        self.start_cluster("--sandboxes-max", "2")
        sandboxes = {
            "ttl": self.create(ttlMinutes=2),
            "idle": self.create(autoStopInterval=2, autoDeleteInterval=0),
            "queue_timeout": self.create(queueTimeout=1, cpu=2),
        }
        wait_until(lambda: not self.call("GET", "/api/sandbox")["items"])
        for reason, sandbox in sandboxes.items():
            self.assertEqual(self.termination_reason(sandbox), reason)
