"""Stores one of each kind of data with ATOLL_BINARY, and writes the node's directories to the archive in the argument.

The image has no programs, so that the archive is small. The archive's keys belong to no other cluster.
"""

import hashlib
import json
import subprocess
import sys
from pathlib import Path

from single_node import ROOT, Client, atoll, running

LAYOUT = ROOT / "cache/base/atoll-base.oci"
IMAGE = "accounts:1"
# The archive is opened long after it was written.
NO_TIMERS = {"autoStopInterval": 0, "autoArchiveInterval": 0, "autoDeleteInterval": -1}
COLLECTIONS = ["api-keys", "egress-rule-sets", "organizations", "secret"]


def write_base_image():
    rootfs = ROOT / "rootfs"
    for directory in [LAYOUT / "blobs/sha256", rootfs / "etc", rootfs / "root", rootfs / "tmp"]:
        directory.mkdir(parents=True)
    (rootfs / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\ndaytona:x:1000:1000::/tmp:/bin/sh\n")
    (rootfs / "etc/group").write_text("root:x:0:\ndaytona:x:1000:\n")
    layer = write_blob("layer.v1.tar", subprocess.check_output(["tar", "-C", rootfs, "-c", "."]))
    config = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    config = write_blob("config.v1+json", json.dumps(config).encode())
    manifest = {"schemaVersion": 2, "config": config, "layers": [layer]}
    manifest = write_blob("manifest.v1+json", json.dumps(manifest).encode())
    manifest["annotations"] = {"org.opencontainers.image.ref.name": "atoll-base"}
    (LAYOUT / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [manifest]}))
    (LAYOUT / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))


def write_blob(kind, content):
    digest = hashlib.sha256(content).hexdigest()
    (LAYOUT / "blobs/sha256" / digest).write_bytes(content)
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}


def store_data(client):
    atoll("image", "import", LAYOUT, "--name", IMAGE, key=client.key)
    client.post("/snapshots", name="imported", imageName=IMAGE, disk=1)
    client.wait_for("/snapshots/imported", state="active")
    client.post("/api-keys", name="second", permissions=["write:sandboxes"])
    client.post("/secret", name="token", value="not a real secret", hosts=["api.example.org"])
    client.send("PUT", "/api/egress-rule-sets/shared", json.dumps({"rules": ["deny a.example"]}))
    client.post("/volumes", name="shared", size=1)
    client.wait_for("/volumes/by-name/shared", state="ready")

    common = {"snapshot": "imported", "user": "root", "labels": {"a": "b"}, "env": {"C": "d"}, **NO_TIMERS}
    client.post("/sandbox", name="stopped", volumes=[{"volumeId": "shared", "mountPath": "/data"}], **common)
    client.write("stopped", "/data/file", "volume")
    client.post("/sandbox", name="archived", **common)
    client.write("archived", "/root/file", "checkpoint")
    stop(client, "archived")
    client.post("/sandbox/archived/checkpoints", name="earlier")
    client.post("/sandbox/archived/snapshot", name="saved")
    client.wait_for("/snapshots/saved", state="active")
    client.post("/sandbox/archived/start")
    for name in ["stopped", "archived"]:
        client.write(name, "/root/file", name)
        stop(client, name)
    client.post("/sandbox/archived/archive")
    client.wait_for("/sandbox/archived", state="archived")


def stop(client, sandbox):
    client.post(f"/sandbox/{sandbox}/stop")
    client.wait_for(f"/sandbox/{sandbox}", state="stopped")


def main(archive):
    write_base_image()
    options = ["--name=fixture", "--region=eu", "--isolation=gvisor", "--node-user=61899"]
    key = atoll("cluster", "init", *options, "--data-dir", ROOT / "node", "--cache-dir", ROOT / "cache")
    with running(key) as node:
        client = Client(key)
        store_data(client)
        paths = [*COLLECTIONS, "sandbox/stopped", "sandbox/archived", "snapshots/imported", "snapshots/saved"]
        responses = {f"/{path}": client.get(f"/{path}") for path in paths}
        (ROOT / "expected.json").write_text(json.dumps({"key": key, "responses": responses}))
        node.terminate()
        node.wait()
        for disk in ROOT.glob("node.runner/embedded/sandboxes/*/fs"):
            subprocess.check_call(["umount", disk])
        # The test must see a reboot on this machine too.
        (ROOT / "node/runner/boot-id").write_text("0" * 32)
        # A node recreates these binaries, spare disks and sockets.
        caches = ["daemon", "atoll-daemon", "gvisor", "standby", "blanks", "templates", "trash", "runner.*", "*.sock"]
        tar = ["tar", "--sparse", "--numeric-owner", "--xattrs", *(f"--exclude={name}" for name in caches)]
        subprocess.check_call([*tar, "-C", ROOT, "-cJf", archive, "expected.json", "cache", "node", "node.runner"])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
