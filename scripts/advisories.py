#!/usr/bin/env python3
"""Checks the Rust, npm and Go dependencies for advisories, and the age of gVisor. Run it before each release.

The exit status is 0 if there are none, 1 if there are any, and 2 if a check could not run.
"""

import argparse
import enum
import json
import os
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import go_advisories

ROOT = Path(__file__).resolve().parents[1]
RUSTSEC = "https://github.com/RustSec/advisory-db"
CRATES_IO = "registry+https://github.com/rust-lang/crates.io-index"
GO_DATABASE = "https://vuln.go.dev"
TIMEOUT_S = 300
MAX_DATABASE_AGE = timedelta(days=30)
# A fix in gVisor need not have an advisory.
MAX_PIN_AGE = timedelta(days=60)


class Status(enum.IntEnum):
    PASSED = 0
    FAILED = 1
    NOT_CHECKED = 2


@dataclass(frozen=True)
class Result:
    status: Status
    details: list[str]


class NotCheckedError(Exception):
    pass


def run(*command: str | Path, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"GIT_TERMINAL_PROMPT": "0"}
    try:
        return subprocess.run(
            command, cwd=cwd, env=environment, text=True, capture_output=True, timeout=TIMEOUT_S, check=False
        )
    except FileNotFoundError as error:
        raise NotCheckedError(f"{command[0]} is not installed") from error
    except subprocess.TimeoutExpired as error:
        raise NotCheckedError(f"{command[0]} did not finish within {TIMEOUT_S} s") from error


def require(result: subprocess.CompletedProcess[str], failure: str) -> str:
    if result.returncode:
        raise NotCheckedError(f"{failure}: {result.stderr.strip()}")
    return result.stdout


def metadata_with_vendored_crates_as_published() -> str:
    """cargo-deny ignores path dependencies, so this presents each vendored crate as its release on crates.io."""
    text = require(run("cargo", "metadata", "--locked", "--format-version=1"), "cargo metadata failed")
    metadata = json.loads(text)
    renamed = {}
    for package in metadata["packages"]:
        if package["source"] is None and package["id"] not in metadata["workspace_members"]:
            renamed[package["id"]] = f"{CRATES_IO}#{package['name']}@{package['version']}"
            package["source"] = CRATES_IO
    text = json.dumps(metadata)
    for old, new in renamed.items():
        text = text.replace(json.dumps(old), json.dumps(new))
    return text


def check_rust(database: str, work: Path) -> Result:
    config, metadata = work / "deny.toml", work / "metadata.json"
    settings = f"[advisories]\ndb-path = {json.dumps(str(work))}\ndb-urls = [{json.dumps(RUSTSEC)}]\n"
    config.write_text((ROOT / "deny.toml").read_text().replace("[advisories]\n", settings))
    # A separate clone keeps a failed download from being mistaken for an advisory.
    clone = work / "advisory-db-3157b0e258782691"
    require(run("git", "clone", "--quiet", "--depth=1", "--", database, clone), f"cannot reach the database {database}")
    committed = require(run("git", "log", "-1", "--format=%ct", cwd=clone), "the database is empty")
    updated = datetime.fromtimestamp(int(committed), UTC)
    metadata.write_text(metadata_with_vendored_crates_as_published())
    options = ["--config", str(config), "--metadata-path", str(metadata), "--disable-fetch", "--hide-inclusion-graph"]
    checked = run("cargo-deny", "--format=json", "check", *options, "advisories")
    records = [json.loads(line) for line in checked.stderr.splitlines() if line.startswith("{")]
    errors = [record["fields"] for record in records if record["fields"].get("severity") == "error"]
    if not errors:
        require(checked, "cargo-deny failed")
    details = []
    for error in errors:
        crate = " ".join(error["labels"][0]["span"].split()[:2]) if error.get("labels") else ""
        details.append(f"{error.get('advisory', {}).get('id', error['code'])} {crate}: {error['message']}")
    return judge(details, updated)


def judge(advisories: list[str], updated: datetime) -> Result:
    details = [f"database of {updated:%Y-%m-%d}", *advisories]
    if datetime.now(UTC) - updated > MAX_DATABASE_AGE:
        details.append(f"the database is older than {MAX_DATABASE_AGE.days} days; update it, or use another mirror")
        return Result(Status.NOT_CHECKED, details)
    return Result(Status.FAILED if advisories else Status.PASSED, details)


def check_npm() -> Result:
    # Development tools are not part of a release.
    audited = run("npm", "audit", "--json", "--package-lock-only", "--omit=dev", cwd=ROOT / "node/dashboard")
    try:
        report = json.loads(audited.stdout)
    except json.JSONDecodeError:
        report = {}
    if "vulnerabilities" not in report:
        reason = report.get("message") or audited.stderr.strip()
        raise NotCheckedError(f"cannot reach the registry's advisory database: {reason}")
    details = [
        f"{cause['url']} {name}: {cause['title']}"
        for name, package in report["vulnerabilities"].items()
        for cause in package["via"]
        if isinstance(cause, dict)
    ]
    return Result(Status.FAILED if report["vulnerabilities"] else Status.PASSED, details)


def gvisor_modules(build: Path | None) -> dict[str, str]:
    if not build:
        # A first build takes longer than the timeout of `run`.
        cached = subprocess.run([ROOT / "deploy/gvisor.sh", "--cached"], text=True, capture_output=True, check=False)
        build = Path(require(cached, "cannot build gVisor").splitlines()[-1])
    notice = build / "runsc.copyright"
    modules = go_advisories.linked_modules(notice.read_text() if notice.exists() else "")
    if not {go_advisories.GVISOR, "stdlib"} <= modules.keys():
        raise NotCheckedError(f"{notice} does not list the versions of gVisor and Go")
    return modules


def check_pin(modules: dict[str, str]) -> Result:
    committed = go_advisories.commit_time(modules[go_advisories.GVISOR])
    details = [f"gVisor of {committed:%Y-%m-%d}"]
    if datetime.now(UTC) - committed <= MAX_PIN_AGE:
        return Result(Status.PASSED, details)
    return Result(Status.FAILED, [*details, f"it is older than {MAX_PIN_AGE.days} days; run deploy/gvisor.sh --pin go"])


def check_go(database: str, modules: dict[str, str]) -> Result:
    def read(path: str) -> Any:
        try:
            with urllib.request.urlopen(f"{database.rstrip('/')}/{path}", timeout=TIMEOUT_S) as response:
                return json.load(response)
        except (OSError, ValueError) as error:
            raise NotCheckedError(f"cannot reach the database {database}: {error}") from error

    updated = datetime.fromisoformat(read("index/db.json")["modified"])
    return judge(list(go_advisories.find(modules, read)), updated)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rust-database", default=RUSTSEC, help="the Git URL or path of a RustSec mirror")
    parser.add_argument("--go-database", default=GO_DATABASE, help="the URL of a mirror, which may start with file://")
    parser.add_argument(
        "--gvisor", type=Path, metavar="DIR", help="a build of deploy/gvisor.sh; default: the cached one"
    )
    checks: dict[str, Callable[[argparse.Namespace, Path], Result]] = {
        "rust": lambda options, work: check_rust(options.rust_database, work),
        "npm": lambda options, work: check_npm(),
        "go": lambda options, work: check_go(options.go_database, gvisor_modules(options.gvisor)),
        "pin": lambda options, work: check_pin(gvisor_modules(options.gvisor)),
    }
    parser.add_argument("--only", choices=list(checks), help="run one of the checks")
    options = parser.parse_args()
    worst = Status.PASSED
    for name in [options.only] if options.only else list(checks):
        try:
            with tempfile.TemporaryDirectory() as work:
                result = checks[name](options, Path(work))
        except NotCheckedError as error:
            result = Result(Status.NOT_CHECKED, [str(error)])
        print(f"{name}: {result.status.name.replace('_', ' ')}", *result.details, sep="\n  ")
        worst = max(worst, result.status)
    return worst


if __name__ == "__main__":
    sys.exit(main())
