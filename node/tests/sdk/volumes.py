"""Volumes by an unmodified Python SDK, of whatever version. See clients.py."""

import inspect

from daytona import CreateSandboxFromSnapshotParams, VolumeMount

from clients import NAME, deleted, far, finish, refused, said, three, two

FIELDS = inspect.signature(VolumeMount).parameters


def mounting(volume: str, path: str, **more: str) -> CreateSandboxFromSnapshotParams:
    # Older ones name the fields as the API does.
    fields = {"volume_id": volume, "mount_path": path} if "volume_id" in FIELDS else {"volumeId": volume, "mountPath": path}
    return CreateSandboxFromSnapshotParams(volumes=[VolumeMount(**fields, **more)])


# The SDK names no region for a volume, so it is in that of the node which is asked.
volume = two.volume.get(NAME, create=True)
assert far.volume.get(NAME).id == far.volume.get(NAME, create=True).id == volume.id
assert [listed.name for listed in far.volume.list() if listed.id == volume.id] == [NAME]
writer = far.create(mounting(volume.id, "/home/daytona/data"))
writer.fs.upload_file(b"shared", "/home/daytona/data/part/file")
more = {"subpath": "part"} if "subpath" in FIELDS else {}
reader = three.create(mounting(volume.id, "/data", **more))
assert said(reader, "cat /data/file" if more else "cat /data/part/file") == "shared"
assert "in use" in refused(far.volume.delete, volume)
deleted(writer)
deleted(reader)
far.volume.delete(volume)
assert "not found" in refused(three.volume.get, NAME)

# This one is the far node's own, and those of the other region own nothing of it.
other = far.volume.create(NAME)
assert other.name == NAME and volume.id != other.id == three.volume.get(NAME).id
two.volume.delete(other)
assert other.id not in [listed.id for listed in far.volume.list()]
finish()
