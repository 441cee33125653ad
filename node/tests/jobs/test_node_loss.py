"""Kills a node during a job. ATOLL_JOB_TASKS and ATOLL_JOB_WORKERS set the size."""

import hashlib
import os
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from cluster import ApiError, ClusterTest, wait_until

TASKS = int(os.environ.get("ATOLL_JOB_TASKS", "2000"))
WORKERS = int(os.environ.get("ATOLL_JOB_WORKERS", "16"))
MESSAGE = "the sandbox's node was lost"


class NodeLoss(ClusterTest):
    def setUp(self):
        # The capacity is small enough that a job spreads over all nodes.
        self.start_cluster("--nodes", "3", "--sandboxes-max", str(max(WORKERS, 4)))
        self.victim = self.nodes[2]
        self.once = threading.Lock()

    def kill_victim(self):
        os.kill(self.victim["pid"], signal.SIGKILL)

    def assert_node_lost(self, status, function, *arguments):
        with self.assertRaisesRegex(ApiError, MESSAGE) as caught:
            function(*arguments)
        self.assertEqual((caught.exception.status, caught.exception.cause), (status, "node_lost"))

    def run_steps(self, number, sandbox):
        """Runs two commands, of which the second depends on a file of the first."""
        if sandbox["state"] == "error":
            self.assertEqual(sandbox.get("errorCause"), "node_lost", sandbox)
            return "lost"
        try:
            self.assertEqual(self.execute(sandbox["id"], f"printf {number} >input; sleep 0.2"), "")
            if number >= TASKS // 3 and sandbox["runnerId"] == self.victim["id"] and self.once.acquire(blocking=False):
                self.kill_victim()
            result = self.execute(sandbox["id"], "sha256sum input")
        except ApiError as error:
            self.assertEqual(sandbox["runnerId"], self.victim["id"], error)
            self.assertEqual(error.cause, "node_lost", error)
            return "lost"
        self.assertEqual(result, hashlib.sha256(str(number).encode()).hexdigest() + "  input")
        return "correct"

    def run_task(self, number):
        sandbox = self.call("POST", "/api/sandbox", {"onNodeLoss": "keep"})
        try:
            return self.run_steps(number, sandbox)
        finally:
            self.delete(sandbox["id"])

    def test_every_task_is_correct_or_reports_node_loss(self):
        with ThreadPoolExecutor(WORKERS) as pool:
            outcomes = Counter(pool.map(self.run_task, range(TASKS)))
        print(dict(outcomes))
        self.assertIn(outcomes["lost"], range(1, WORKERS + 1))

    def test_every_call_reports_node_loss(self):
        cordons = [f"/api/cluster/nodes/{node['id']}/cordon" for node in self.nodes[:2]]
        for cordon in cordons:
            self.call("PUT", cordon)
        kept, restarted = self.create(onNodeLoss="keep"), self.create()
        for cordon in cordons:
            self.call("DELETE", cordon)
        for sandbox in (kept, restarted):
            self.assertEqual(self.call("POST", f"/api/sandbox/{sandbox}/backup")["runnerId"], self.victim["id"])

        with ThreadPoolExecutor() as pool:
            # A large body takes the edge's other proxy path.
            commands = ["touch small; sleep 600", "touch large; sleep 600" + " " * 100_000]
            in_flight = [pool.submit(self.execute, kept, command) for command in commands]
            wait_until(lambda: self.execute(kept, "cat small large") == "")
            self.kill_victim()
            self.assert_node_lost(503, self.execute, kept, "true")
            for call in in_flight:
                self.assert_node_lost(502, call.result)

        self.wait_for(kept, "error")
        self.assert_node_lost(503, self.execute, kept, "true")
        wait_until(lambda: self.get(restarted)["runnerId"] != self.victim["id"])
        self.wait_for(restarted, "started")
        self.assertEqual(self.get(restarted)["lastTermination"]["reason"], "node_lost")
        for status, expected in {"lost": [kept], "failed": [], "booting": [], "running": [restarted]}.items():
            found = self.call("GET", f"/api/v2/sandboxes/search?status={status}")["sandboxes"]
            self.assertEqual([sandbox["id"] for sandbox in found], expected, status)
        for action in ("start", "pause", "backup", "stop", "stop"):
            self.assert_node_lost(503, self.call, "POST", f"/api/sandbox/{kept}/{action}")
        self.delete(kept)
        self.assertEqual(self.termination_reason(kept), "node_lost")
