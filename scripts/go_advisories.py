"""Matches the Go modules of the included gVisor against the Go vulnerability database.

The versions come from the build's licence notice. The binaries record gVisor itself as replaced by a directory.
"""

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

GVISOR = "gvisor.dev/gvisor"
# The IDs of advisories that do not apply, each with its reason.
IGNORED: dict[str, str] = {}


def linked_modules(notice: str) -> dict[str, str]:
    """Returns the versions by the database's names for the modules."""
    modules = dict(re.findall(r"^======== (\S+)@v(\S+)$", notice, re.MULTILINE))
    if go := re.search(r"^======== go([\d.]+)$", notice, re.MULTILINE):
        modules["stdlib"] = go[1]
    return modules


def commit_time(pseudo_version: str) -> datetime:
    return datetime.strptime(pseudo_version.split("-")[-2][-14:], "%Y%m%d%H%M%S").replace(tzinfo=UTC)


def precedence(version: str) -> tuple[list[int], bool, list[tuple[bool, int, str]]]:
    """Returns a key that sorts versions as Semantic Versioning does."""
    release, _, pre_release = version.partition("+")[0].partition("-")
    parts = [(False, int(part), "") if part.isdigit() else (True, 0, part) for part in pre_release.split(".")]
    return [int(number) for number in release.split(".")], not pre_release, parts


def is_in_range(version: str, events: list[dict[str, str]]) -> bool:
    """Evaluates a range of the OSV format, in which the last event up to the version decides."""
    bounds = sorted((precedence(bound), kind) for event in events for kind, bound in event.items())
    return [kind for bound, kind in bounds if bound <= precedence(version)][-1:] == ["introduced"]


def affects(report: Any, module: str, version: str) -> bool:
    return "withdrawn" not in report and any(
        not affected.get("ranges") or any(is_in_range(version, span["events"]) for span in affected["ranges"])
        for affected in report["affected"]
        if affected["package"]["name"] == module
    )


def find(modules: dict[str, str], read: Callable[[str], Any]) -> Iterator[str]:
    """Describes each advisory for these versions. `read` returns a JSON file of the database."""
    for entry in read("index/modules.json"):
        if not (version := modules.get(entry["path"])):
            continue
        for listed in entry["vulns"]:
            if listed["id"] in IGNORED or ("fixed" in listed and precedence(listed["fixed"]) <= precedence(version)):
                continue
            report = read(f"ID/{listed['id']}.json")
            if affects(report, entry["path"], version):
                yield f"{listed['id']} {entry['path']} {version}: {report.get('summary', '')}"
