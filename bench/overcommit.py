#!/usr/bin/env python3
"""Fills a node with more waiting sandboxes than fit in its memory. Needs root, and swap for all their heaps.

Fails if a process is killed or a heap is corrupt. The reference is the same heap on a node with free memory.
"""

import argparse
import math
import shlex
import time
from pathlib import Path
from statistics import median
from typing import Any

from dev_cluster import Client, dev_cluster, runner_dir, wait_until

QUEUE_TIMEOUT_MINUTES = 10
REFERENCE_SAMPLES = 5
# Fills the heap with distinct buffers of source code and random bytes, waits for a signal, and verifies them.
PROGRAM = """
import os, signal, sys, zlib
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
text = open(os.__file__, 'rb').read()
heap = [text[n % 9973:][:12288] + os.urandom(4096) for n in range(int(sys.argv[1]) * 64)]
checksums = list(map(zlib.crc32, heap))
open('pid', 'w').write(str(os.getpid()))
print('filled', flush=True)
signal.sigwait([signal.SIGUSR1])
print('intact' if checksums == list(map(zlib.crc32, heap)) else 'corrupt')
"""


def free_swap_mib() -> int:
    fields = dict(line.split(":") for line in Path("/proc/meminfo").read_text().splitlines())
    return int(fields["SwapFree"].split()[0]) // 1024


def limit_memory(node: Any, mib: int) -> None:
    """Limits all sandboxes of the node together."""
    cgroup = runner_dir(node) / "runner.cgroup"
    limits = (cgroup / name for name in ("memory.max", "memory.limit_in_bytes"))
    next(limit for limit in limits if limit.exists()).write_text(f"{mib}M")


def start_waiting_sandbox(client: Client, heap_mib: int) -> Any:
    sandbox = client.create(queueTimeout=QUEUE_TIMEOUT_MINUTES)
    client.wait_until_started(sandbox)
    client.run(sandbox, f"touch log; setsid python3 -c {shlex.quote(PROGRAM)} {heap_mib} >log 2>&1 &")
    wait_until(lambda: client.run(sandbox, "cat log") == "filled", "the heap is filled")
    return sandbox


def verify_and_delete(client: Client, sandbox: Any) -> float:
    """Returns the seconds that the sandbox took to read its whole heap."""
    start = time.monotonic()
    client.run(sandbox, "xargs kill -USR1 <pid")
    wait_until(lambda: client.run(sandbox, "tail -n 1 log") == "intact", "the heap is verified")
    elapsed = time.monotonic() - start
    client.delete(sandbox)
    return elapsed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--atoll", default="target/release/atoll", help="the build to measure")
    parser.add_argument("--node-mib", type=int, default=4096, help="memory limit of all sandboxes together")
    parser.add_argument("--heap-mib", type=int, default=300, help="heap of each sandbox")
    parser.add_argument("--factor", type=float, default=4, help="all heaps together, relative to the limit")
    args = parser.parse_args()
    count = math.ceil(args.factor * args.node_mib / args.heap_mib)
    swap_mib = free_swap_mib()
    if swap_mib < count * args.heap_mib:
        parser.error(f"{count * args.heap_mib} MiB of free swap are needed; see docs/operate/memory.md")

    with dev_cluster(args.atoll, 1, sandboxes_per_node=count) as cluster:
        client = cluster.client(0)
        limit_memory(cluster.nodes[0], args.node_mib)
        resident = (start_waiting_sandbox(client, args.heap_mib) for _ in range(REFERENCE_SAMPLES))
        reference_s = median(verify_and_delete(client, sandbox) for sandbox in resident)
        sandboxes = [start_waiting_sandbox(client, args.heap_mib) for _ in range(count)]
        used_mib = swap_mib - free_swap_mib()
        read_s = median(verify_and_delete(client, sandbox) for sandbox in sandboxes)

    print("| Measurement | Result |\n|---|---|")
    print(f"| intact heaps of {args.heap_mib} MiB in {args.node_mib} MiB | {count} |")
    print(f"| swap in use | {used_mib} MiB |")
    print(f"| read a whole heap | {read_s:.2f} s |")
    print(f"| read a whole heap, with free memory | {reference_s:.2f} s |")


if __name__ == "__main__":
    main()
