"""Injects one node fault at a time."""

import time
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM

import httpx
from errors import HttpError, Violation
from history import CLUSTER
from timeline import Fault

# Sandboxes keep running if a process crashes and returns this quickly, or restarts within the second limit.
CRASH_LIMIT_S = 4
RESTART_LIMIT_S = 30
# Longer than `node_down_after_ms`, so that the region marks the node as down.
OUTAGE_S = (8, 20)
FAILOVER_TIMEOUT_S = 60
RECOVERY_TIMEOUT_S = 90
# A returned node renews its lease and resumes its sandboxes shortly after it is ready.
GRACE_S = 5
# A volume restarts 10 seconds after it has failed, and a sandbox that its volume left behind has to move.
VOLUME_TIMEOUT_S = 20
MOVING_STATES = ("stopping", "archiving", "restoring")
# The time between faults, in which no call may fail.
CALM_S = (5, 20)


class FaultInjector:
    """Never ends the processes of the first node, so that their leaks add up over the whole run."""

    def __init__(self, run, random):
        self.run, self.random = run, random
        self.deck = []

    def inject_until(self, end):
        while not self.run.failed.wait(self.random.uniform(*CALM_S)) and time.time() < end:
            if not self.deck:
                self.deck = self.random.sample(FAULTS, len(FAULTS))
            self.inject(self.deck.pop())

    def inject(self, kind):
        run = self.run
        node = self.random.choice(run.nodes if kind in KEEP_PROCESSES else run.nodes[1:])
        fault = Fault(kind.__name__, node.id, time.time())
        run.timeline.faults.append(fault)
        run.history.record(CLUSTER, f"fault {len(run.timeline.faults)} begins: {fault.name} on {node.name} ({node.id})")
        limit_s = kind(self, node)
        run.wait_until(lambda: self.is_ready(node.id), f"{node.name} is ready", RECOVERY_TIMEOUT_S)
        outage_s = time.time() - fault.began_at
        fault.is_harmless = outage_s < limit_s
        run.history.record(CLUSTER, f"{node.name} is ready after {outage_s:.1f} s; harmless: {fault.is_harmless}")
        run.wait_until(self.is_healthy, "all nodes are healthy", RECOVERY_TIMEOUT_S)
        run.failed.wait(GRACE_S)
        if not fault.is_harmless:
            self.wait_for_volumes(node)
        fault.ended_at = time.time()
        run.history.record(CLUSTER, f"fault {len(run.timeline.faults)} has ended")
        run.history.count(f"fault: {fault.name}")

        # No call has to be attributed to two faults, because the next one waits until all sandboxes are checked.
        while not all(worker.audited_faults == run.timeline.ended() for worker in run.workers):
            run.sleep(0.1)
        if fault.is_harmless and fault.disrupted:
            raise Violation(f"{fault.name} took only {outage_s:.1f} s, but disrupted {', '.join(fault.disrupted)}")

    def ask(self, clients, path):
        try:
            return clients.request("GET", path, headers=clients.authorization, timeout=5)
        except (HttpError, httpx.TransportError):
            return None

    def is_ready(self, node_id):
        return self.ask(next(it for it in self.run.clients if it.node_id == node_id), "/api/health/ready")

    def is_healthy(self):
        for clients in self.run.clients:
            metrics = self.ask(clients, "/metrics")
            lines = metrics.text.splitlines() if metrics else []
            if "atoll_fenced 0.0" not in lines or 'atoll_region_nodes{health="down"} 0.0' not in lines:
                return False
        return all(self.is_ready(node.id) for node in self.run.nodes)

    def wait_for_volumes(self, node):
        """Extends the fault while volumes recover. After the timeout, the workers report what has not recovered."""
        deadline = time.time() + VOLUME_TIMEOUT_S
        while self.are_volumes_recovering(node) and time.time() < deadline:
            self.run.sleep(1)

    def are_volumes_recovering(self, node):
        """Returns whether a volume of the node is restarting, or a sandbox is about to follow its volume."""
        clients = self.run.clients[0]
        volumes = {it["id"]: it for it in clients.api("GET", "/volumes")}
        if any(it.get("runnerId") == node.id and it["state"] != "ready" for it in volumes.values()):
            return True

        def is_moving(sandbox, volume):
            if sandbox["state"] in MOVING_STATES:
                return True
            is_left_behind = sandbox.get("runnerId") == node.id != volume.get("runnerId")
            # A sandbox that was stopped or has failed moves only when a client starts it.
            is_at_rest = sandbox["state"] in ("stopped", "error") and sandbox.get("backupState") != "InProgress"
            return is_left_behind and not is_at_rest

        mounts = ((sandbox, mount) for sandbox in clients.sandboxes() for mount in sandbox.get("volumes") or [])
        return any(is_moving(sandbox, volumes.get(mount["volumeId"], {})) for sandbox, mount in mounts)

    def stay_down(self, node):
        """Waits until the node's running sandboxes with a replica have failed over, and for a random time."""
        end = time.time() + self.random.uniform(*OUTAGE_S)
        clients = next(it for it in self.run.clients if it.node_id != node.id)
        expected = None

        def have_failed_over():
            nonlocal expected
            if not (response := self.ask(clients, "/api/sandbox/paginated?limit=200")):
                return False
            left = [
                sandbox
                for sandbox in response.json()["items"]
                if sandbox.get("runnerId") == node.id and sandbox["desiredState"] == "started"
            ]
            if expected is None:
                # A sandbox with a volume also waits if the volume has no checkpoint yet.
                running = (it for it in left if it["state"] == "started" and not it.get("volumes"))
                expected = {it["id"] for it in running if (it.get("backupCopies") or 0) >= 2}
                self.run.history.record(CLUSTER, f"these sandboxes must fail over: {sorted(expected)}")
            expected &= {sandbox["id"] for sandbox in left}
            return not expected

        try:
            self.run.wait_until(have_failed_over, "the sandboxes have failed over", FAILOVER_TIMEOUT_S)
        except Violation as error:
            raise Violation(f"{error}: {expected}") from None
        self.run.sleep(end - time.time())


# Each fault returns how soon the node must be ready for its sandboxes to keep running.


def kill_machine(node):
    node.process.send(SIGKILL)
    node.runner.end(SIGKILL)
    node.process.end(SIGKILL)
    node.kill_sandboxes()


def lose_machine(injector, node):
    kill_machine(node)
    injector.stay_down(node)
    node.runner.start()
    node.process.start()
    return 0


def crash_machine(_injector, node):
    kill_machine(node)
    node.runner.start()
    node.process.start()
    return 0


def lose_node(injector, node):
    node.process.end(SIGKILL)
    injector.stay_down(node)
    node.process.start()
    return 0


def crash_node(_injector, node):
    node.process.end(SIGKILL)
    node.process.start()
    return CRASH_LIMIT_S


def crash_runner(_injector, node):
    node.runner.end(SIGKILL)
    node.runner.start()
    return CRASH_LIMIT_S


def restart_cleanly(_injector, node):
    node.process.end(SIGTERM)
    node.runner.end(SIGTERM)
    node.runner.start()
    node.process.start()
    return RESTART_LIMIT_S


def suspend_node(injector, node):
    node.process.send(SIGSTOP)
    try:
        injector.stay_down(node)
    finally:
        node.process.send(SIGCONT)
    return 0


def stall_node(injector, node):
    node.process.send(SIGSTOP)
    try:
        time.sleep(injector.random.uniform(0.5, 3))
    finally:
        node.process.send(SIGCONT)
    return CRASH_LIMIT_S


KEEP_PROCESSES = [suspend_node, stall_node]
FAULTS = [lose_machine, crash_machine, lose_node, crash_node, crash_runner, restart_cleanly, *KEEP_PROCESSES]
