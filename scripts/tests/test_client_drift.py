"""Tests the comparison of scripts/newest_clients.py with a small client."""

import tempfile
import unittest
from pathlib import Path

from client_drift import compare
from client_drift.decisions import problems

ROOT = Path(__file__).resolve().parents[2]
CLIENT = """
from ._gen.api import Secret
def read(name):
    path = f"/secrets/{quote(name)}"
    return RequestSpec("GET", path), RequestSpec("POST", f"{path}/rotate"), RequestSpec("PUT", name)
"""
MODELS = {
    "api/models/Secret": ["kind: str", "color: str", "shade: Optional[str] = None"],
    "api/models/CreateSandboxRequest": ["name: str", "network_policy: Optional[Policy] = None"],
    "api/models/Policy": ["block_all: bool", 'no_udp: Optional[bool] = Field(default=None, alias="noUdp")'],
    "toolbox/models/EnvRequest": ["env: str", "unset: str", "forever: bool"],
}


class ClientDrift(unittest.TestCase):
    def test_new_routes_and_fields_are_found(self):
        package = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (package / "client.py").write_text(CLIENT)
        for name, fields in MODELS.items():
            path = package / f"_gen/{name}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("\n    ".join([f"class {path.stem}(BaseModel):", *fields, "__properties = []"]))

        checks = compare.daytona_2(ROOT, package, {"Policy": "NetworkRequest"})

        self.assertCountEqual(
            [subject for subject, is_present in checks if not is_present],
            [
                "route POST /secrets/{}/rotate",
                "route PUT <read>",
                "request Policy.noUdp",
                "request EnvRequest.forever",
                "response Secret.color",
            ],
        )

    def test_decisions_must_match_the_differences(self):
        found = problems({"request A.new", "request A.b"}, {"ignored": {"why": ["request A.b", "request A.c"]}}, set())

        self.assertEqual(found, ["no longer a difference: request A.c", "undecided: request A.new"])

    def test_restrictions_routes_and_responses_cannot_be_ignored(self):
        for each in ("request OutboundProxy.tcp", "query GET /a?sub_path", "route GET /a", "response A.kind"):
            (problem,) = problems({each}, {"ignored": {"why": [each]}}, {"subpath"})

            self.assertIn("cannot be ignored", problem)
            self.assertEqual(problems({each}, {"implemented": {"why": [each]}}, {"subpath"}), [])
