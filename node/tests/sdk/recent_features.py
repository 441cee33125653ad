"""Tests the features of SDK 2.24, and of the SDK 0.245 that it includes, that earlier clients lack or check less.

Arguments: the API key, and the base URL of a node outside the region `eu`.
"""

import os
import sys
import uuid
from contextlib import ExitStack
from unittest import TestCase

from daytona import Daytona
from daytona.v0 import CreateSandboxFromSnapshotParams

NAME = f"recent_{uuid.uuid4().hex[:12]}"
raises = TestCase().assertRaisesRegex


def secrets():
    assert root.v2.secrets.set(NAME, "hush", allowed_domains=["api.example.org"]).name == NAME
    cleanup.callback(root.v2.secrets.delete, NAME)
    assert root.v2.secrets.get(NAME).name == NAME
    assert NAME in [secret.name for secret in root.v2.secrets.list(limit=100).items]


def missing_files():
    sandbox.exec("printf here > /tmp/here")
    read = sandbox.fs.read_many(["/tmp/none", "/tmp/here", "/tmp/nor this"])
    assert read.files == {"/tmp/here": b"here"}, read
    assert [error.path for error in read.errors] == ["/tmp/none", "/tmp/nor this"], read


def upstream_branch():
    sandbox.exec(
        "git init --bare /tmp/origin && git init -b main /tmp/repo && cd /tmp/repo && git remote add origin /tmp/origin"
        " && git -c user.name=me -c user.email=me@example.org commit --allow-empty -m first"
    )
    sandbox.git.push("/tmp/repo", remote="origin", branch="main", set_upstream=True)
    assert sandbox.exec("git -C /tmp/repo config branch.main.remote").output == "origin\n"


def transparent_tcp():
    policy = {"outbound_proxy": {"url": "http://proxy.example:3128", "transparent_tcp": True}}
    with raises(Exception, "transparent_tcp.* is not supported"):
        root.v2.create(network_policy=policy)
    with raises(Exception, "transparent_tcp.* is not supported"):
        sandbox.update_network_policy(network_policy=policy, if_match=sandbox.get_network_policy().etag)


def snapshot_with_memory():
    if "gVisor" not in source.process.exec("sudo dmesg").result:
        with raises(Exception, "a snapshot with memory needs"):
            source.create_snapshot(NAME, include_memory=True)
        return
    pid = int(source.process.exec("setsid sleep 86400 >/dev/null 2>&1 </dev/null & echo $!").result)
    source.create_snapshot(NAME, include_memory=True)
    cleanup.callback(root.v0.snapshot.delete, root.v0.snapshot.get(NAME))
    copy = root.v0.create(CreateSandboxFromSnapshotParams(snapshot=NAME))
    cleanup.callback(copy.delete)
    assert "86400" in copy.process.exec(f"cat /proc/{pid}/cmdline").result


key, node = sys.argv[1:3]
os.environ.update(
    DAYTONA_API_KEY=key, DAYTONA_TARGET="eu", DAYTONA_V0_API_URL=f"{node}/api", DAYTONA_V2_API_URL=f"{node}/api/v2"
)
with ExitStack() as cleanup:
    root = Daytona()
    cleanup.callback(root.close)
    source = root.v0.create()
    cleanup.callback(source.delete)
    sandbox = root.v2.get(source.id)
    for test in (secrets, missing_files, upstream_branch, transparent_tcp, snapshot_with_memory):
        test()
print("STORY COMPLETE")
