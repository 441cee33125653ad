"""Uses Atoll's Python package together with the Daytona SDK. Arguments: an API key and a node's base URL."""

import asyncio
import os
import sys
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3] / "sdk/python"))

from atoll_sdk import AsyncAtoll, Atoll, AtollError
from daytona import Daytona

os.environ.update(DAYTONA_API_KEY=sys.argv[1], DAYTONA_API_URL=f"{sys.argv[2]}/api", DAYTONA_TARGET="eu")
raises = unittest.TestCase().assertRaises
daytona, atoll = Daytona(), Atoll()
sandbox = daytona.create()

sandbox.fs.upload_file(b"working", "/tmp/state")
good = atoll.create_checkpoint(sandbox, name="good")
sandbox.fs.upload_file(b"broken", "/tmp/state")
[change] = atoll.diff_sandbox(sandbox, path="/tmp/state", patch=True).changes
assert "+broken" in change.patch
bad = atoll.create_checkpoint(sandbox)
diff = atoll.diff_checkpoints(sandbox, bad, from_="good", path="/tmp/state")
assert (diff.from_, [change.change for change in diff.changes]) == (good.id, ["modified"])
assert atoll.restore_checkpoint(sandbox, good).id == sandbox.id
atoll.delete_checkpoint(sandbox, bad)

[result] = atoll.create_sandbox_forks(sandbox, count=1).results
fork = daytona.get(result.sandbox.id)
assert fork.fs.download_file("/tmp/state") == b"working"
fork.delete()

atoll.set_service(sandbox, "job", command="echo $my_word", env={"my_word": "hello"}, restart="never")
assert [service.spec.env for service in atoll.list_services(sandbox)] == [{"my_word": "hello"}]
assert atoll.delete_service(sandbox, "job") is None

atoll.set_egress_policy(sandbox, default="deny", log=True)
atoll.set_egress_policy(sandbox, rules=["allow example.org"])
policy = atoll.get_egress_policy(sandbox)
assert (policy.rules, policy.default, policy.log) == (["allow example.org"], "deny", True)
assert atoll.get_egress_log(sandbox).enabled

rule_set = atoll.set_egress_rule_set(f"set-{sandbox.id}", rules=["allow example.com"])
assert rule_set in atoll.list_egress_rule_sets()
policy = atoll.set_egress_policy(sandbox, add=[f"include {rule_set.name}"], remove=["allow example.org"])
assert policy.rules == [f"include {rule_set.name}"]
atoll.delete_egress_rule_set(rule_set.name)

with raises(ValueError):
    atoll.delete_checkpoint(sandbox, "..")
with raises(AtollError) as caught:
    atoll.delete_checkpoint(sandbox, "good?")
assert (caught.exception.status_code, caught.exception.code) == (404, "NOT_FOUND")


async def list_checkpoints():
    async with AsyncAtoll() as client:
        return await client.list_checkpoints(sandbox)


assert asyncio.run(list_checkpoints()) == [good]
sandbox.delete()
print("STORY COMPLETE")
