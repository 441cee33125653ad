"""Rewrites the generated files. Run `python3 -m sdk.generator` in the repository's root, with ruff on the PATH."""

import argparse
import json
import sys
from pathlib import Path

from . import python, typescript
from .api import Api

SDK = Path(__file__).parent.parent

# The operations that Daytona's SDKs lack, by their OpenAPI operation IDs.
OPERATIONS = [
    "createSandboxForks",
    "createCheckpoint",
    "listCheckpoints",
    "restoreCheckpoint",
    "listRollbacks",
    "diffCheckpoints",
    "diffSandbox",
    "deleteCheckpoint",
    "setService",
    "getService",
    "listServices",
    "getServiceLogs",
    "restartService",
    "deleteService",
    "updateEgressPolicy",
    "getEgressPolicy",
    "getEgressLog",
    "updateOrganizationEgressPolicy",
    "setEgressRuleSet",
    "updateEgressRuleSet",
    "getEgressRuleSet",
    "listEgressRuleSets",
    "deleteEgressRuleSet",
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a file is out of date, and write nothing")
    check = parser.parse_args().check
    api = Api(json.loads((SDK.parent / "node/dashboard/openapi.json").read_text()), OPERATIONS)
    files = {
        SDK / "python/atoll_sdk/models.py": python.models(api),
        SDK / "python/atoll_sdk/_client.py": python.clients(api),
        SDK / "typescript/src/models.ts": typescript.models(api),
        SDK / "typescript/src/client.ts": typescript.client(api),
    }
    for path, text in files.items():
        if not check:
            path.write_text(text)
        elif path.read_text() != text:
            sys.exit(f"error: {path} is out of date; run `python3 -m sdk.generator`")


main()
