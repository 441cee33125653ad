#!/usr/bin/env python3
"""Measures the installation, build and tests of a Node.js project on gVisor, interleaved with Docker.

Needs root, Docker, the default snapshot (deploy/base/build.sh) and a recent runsc in PATH. Docker also uses runsc if
it was started with `--add-runtime runsc=PATH`.
"""

import argparse
import os
import sys
import time
from collections import defaultdict
from pathlib import Path

import gvisor_operations as operations

LABEL = "install, build and test a Node.js project"
# The dependency is the snapshot's npm with its bundled packages, so the project needs no internet access.
PROJECT = """set -e; cd "$(mktemp -d)"; mkdir src test; echo '{"private": true}' >package.json
tar -czf dependency.tgz -C /usr/local/lib/node_modules npm
npm install --offline --no-audit --no-fund --ignore-scripts ./dependency.tgz
for i in {1..10}; do
  echo "export const add = (n: number): number => n + $i" >src/m$i.ts
  echo "require('assert').equal(require('../out/m$i').add(0), $i)" >test/m$i.js
done
tsc --outDir out src/*.ts
node --test"""
IDLE_SHARE_MIN = 0.85
IDLE_INTERVAL_S = 0.3
IDLE_TIMEOUT_S = 20


def wait_until_idle() -> None:
    """Waits for background work, such as the removal of deleted sandboxes and the boot of standby instances."""

    def idle_seconds() -> float:
        return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)

    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while time.monotonic() < deadline:
        before = idle_seconds()
        time.sleep(IDLE_INTERVAL_S)
        if idle_seconds() - before >= IDLE_SHARE_MIN * IDLE_INTERVAL_S:
            return
    print("warning: the machine is not idle", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--atoll", default="target/release/atoll")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--no-docker", action="store_true")
    args = parser.parse_args()
    runtimes = {} if args.no_docker else operations.docker_runtimes()
    samples: dict[str, list[float]] = defaultdict(list)
    with operations.start_cluster(args.atoll, "gvisor", nodes=1) as atoll:
        for _ in range(args.rounds):
            with atoll.sandbox() as sandbox:
                wait_until_idle()
                samples[operations.ATOLL].append(operations.timed(atoll.client.run, sandbox, PROJECT))
            for name, runtime in runtimes.items():
                wait_until_idle()
                samples[name] += [seconds for _, seconds in operations.in_container(runtime, [(LABEL, PROJECT)])]
    operations.print_table({LABEL: samples})


if __name__ == "__main__":
    main()
