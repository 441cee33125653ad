"""Runs mixed work through the published SDKs on three nodes, with random node faults. Needs root.

docs/internals/faults.md lists what it checks.
"""

import argparse
import os
import random
import shutil
import signal
import sys
import threading
import time
import traceback
from pathlib import Path

import resources
from dev_cluster import STARTUP_TIMEOUT_S, start_cluster
from errors import Violation
from faults import FaultInjector
from history import History
from report import report_failure
from run_state import Cancelled, Run
from worker import MAX_SANDBOXES, REQUIRED_WORK, Worker

NODES = 3
# The runtime whose nodes run every sandbox at each isolation level.
RUNTIMES = {"shared-kernel": "embedded", "gvisor": "gvisor"}
WARM_UP_SHARE = 0.1
MIN_WARM_UP_S = 60
PROGRESS_INTERVAL_S = 60
# Time for idle threads and connections to end, and for the checkpoints of deleted sandboxes to be collected.
SETTLE_S = 45
# A full garbage collection runs every ten minutes.
RELEASE_TIMEOUT_S = 11 * 60
# Pinned images, and the blobs that a node stored before it restarted, are collected only after an hour.
STORAGE_GRACE_S = 60 * 60
# Time for the fault injector to resume a suspended node after a failure.
CANCEL_TIMEOUT_S = 10


class Soak:
    def __init__(self, run, args):
        self.run, self.args = run, args
        self.began_at = self.reported_at = time.time()
        # The seed determines each thread's choices, but not how the threads interleave.
        self.injector = FaultInjector(run, random.Random(f"{args.seed} faults"))
        self.injector_thread = None
        names = (f"worker{number}" for number in range(1, args.workers + 1))
        run.workers = [Worker(run, name, random.Random(f"{args.seed} {name}")) for name in names]

    def spawn(self, name, function, subject=lambda: None):
        def guarded():
            try:
                function()
            except Cancelled:
                pass
            except Exception as error:
                self.run.fail(error, subject())

        # A daemon thread, so that a call that hangs cannot keep the test from exiting.
        thread = threading.Thread(target=guarded, name=name, daemon=True)
        thread.start()
        return thread

    def wait_while(self, condition, phase):
        while condition():
            self.run.sleep(0.5)
            self.run.calls.check_in_flight(self.run.fail)
            self.check_processes()
            if time.time() >= self.reported_at + PROGRESS_INTERVAL_S:
                self.reported_at += PROGRESS_INTERVAL_S
                self.print_progress(phase)
        self.run.sleep(0)

    def check_processes(self):
        now = time.time()
        for node in self.run.nodes:
            for process in node.process, node.runner:
                if process.has_exited() and all(it.node_id != node.id for it in self.run.timeline.since(now)):
                    raise Violation(f"{process.name} has exited without a fault")

    def print_progress(self, phase):
        counts, first = self.run.history.counts, self.run.nodes[0]
        totals = [f"{counts[name]} {name}" for name in ("calls", "interrupted calls", "failovers")]
        usage = ", ".join(f"{name} {value}" for name, value in resources.measure_process(first.process.pid).items())
        elapsed = f"{(time.time() - self.began_at) / 60:.0f} min"
        print(f"{elapsed}, {phase}: {len(self.run.timeline.faults)} faults, {', '.join(totals)}; {first.name}: {usage}")

    def work(self, seconds, phase):
        """Runs the workers and the faults, and then deletes all sandboxes and volumes."""
        end, is_done = time.time() + seconds, threading.Event()

        def inject():
            self.injector.inject_until(end)
            is_done.set()

        def spawn_worker(worker):
            return self.spawn(worker.name, lambda: worker.work_until(is_done), lambda: worker.subject)

        self.injector_thread = self.spawn("faults", inject)
        threads = [self.injector_thread, *map(spawn_worker, self.run.workers)]
        self.wait_while(lambda: any(thread.is_alive() for thread in threads), phase)

    def measure(self):
        end = time.time() + SETTLE_S
        self.wait_while(lambda: time.time() < end, "settling")
        return resources.measure(self.run.nodes)

    def check_leaks(self, start):
        # This saves most of the wait. The first node never restarts, and must release its blobs without help.
        for node in self.run.nodes[1:]:
            resources.expire_blobs(node)
        end, deadline = self.measure(), time.time() + RELEASE_TIMEOUT_S
        while leaks := resources.leaks(start, end):
            grace_s = STORAGE_GRACE_S if all(resources.STORAGE in leak for leak in leaks) else 0
            if time.time() >= deadline + grace_s:
                break
            print(f"waiting for the release of {'; '.join(leaks)}")
            end = self.measure()
        print(resources.table(start, end))
        if leaks:
            raise Violation(f"resources have leaked: {'; '.join(leaks)}")

    def is_unpacked(self):
        return all("the base image is unpacked" in node.process.log.read_text() for node in self.run.nodes)

    def perform(self):
        self.run.wait_until(self.is_unpacked, "all nodes have unpacked the default snapshot", STARTUP_TIMEOUT_S)
        self.began_at = self.reported_at = time.time()
        seconds = self.args.minutes * 60
        self.work(max(MIN_WARM_UP_S, WARM_UP_SHARE * seconds), "warm-up")
        start = self.measure()
        self.work(seconds, "soak")
        self.check_leaks(start)
        counts = self.run.history.counts
        if missing := [name for name in REQUIRED_WORK if not counts[f"work: {name}"]]:
            raise Violation(f"this work never succeeded: {', '.join(missing)}; if the run was short, raise --minutes")

    def perform_and_report(self):
        try:
            self.perform()
        except Cancelled:
            pass
        except (Exception, KeyboardInterrupt) as error:
            self.run.fail(error)
        print(self.run.history.totals())
        if self.run.failures:
            if self.injector_thread:
                self.injector_thread.join(CANCEL_TIMEOUT_S)
            report_failure(self.run, self.args.logs)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--atoll", required=True, type=os.path.abspath, help="the build to test")
    parser.add_argument("--logs", required=True, type=Path, help="each run adds a directory here, kept if it fails")
    parser.add_argument("--minutes", type=float, default=10, help="length of the run, without the warm-up")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="seed of all random choices")
    parser.add_argument("--isolation", choices=RUNTIMES, default="shared-kernel", help="the level of all sandboxes")
    parser.add_argument("--workers", type=int, default=4, help="concurrent users")
    parser.add_argument("--deadline", type=float, default=30, help="seconds that a call may take without a fault")
    parser.add_argument("--shared-layers", action="store_true", help="start faster, but do not measure unpacked layers")
    args = parser.parse_args()
    # The fault injector reads all sandboxes as one page.
    if not 1 <= args.workers <= 32 or min(args.minutes, args.deadline) <= 0:
        parser.error("--workers must be 1 to 32, and --minutes and --deadline must be positive")
    args.logs /= f"{time.strftime('%Y%m%d-%H%M%S')}-seed-{args.seed}"
    return args


def main():
    args = parse_arguments()
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"seed {args.seed}; {args.workers} workers on {args.isolation} for {args.minutes:g} minutes")
    print(f"logs in {args.logs}")
    args.logs.mkdir(parents=True)
    # Two nodes must hold all sandboxes, including those that failed calls have left behind.
    options = [f"--nodes={NODES}", f"--sandboxes-max={4 * MAX_SANDBOXES * args.workers}"]
    options.append(f"--runtime={RUNTIMES[args.isolation]}")
    if not args.shared_layers:
        options.append("--separate-layers")
    try:
        with start_cluster(args.atoll, *options, save_logs_to=args.logs) as cluster:
            run = Run(cluster, History(args.logs / "history.log"), args.deadline, args.isolation)
            Soak(run, args).perform_and_report()
        failure = run.failures[0][0] if run.failures else None
    except Exception as error:
        traceback.print_exception(error)
        failure = error
    if failure is not None:
        print(f"FAILED with seed {args.seed}: {failure!r}\nThe logs and the history are in {args.logs}")
        return 1
    shutil.rmtree(args.logs)
    print(f"passed with seed {args.seed}")
    return 0


if __name__ == "__main__":
    status = main()
    sys.stderr.flush()
    # The SDKs' threads would wait for their connections to the stopped cluster.
    os._exit(status)
