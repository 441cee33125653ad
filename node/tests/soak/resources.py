"""Measures what a cluster without sandboxes holds on to, and compares two such measurements.

Other clusters may run on the same machine, so everything is attributed to a node by its directories or its cgroup.
"""

import contextlib
import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Tolerance:
    absolute: int
    relative: float = 0

    def limit(self, start):
        return start * (1 + self.relative) + self.absolute


# A restart would hide the leaks of a process, so these are measured on the first node, which is never restarted.
PER_PROCESS = {
    # Caches fill up, and a node remembers the usage and the termination reason of deleted sandboxes.
    "memory (MiB)": Tolerance(24, 0.25),
    # Connection pools of clients and peers.
    "descriptors": Tolerance(16),
    "threads": Tolerance(4),
}
STORAGE = "disks, layers and blobs (MiB)"
# These outlive the processes, so they are measured on every node.
PER_NODE = {
    "sandbox directories": Tolerance(0),
    # The default of runtime.gvisor_standby.
    "standby instances": Tolerance(4),
    "mounts": Tolerance(0),
    "loop devices": Tolerance(0),
    "cgroups": Tolerance(0),
    "processes in cgroups": Tolerance(0),
    "network links": Tolerance(0),
    STORAGE: Tolerance(32),
    # The log grows until it is compacted, and sled reuses its file.
    "Raft state (MiB)": Tolerance(128),
}


def measure_process(pid):
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    kib = sum(int(status[field].split()[0]) for field in ("RssAnon", "VmSwap"))
    return dict(
        zip(PER_PROCESS, [kib // 1024, len(os.listdir(f"/proc/{pid}/fd")), int(status["Threads"])], strict=True)
    )


def disk_mib(*arguments):
    # du fails if a file disappears during the scan, but still prints the total.
    return int(subprocess.run(["du", "-scxm", *arguments], check=False, capture_output=True).stdout.split()[-2])


def loop_device_files():
    for path in Path("/sys/block").glob("loop*/loop/backing_file"):
        with contextlib.suppress(OSError):
            yield path.read_text()


def standby_slots(node):
    """Yields the slots of the gVisor instances on standby, whose number depends on the latest creates."""
    for record in node.runner_dir.glob("embedded/standby/*/record.json"):
        with contextlib.suppress(FileNotFoundError):
            if run := json.loads(record.read_text())["run"]:
                yield run["slot"]


def measure_node(node):
    directories = (f"{node.data_dir}/", f"{node.runner_dir}/")
    standby_dir = f"{node.runner_dir}/embedded/standby"
    standby_cgroups = {f"s{slot}" for slot in standby_slots(node)}

    def count_own(paths):
        return sum(path.startswith(directories) and not path.startswith(standby_dir) for path in paths)

    mount_points = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    links = [line.split(":")[0].strip() for line in Path("/proc/net/dev").read_text().splitlines()]
    sandboxes = [*node.runner_dir.glob("embedded/sandboxes/*"), *node.data_dir.glob("runner/sandboxes/*")]
    # The audit log and the processes' logs grow by design.
    exclusions = ["--exclude=*.log", f"--exclude={node.data_dir}/audit", f"--exclude={node.data_dir}/consensus"]
    return {
        "sandbox directories": len(sandboxes),
        "standby instances": len(list(node.runner_dir.glob("embedded/standby/*"))),
        "mounts": count_own(mount_points),
        "loop devices": count_own(loop_device_files()),
        "cgroups": sum(cgroup.name not in standby_cgroups for cgroup in node.cgroups()),
        "processes in cgroups": len(node.sandbox_pids(standby_cgroups)),
        "network links": sum(link.startswith(f"atl{node.id[:8]}") for link in links) - len(standby_cgroups),
        STORAGE: disk_mib(*exclusions, node.data_dir, node.runner_dir),
        "Raft state (MiB)": disk_mib(node.data_dir / "consensus"),
    }


def measure(nodes):
    """Returns each value by its owner and its name."""
    owners = {process.name: measure_process(process.pid) for process in (nodes[0].process, nodes[0].runner)}
    owners.update({node.name: measure_node(node) for node in nodes})
    return {(owner, name): value for owner, values in owners.items() for name, value in values.items()}


def expire_blobs(node):
    """Ends the grace period of the node's blobs. Garbage collection must still keep those that are referenced."""
    for path in (node.data_dir / "store/blobs/sha256").iterdir():
        with contextlib.suppress(FileNotFoundError):
            os.utime(path, (0, 0))


def limits(start):
    """Returns the most that each value may be at the end."""

    def limit(owner, name):
        if name in PER_PROCESS:
            return PER_PROCESS[name].limit(start[owner, name])
        # The nodes are configured alike, but one that has just restarted may not have filled its pools yet.
        return PER_NODE[name].limit(max(value for (_, other), value in start.items() if other == name))

    return {key: limit(*key) for key in start}


def leaks(start, end):
    return [f"{' '.join(key)}: {start[key]} to {end[key]}" for key, limit in limits(start).items() if end[key] > limit]


def table(start, end):
    rows = (f"| {': '.join(key)} | {start[key]} | {end[key]} | {limit:.0f} |" for key, limit in limits(start).items())
    return "\n".join(["| Resource | Start | End | Limit |", "|---|---|---|---|", *rows])
