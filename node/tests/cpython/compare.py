#!/usr/bin/env python3
"""Runs CPython's tests for processes, signals, terminals, sockets and files on the shared kernel and on gVisor.

    ATOLL_BINARY=FILE node/tests/cpython/compare.py libpython3.11-testsuite_VERSION_all.deb [MODULE …]

Prints the counts of both levels and the tests that differ. The tracebacks go to stderr. Needs root, the default
snapshot and runsc in PATH. The sandboxes have no network access.
"""

import http.client
import json
import os
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "bench"))
import dev_cluster

LEVELS = "shared-kernel", "gvisor"
# The slowest modules come first.
MODULES = """
    subprocess multiprocessing_fork signal socket io selectors poll eintr os posix asyncio.test_subprocess
    asyncio.test_unix_events asyncio.test_sock_lowlevel asyncio.test_sendfile fork1 wait3 wait4 popen resource
    threadsignals file_eintr pty openpty ioctl readline builtin.PtyTests select epoll fcntl fileio file mmap stat
    shutil tempfile pathlib glob
"""
MODULE_TIMEOUT_S = 180
# Most of the slow tests sleep.
CONCURRENT_MODULES = 2
BASE_PORT = 12_900
INSTALL = "dpkg-deb --fsys-tarfile /tmp/tests.deb | sudo tar -C / -x --no-overwrite-dir"
# `script` provides a controlling terminal. Some tests visit every descriptor up to the limit.
RUN = """cd "$(mktemp -d -p ~)"; : >{results}; ulimit -n 4096
timeout -k 2 {timeout} script -qc 'until python3 /tmp/run_module.py {module} {results}; do
  cmp -s {results} {results}.before && break; cp {results} {results}.before
done' /dev/null >{results}.log 2>&1 </dev/null
cat {results}"""

# The outcome and its explanation, by the test's name.
Outcomes = dict[str, tuple[str, str]]


def post(client: dev_cluster.Client, path: str, body: bytes, content_type: str) -> bytes:
    with closing(client.connect()) as connection:
        connection.request("POST", path, body, {"Authorization": f"Bearer {client.key}", "Content-Type": content_type})
        response = connection.getresponse()
        content = response.read()
    if response.status >= 300:
        raise dev_cluster.ApiError(f"POST {path}: {response.status} {content!r}")
    return content


def run_module(client: dev_cluster.Client, toolbox: str, level: str, module: str) -> Outcomes:
    command = RUN.format(module=module, results=f"/tmp/{module}.jsonl", timeout=MODULE_TIMEOUT_S)
    request = json.dumps({"command": command, "timeout": 2 * MODULE_TIMEOUT_S}).encode()
    start = time.monotonic()
    try:
        output = json.loads(post(client, f"{toolbox}/process/execute", request, "application/json"))["result"]
        outcomes = {name: (outcome, detail) for name, outcome, detail in map(json.loads, output.splitlines())}
    except (dev_cluster.ApiError, http.client.HTTPException, OSError, ValueError) as error:
        outcomes = {module: ("unfinished", repr(error))}
    print(f"{level}: {module}: {len(outcomes)} tests in {time.monotonic() - start:.0f} s", file=sys.stderr)
    return outcomes


def run_level(client: dev_cluster.Client, package: Path, modules: list[str], level: str) -> Outcomes:
    sandbox = client.create(labels={"atoll/isolation": level}, networkBlockAll=True)
    client.wait_until_started(sandbox)
    assert client.get(sandbox)["isolation"] == level
    toolbox = f"/toolbox/{sandbox['id']}"
    for name, source in ("tests.deb", package), ("run_module.py", Path(__file__).with_name("run_module.py")):
        post(client, f"{toolbox}/files/upload-v2?path=/tmp/{name}", source.read_bytes(), "application/octet-stream")
    client.run(sandbox, INSTALL)
    with ThreadPoolExecutor(CONCURRENT_MODULES) as pool:
        results = pool.map(partial(run_module, client, toolbox, level), modules)
        return {name: outcome for outcomes in results for name, outcome in outcomes.items()}


def report(results: list[Outcomes]) -> None:
    differences = []
    for name in sorted(set().union(*results)):
        outcomes, details = zip(*(result.get(name, ("not run", "")) for result in results), strict=True)
        if len(set(outcomes)) > 1:
            differences.append(f"{name}: {' / '.join(outcomes)}")
            print(f"\n==== {differences[-1]}", *filter(None, details), sep="\n", file=sys.stderr)
    for level, result in zip(LEVELS, results, strict=True):
        counts = Counter(outcome for outcome, _ in result.values())
        print(f"{level}: {', '.join(f'{count} {outcome}' for outcome, count in counts.most_common())}")
    print(f"{len(differences)} tests differ ({' / '.join(LEVELS)}):", *differences, sep="\n  ")


def main() -> None:
    if len(sys.argv) < 2 or "ATOLL_BINARY" not in os.environ:
        sys.exit(__doc__)
    package, modules = Path(sys.argv[1]), sys.argv[2:] or MODULES.split()
    options = "--nodes=1", "--regions=eu", "--runtime=embedded", "--sandboxes-max=10", f"--base-port={BASE_PORT}"
    with dev_cluster.start_cluster(os.environ["ATOLL_BINARY"], *options) as cluster, ThreadPoolExecutor() as pool:
        client = cluster.client(0)
        client.timeout_s = 2 * MODULE_TIMEOUT_S
        report(list(pool.map(partial(run_level, client, package, modules), LEVELS)))


if __name__ == "__main__":
    main()
