"""What a machine holds on to, and the most that it may hold however long the soak runs."""

from typing import NamedTuple

from machines.machine import Machine


class Gauge(NamedTuple):
    command: str
    limit: int


def process_gauges(unit: str) -> dict[str, Gauge]:
    process = f"/proc/$(systemctl show --property MainPID --value {unit})"
    return {
        f"{unit}: memory (MiB)": Gauge(f"awk '/RssAnon/ {{ print int($2 / 1024) }}' {process}/status", 256),
        f"{unit}: descriptors": Gauge(f"ls {process}/fd | wc -l", 512),
    }


# The limits allow all of the soak's sandboxes on one machine.
GAUGES = {
    **process_gauges("atoll-node"),
    **process_gauges("atoll-runner"),
    "sandbox directories": Gauge("ls /var/lib/atoll.runner/embedded/sandboxes | wc -l", 40),
    "mounts": Gauge("wc -l </proc/$(systemctl show --property MainPID --value atoll-runner)/mountinfo", 250),
    "network links": Gauge("wc -l </proc/net/dev", 50),
    "Raft state (MiB)": Gauge("du -sm /var/lib/atoll/consensus | cut -f1", 256),
    # The budgets of the image store and the unpacked layers follow the disk's size.
    "disk (%)": Gauge("df --output=pcent /var/lib | tr -dc 0-9", 80),
}


def measure(machine: Machine) -> dict[str, int]:
    return {name: int(machine.eventually(gauge.command)) for name, gauge in GAUGES.items()}


def excesses(samples: list[dict[str, int]]) -> dict[str, int]:
    peaks = {name: max(sample[name] for sample in samples) for name in GAUGES}
    return {name: peak for name, peak in peaks.items() if peak > GAUGES[name].limit}


def table(samples: list[dict[str, int]]) -> str:
    """Shows the peak of each half, because a leak may need longer than the soak to reach its limit."""
    halves = samples[: len(samples) // 2], samples[len(samples) // 2 :]
    rows = [
        [name, *(max(sample[name] for sample in half) for half in halves), gauge.limit]
        for name, gauge in GAUGES.items()
    ]
    rows = [["Peak on a machine", "First half", "Second half", "Limit"], ["---"] * 4, *rows]
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in rows)
