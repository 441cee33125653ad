"""A snapshot and a warm pool of it, by an unmodified Python SDK. See clients.py.

The cluster's authority must be among the system's, as a local file is uploaded."""

import tempfile
from pathlib import Path

from daytona import CreateSandboxFromSnapshotParams, CreateSnapshotParams, Image

from clients import NAME, REGION, api, deleted, far, finish, refused, said, three, two, until

base = api("/config")["defaultSnapshot"]
local = Path(tempfile.mkdtemp(), "local.txt")
local.write_text(NAME)
image = Image.base(base).add_local_file(local, "/srv/local.txt")
[context] = far.snapshot.process_image_context(far._object_storage_api, image)
snapshot = far.snapshot.create(CreateSnapshotParams(name=NAME, image=image), timeout=120)
assert (snapshot.name, snapshot.state) == (NAME, "active"), snapshot
shown = api(f"/snapshots/{snapshot.id}")
assert (shown["regionIds"], shown["buildInfo"]["contextHashes"]) == ([REGION], [context]), shown
assert [listed.name for listed in far.snapshot.list(limit=100).items if listed.id == snapshot.id] == [NAME]

# The SDK cannot deactivate.
api(f"/snapshots/{snapshot.id}/deactivate", "POST")
resting = far.snapshot.get(NAME)
assert (resting.id, resting.state) == (snapshot.id, "inactive"), resting
assert two.snapshot.get(NAME).state == "inactive"
assert "inactive" in refused(two.create, CreateSandboxFromSnapshotParams(snapshot=NAME))
assert far.snapshot.activate(resting).state == "active" == two.snapshot.get(NAME).state


def sizes() -> list[tuple[int, int]]:
    return [(listed.pool, listed.current_size) for listed in far.warm_pool.list() if listed.id == pool.id]


# Of this snapshot, so that no other trial takes its member.
pool = far.warm_pool.create(NAME, pool=1, target=REGION)
assert (pool.snapshot, pool.target, pool.pool) == (NAME, REGION, 1), pool
assert pool.id in refused(three.warm_pool.create, NAME, 2, REGION)
until(sizes, [(1, 1)])
claimed = far.create(CreateSandboxFromSnapshotParams(snapshot=NAME))
assert (claimed.warm_pool_id, said(claimed, "cat /srv/local.txt")) == (pool.id, NAME)
deleted(claimed)
assert far.warm_pool.update(pool.id, pool=0).pool == 0
until(sizes, [(0, 0)])
far.warm_pool.delete(pool.id)
assert pool.id not in [listed.id for listed in two.warm_pool.list()]

far.snapshot.delete(snapshot)
assert "not found" in refused(two.snapshot.get, NAME)
finish()
