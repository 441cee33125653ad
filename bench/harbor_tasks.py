#!/usr/bin/env python3
"""Runs small Harbor tasks with one image each on three nodes, through the Daytona API and the E2B API.

    sudo PATH=$(deploy/gvisor.sh --cached):$PATH bench/harbor_tasks.py target/release/atoll --harbor VENV

Needs busybox-static, and Harbor as `with_integrations` in scripts/fixtures.sh installs it. Each API gets a new cluster,
so that both pull every image. Exits with 1 unless every task has the reward 1.
"""

import argparse
import functools
import json
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from dev_cluster import Cluster, start_cluster, wait_until
from task_images import Layer, make_layer
from task_registry import Registry, start_registry

NODES, IDLE_TIMEOUT_S = 3, 600
CLUSTER_OPTIONS = f"--nodes={NODES}", "--regions=eu", "--separate-layers", "--sandboxes-max=100"
HARBOR_OPTIONS = {
    "daytona": [],
    # Memory overcommit is the host's setting, and these images have no /etc/profile that resets the PATH.
    "e2b": ["--ek=allow_memory_overcommit=false", "--ek=restore_login_path=false"],
}
HOST_PROGRAMS = "/bin/bash", "/bin/install"
PASSED = "reward 1"


@functools.cache
def shell_layer() -> Layer:
    """Has BusyBox, the programs that it lacks, and the account `user`, which an E2B template needs."""
    libraries = re.findall(r"(/\S+) \(", subprocess.check_output(["ldd", *HOST_PROGRAMS], text=True))
    files = {path.lstrip("/"): Path(path).read_bytes() for path in ["/bin/busybox", *HOST_PROGRAMS, *libraries]}
    files["etc/passwd"] = b"root:x:0:0::/root:/bin/bash\nuser:x:1000:1000::/home/user:/bin/bash\n"
    files["etc/group"] = b"root:x:0:\nuser:x:1000:\n"
    applets = subprocess.check_output(["/bin/busybox", "--list"], text=True).split()
    return make_layer("shell", 0, files, {f"bin/{name}": "busybox" for name in applets if f"bin/{name}" not in files})


def number_layer(number: int) -> Layer:
    return make_layer(f"task-{number}", 0, {"task": str(number).encode()}, {})


def write_task(directory: Path, image: str, number: int) -> None:
    """The scripts use only builtins, because starting a process is expensive on gVisor."""
    check = f'read -r image </task; read -r answer </answer; [ "$image $answer" = "{number} {number}" ]'
    files = {
        "task.toml": f'version = "1.0"\n[environment]\ndocker_image = "{image}"\nstorage_mb = 1024',
        "instruction.md": "Copy the number in /task to /answer.",
        "solution/solve.sh": '#!/bin/bash\nread -r image </task; echo "$image" >/answer',
        "tests/test.sh": f"#!/bin/bash\n{check}\necho $(($? == 0)) >/logs/verifier/reward.txt",
    }
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(f"{content}\n")


def harbor_environment(cluster: Cluster) -> dict[str, str]:
    """Inherits no other variables, so that the developer's own accounts and proxies are not used."""
    url = cluster.nodes[0]["http"]
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(cluster.directory),
        "TMPDIR": str(cluster.directory),
        "HARBOR_TELEMETRY": "off",
        "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        "DAYTONA_API_URL": f"{url}/api",
        "DAYTONA_API_KEY": cluster.key,
        "E2B_API_URL": f"{url}/e2b",
        "E2B_SANDBOX_URL": f"{url}/e2b/sandbox",
        "E2B_API_KEY": cluster.key.replace("dtn_", "e2b_"),
        "E2B_DOMAIN": "localhost",
    }


def outcome(path: Path) -> str:
    result = json.loads(path.read_text())
    if error := result["exception_info"]:
        print(f"{path.parent.name} failed: {error['exception_message']}", file=sys.stderr)
        return str(error["exception_type"])
    return f"reward {result['verifier_result']['rewards']['reward']:g}"


def cpu_seconds(cluster: Cluster) -> tuple[float, float]:
    """Returns the CPU time of this script's finished children, such as Harbor, and that of the cluster."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime, cluster.cpu_seconds()


def measure(args: argparse.Namespace, registry: Registry, api: str, directory: Path) -> bool:
    """Prints the API's row, and returns whether all tasks passed."""
    for number in range(args.count):
        write_task(directory / f"tasks/task-{number}", registry.image(number), number)
    command = [args.harbor.absolute() / "bin/harbor", "run", "--path=tasks", "--agent=oracle", f"--env={api}"]
    command += ["--job-name=job", "--quiet", f"--n-concurrent={args.concurrency}", *HARBOR_OPTIONS[api]]
    with start_cluster(args.atoll, *CLUSTER_OPTIONS, f"--runtime={args.runtime}", save_logs_to=directory) as cluster:
        logs = [Path(node["data_dir"], "node.log") for node in cluster.nodes]
        wait_until(lambda: all("base image is" in log.read_text() for log in logs), "nodes are idle", IDLE_TIMEOUT_S)
        before, started = cpu_seconds(cluster), time.monotonic()
        # Harbor's output goes to stderr, so that stdout has only the table.
        environment = harbor_environment(cluster)
        harbor = subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=sys.stderr)
        seconds, after = time.monotonic() - started, cpu_seconds(cluster)
        outcomes = Counter(map(outcome, directory.glob("jobs/job/*/result.json")))
        outcomes["no result"] = args.count - outcomes.total()
        passed = outcomes.pop(PASSED, 0)
        reasons = "".join(f"; {reason}: {count}" for reason, count in outcomes.most_common() if count)
        cpu = " | ".join(f"{(end - start) / args.count:.2f}" for start, end in zip(before, after, strict=True))
        results = f"{passed} of {args.count} | {outcomes.total()}{reasons} | {60 * passed / seconds:.0f}"
        print(f"| {api} | {results} | {cpu} |", flush=True)
    return harbor.returncode == 0 and bool(passed == args.count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("atoll")
    parser.add_argument("--harbor", type=Path, required=True, metavar="VENV", help="Harbor's virtual environment")
    parser.add_argument("--count", type=int, default=1200, help="the number of tasks")
    parser.add_argument("--api", choices=HARBOR_OPTIONS, help="the API to use (default: both)")
    parser.add_argument("--runtime", choices=["gvisor", "embedded"], default="gvisor", help="as for `atoll dev`")
    parser.add_argument("--concurrency", type=int, default=16, help="the number of tasks that run at once")
    parser.add_argument("--logs", type=Path, help="a new directory for Harbor's results and the nodes' logs")
    args = parser.parse_args()
    if min(args.count, args.concurrency) < 1:
        parser.error("--count and --concurrency must be at least 1")
    if not (args.harbor / "bin/harbor").exists():
        parser.error(f"{args.harbor}/bin/harbor does not exist; install Harbor in that virtual environment")
    apis = [args.api] if args.api else list(HARBOR_OPTIONS)
    if args.logs and any((args.logs / api).exists() for api in apis):
        parser.error(f"{args.logs} has an earlier job, which Harbor would resume; choose another directory")
    print("| API | Reward 1 | Failures | Tasks per minute | Harbor's CPU s per task | Cluster's CPU s per task |")
    print("|---|---|---|---|---|---|", flush=True)
    with start_registry([lambda _: shell_layer(), number_layer]) as registry, tempfile.TemporaryDirectory() as name:
        passed = [measure(args, registry, api, (args.logs or Path(name)) / api) for api in apis]
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
