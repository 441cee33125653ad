"""The test process's own environment, which scripts/machines.sh prepares."""

import os
import subprocess
from functools import partial
from pathlib import Path

import dev_cluster

WORK = Path(os.environ["ATOLL_MACHINES_WORK"])
TIMEOUT_S = 400

wait_until = partial(dev_cluster.wait_until, description="the condition holds", timeout_s=TIMEOUT_S, interval_s=0.3)


def run(*command, check=True, timeout_s=TIMEOUT_S, **options):
    result = subprocess.run(command, text=True, capture_output=True, timeout=timeout_s, **options)
    if check and result.returncode:
        raise AssertionError(f"{' '.join(map(str, command))} failed:\n{result.stdout}{result.stderr}")
    return result
