#!/usr/bin/env python3
"""Compares the routes and fields of the newest published Daytona and E2B clients with this checkout.

Every difference needs an entry in scripts/client_drift/decisions.toml.
The exit status is 0 if all have one, 1 if not, and 2 if the clients cannot be installed.
"""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import tomllib
from client_drift import compare, decisions, server

ROOT = Path(__file__).resolve().parents[1]
DECISIONS = "scripts/client_drift/decisions.toml"
# Daytona's SDK 0.x sends its requests through the generated clients of the same version.
PACKAGES = ["daytona", "daytona-api-client", "daytona-toolbox-api-client", "daytona-analytics-api-client", "e2b"]


def install(scratch: Path) -> Path:
    """Only unpacks wheels, so that no code of an unpinned package runs."""
    subprocess.run([sys.executable, "-m", "venv", scratch / "venv"], check=True)
    options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--no-compile", "--only-binary=:all:"]
    options += ["--ignore-requires-python", f"--target={scratch / 'clients'}"]
    subprocess.run([str(scratch / "venv/bin/pip"), "install", *options, *PACKAGES], check=True, timeout=600)
    return scratch / "clients"


def check(installed: Path) -> int:
    decided = tomllib.loads((ROOT / DECISIONS).read_text())
    apis = {
        "daytona-api": compare.daytona_api(ROOT, installed / "daytona_api_client"),
        "daytona-analytics": compare.daytona_api(ROOT, installed / "daytona_analytics_api_client"),
        "daytona-toolbox": compare.daytona_toolbox(ROOT, installed / "daytona_toolbox_api_client"),
        "daytona-2": compare.daytona_2(ROOT, installed / "daytona/v2", decided["counterparts"]),
        "e2b-api": compare.e2b_api(ROOT, installed / "e2b"),
        "e2b-daemon": compare.e2b_daemon(ROOT, installed / "e2b/envd"),
    }
    print(*sorted(path.stem for path in installed.glob("*.dist-info")))
    count = 0
    for api, pending in apis.items():
        checks = set(pending)
        differences = {subject for subject, is_present in checks if not is_present}
        problems = decisions.problems(differences, decided.get(api, {}), server.restrictions(ROOT))
        kinds = {subject.split()[0] for subject, _ in checks}
        if "route" not in kinds or len(kinds) < 2:
            problems.append("found no routes or no fields; adapt scripts/client_drift/clients.py to the client")
        print(f"{api}: {len(checks)} routes and fields, {len(differences)} differences", *problems, sep="\n  ")
        count += len(problems)
    if count:
        print(f"{count} problems; implement or refuse each difference, and update {DECISIONS}")
    return 1 if count else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--installed", type=Path, metavar="DIR", help="read the clients from this directory instead")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        try:
            installed = options.installed or install(Path(scratch))
        except subprocess.SubprocessError as error:
            print(f"NOT CHECKED: cannot install the clients: {error}")
            return 2
        return check(installed)


if __name__ == "__main__":
    sys.exit(main())
