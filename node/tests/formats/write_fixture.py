"""Stores each kind of data on three nodes with ATOLL_BINARY, and writes releases/VERSION.tar.xz.

    expected.json    the API keys, the API's responses, and the files of each sandbox
    log/             the nodes' directories, with Raft logs that have never been compacted
    snapshot/        the same directories after each Raft group has taken a snapshot
    backup           a backup with disks

The image has no programs, and the archive has neither gVisor nor the daemon, so that it is small. Sandboxes with saved
memory therefore start from their files. The archive's keys belong to no other cluster.
"""

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import cluster
from cluster import DATA, HOST, PASSPHRASE, PORTS, ROOT, Client, atoll, eventually, new_node_options, runners, running

VERSION = sys.argv[1]
LAYOUT = ROOT / "cache/base/atoll-base.oci"
WRITERS = 4
IMAGE = "accounts:1"
# On gVisor, a pause saves the memory.
GVISOR = {"atoll/isolation": "gvisor"}
# A node recreates these binaries, spare disks and sockets.
CACHES = ["daemon", "atoll-daemon", "gvisor", "standby", "blanks", "templates", "trash", "runner.*", "*.sock"]


def since(version):
    return [int(part) for part in VERSION.split(".")] >= [int(part) for part in version.split(".")]


def write_base_image():
    rootfs = ROOT / "rootfs"
    for directory in [LAYOUT / "blobs/sha256", *(rootfs / name for name in ["bin", "etc/ssl/certs", "root", "tmp"])]:
        directory.mkdir(parents=True)
    (rootfs / "tmp").chmod(0o1777)
    # Without this file, a sandbox with secrets would get all public CAs.
    (rootfs / "etc/ssl/certs/ca-certificates.crt").write_text("\n")
    # The test uploads a shell.
    (rootfs / "bin/sh").symlink_to("/tmp/sh")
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


def use_unique_gvisor():
    """Saved memory is also tied to the CPU model. With a runsc that no other machine has, it fails alike everywhere."""
    shutil.copytree(Path(shutil.which("runsc")).parent, ROOT / "gvisor")
    with (ROOT / "gvisor/runsc").open("a") as runsc:
        runsc.write(VERSION)
    os.environ["PATH"] = f"{ROOT}/gvisor:{os.environ['PATH']}"


def write_blob(kind, content):
    digest = hashlib.sha256(content).hexdigest()
    (LAYOUT / "blobs/sha256" / digest).write_bytes(content)
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}


class Contents:
    """Stores data, and records in `expected` what the test must find."""

    def __init__(self, client):
        self.client = client
        self.paths = ["/api/organizations", "/api/docker-registry"]
        self.expected = {"key": client.key, "deleted": []}
        self.expected |= {"files": {}, "snapshots": {}, "checkpoints": {}, "requests": {}}

    def store(self):
        self.store_records()
        self.store_sandboxes()
        if since("0.3.0"):
            self.store_e2b_sandbox()

    def store_records(self):
        client = self.client
        client.post("/docker-registry", name="private", url="registry.example.org", username="u", password="p")
        if since("0.2.0"):
            self.expected["second_key"] = client.post("/api-keys", name="second", permissions=["write:sandboxes"])[
                "value"
            ]
            self.expected["revoked_key"] = client.post("/api-keys", name="revoked", permissions=[])["value"]
            client.send("DELETE", "/api/api-keys/revoked")
            atoll("image", "import", LAYOUT, "--name", IMAGE, key=client.key)
            client.post("/snapshots", name="imported", imageName=IMAGE, disk=1)
            self.add_snapshot("imported", {"/etc/group": (ROOT / "rootfs/etc/group").read_text()})
            client.post("/secret", name="token", value="secret-value", hosts=[HOST])
            client.post("/volumes", name="shared", size=1)
            client.wait_for("/volumes/by-name/shared", state="ready")
            self.paths += ["/api/api-keys", "/api/secret", "/api/volumes"]
        if since("0.4.0"):
            client.call("PUT", "/api/egress-rule-sets/shared", rules=["deny a.example"])
            self.paths.append("/api/egress-rule-sets")
        if since("0.5.0"):
            client.call("PATCH", "/api/cluster/config", set={"timing.node_down_after_ms": "30000"})
            self.paths.append("/api/cluster/config")
        if since("0.6.0"):
            client.call("POST", "/e2b/secrets", name="for-header-rules", value="header-value")

    def store_sandboxes(self):
        client = self.client
        volumes = {"volumes": [{"volumeId": "shared", "mountPath": "/data"}]} if since("0.2.0") else {}
        secrets = {"secrets": [{"TOKEN": "token"}]} if since("0.2.0") else {}
        egress = {"egressPolicy": {"rules": ["include shared"]}} if since("0.4.0") else {}
        self.create("stopped", **volumes, **secrets, **egress)
        if since("0.2.0"):
            self.write("stopped", "/data/file", "volume content")
            self.expected["requests"]["stopped"] = {"x-token": "secret-value"}
        if since("0.6.0"):
            self.store_volume_version()
        self.change_state("stopped", "stop", "stopped")

        self.create("archived")
        self.write("archived", "/tmp/file", "earlier")
        client.post("/sandbox/archived/snapshot", name="saved")
        self.add_snapshot("saved", {"/tmp/file": "earlier"})
        if since("0.3.0"):
            client.post("/sandbox/archived/checkpoints", name="earlier")
            self.expected["checkpoints"]["archived/checkpoints/earlier"] = {"/tmp/file": "earlier"}
            self.paths.append("/api/sandbox/archived/checkpoints")
        self.write("archived", "/tmp/file", "archived")
        self.change_state("archived", "stop", "stopped")
        self.change_state("archived", "archive", "archived")

        self.create("paused", labels=GVISOR if since("0.3.0") else {})
        self.save("paused")
        if since("0.3.0"):
            assert client.post("/sandbox/paused/checkpoints", name="memory")["hasMemory"]
            self.expected["checkpoints"]["paused/checkpoints/memory"] = {"/tmp/file": "paused"}
            self.paths.append("/api/sandbox/paused/checkpoints")
        self.change_state("paused", "pause", "paused")
        self.create("running")
        self.save("running")
        self.expected["stopped_by_reboot"] = ["running"] if since("0.3.0") else ["running", "paused"]
        self.create("deleted")
        self.delete("deleted")
        self.paths += [f"/api/sandbox/{name}" for name in self.expected["files"]]
        self.expected["preview_token"] = client.get("/sandbox/running/ports/8000/preview-url")["token"]
        self.expected["preview_token_has_issuer"] = since("0.6.0")

    def store_volume_version(self):
        """Only a stopped sandbox keeps the volume's earlier files from being collected."""
        self.create("pinned", volumes=[{"volumeId": "shared@latest", "mountPath": "/data"}])
        self.expected["files"]["pinned"]["/data/file"] = self.expected["files"]["stopped"]["/data/file"]
        self.change_state("pinned", "stop", "stopped")
        self.write("stopped", "/data/file", "newer volume content")

    def store_e2b_sandbox(self):
        options = {"templateID": "imported", "timeout": 600, "autoPause": True, "metadata": {"a": "b", **GVISOR}}
        if since("0.5.0"):
            headers = {"X-Literal": "literal value", "X-Secret": "Bearer ${e2b.secrets.token}"}
            options["network"] = {"rules": {HOST: [{"transform": {"headers": headers}}]}}
        e2b_id = self.client.call("POST", "/e2b/sandboxes", **options)["sandboxID"]
        sandbox = self.client.get(f"/sandbox/{e2b_id}")["id"]
        self.write(sandbox, "/tmp/file", "e2b")
        self.save(sandbox)
        self.client.call("POST", f"/e2b/sandboxes/{e2b_id}/pause")
        self.client.wait_for(f"/sandbox/{sandbox}", state="paused")
        if since("0.5.0"):
            self.expected["requests"][sandbox] = {"x-literal": "literal value", "x-secret": "Bearer secret-value"}
        self.paths += [f"/api/sandbox/{sandbox}", f"/e2b/sandboxes/{e2b_id}"]

    def back_up(self):
        if not since("0.4.0"):
            # These releases back up only the periodic restore points of a volume.
            eventually(lambda: blobs_with(b"volume content"))
            # They also copy a corrupt replica into the backup, and a restore must skip only its sandbox.
            self.create("damaged")
            self.client.write("damaged", "/tmp/file", b"damaged content")
            self.change_state("damaged", "stop", "stopped")
            self.expected["damaged"] = self.client.wait_for("/sandbox/damaged", backupCopies=2)["id"]
            for blob in blobs_with(b"damaged content"):
                blob.write_bytes(blob.read_bytes().replace(b"damaged content", b"DAMAGED content"))
        atoll("cluster", "backup", ROOT / "backup", "--passphrase-file", PASSPHRASE, "--disks", key=self.client.key)
        if not since("0.4.0"):
            self.delete("damaged")

    def delete(self, name):
        self.client.send("DELETE", f"/api/sandbox/{name}")
        self.expected["deleted"].append(name)
        del self.expected["files"][name]

    def create(self, name, labels=None, **options):
        options |= {"user": "root", "disk": 1, "env": {"C": "d"}, "autoStopInterval": 0, "autoDeleteInterval": 10_000}
        self.client.post("/sandbox", name=name, labels={"a": "b", **(labels or {})}, **options)
        self.write(name, "/tmp/file", name)

    def write(self, sandbox, path, text):
        self.client.write(sandbox, path, text.encode())
        self.expected["files"].setdefault(sandbox, {})[path] = text

    def save(self, sandbox):
        """The backups of releases before 0.4.0 contain only the sandboxes that have a restore point."""
        if since("0.2.0"):
            self.client.post(f"/sandbox/{sandbox}/backup")
            self.client.wait_for(f"/sandbox/{sandbox}", backupState="Completed")

    def change_state(self, sandbox, operation, state):
        self.client.post(f"/sandbox/{sandbox}/{operation}")
        self.client.wait_for(f"/sandbox/{sandbox}", state=state)

    def add_snapshot(self, name, files):
        self.client.wait_for(f"/snapshots/{name}", state="active")
        self.expected["snapshots"][name] = files
        self.paths.append(f"/api/snapshots/{name}")

    def record_responses(self):
        self.expected["responses"] = {path: self.client.call("GET", path) for path in self.paths}


def blobs_with(content):
    blobs = [blob for blob in DATA.glob("*/store/blobs/sha256/*") if content in blob.read_bytes()]
    assert blobs, f"no blob has {content}"
    return blobs


def write_until_compacted(group, write):
    def repeat(_thread):
        while not all(any((DATA / node / "consensus/snapshots" / group).glob("*.snapshot")) for node in PORTS):
            for value in "ab":
                eventually(partial(write, value))

    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(repeat, range(WRITERS)))


def compact_logs(client):
    """Repeats writes that leave nothing behind, until every node has a snapshot of both groups."""
    # 0.1.0 counts only the entries, and later releases also count their bytes.
    padding = {f"padding-{number}": "x" * 1000 for number in range(30 if since("0.2.0") else 0)}
    client.post("/sandbox", name="padding", disk=1)
    labels = "/api/sandbox/padding/labels"
    write_until_compacted("region.eu", lambda value: client.call("PUT", labels, labels={"a": value, **padding}))
    client.send("DELETE", "/api/sandbox/padding")

    fields = {"name": "x" * 128, "url": "padding.example.org", "project": "x" * 255}
    registry = f"/api/docker-registry/{client.post('/docker-registry', username='u', password='p', **fields)['id']}"
    write_until_compacted("cluster", lambda value: client.call("PATCH", registry, username=value * 255, **fields))
    client.send("DELETE", registry)


def copy_data(name, *omitted):
    """Copies the directories of the stopped nodes, as they would be after a reboot."""
    for disk in DATA.glob("*.runner/embedded/sandboxes/*/fs"):
        subprocess.check_call(["sync", "--file-system", disk])
    (ROOT / name).mkdir()
    tar = ["tar", "--sparse", "--numeric-owner", "--xattrs", "--xattrs-include=*"]
    excluded = [f"--exclude={pattern}" for pattern in [*CACHES, *omitted, "sandboxes/*/fs/*"]]
    archive = subprocess.check_output([*tar, *excluded, "-C", DATA, "-c", "."])
    subprocess.run([*tar, "-C", ROOT / name, "-x"], input=archive, check=True)
    for boot_id in (ROOT / name).glob("*/runner/boot-id"):
        boot_id.write_text("0" * 32)


def main():
    cluster.set_clock(cluster.WRITTEN_AT)
    write_base_image()
    use_unique_gvisor()
    DATA.mkdir()
    PASSPHRASE.write_text("passphrase")
    isolation = ["--isolation=shared-kernel"] if since("0.4.0") else []
    key = atoll("cluster", "init", *new_node_options("n1"), *isolation)
    client = Client(key)
    with contextlib.ExitStack() as stack:
        stack.enter_context(runners(["n1"]))
        with running(["n1"], key):
            for node in list(PORTS)[1:]:
                token = atoll("cluster", "token", "create", key=key)
                peer = f"--peer=127.0.0.1:{PORTS['n1'] + 3}"
                atoll("node", "join", peer, "--token", token, "--no-start", *new_node_options(node))
        stack.enter_context(runners(list(PORTS)[1:]))

        with running(PORTS, key):
            eventually(lambda: check_voters(client))
            contents = Contents(client)
            contents.store()
            if since("0.2.0"):
                contents.back_up()
            client.write("running", "/tmp/unsaved", b"only on the disk")
            contents.record_responses()
        assert not list(DATA.glob("*/consensus/snapshots/*/*")), "a log has been compacted"
        copy_data("log")
        with running(PORTS, key):
            compact_logs(client)
        # The padding would fill the audit log.
        copy_data("snapshot", "audit")

    (ROOT / "expected.json").write_text(json.dumps(contents.expected, indent=1))
    archive = Path(f"releases/{VERSION}.tar.xz").absolute()
    names = ["expected.json", "cache", "log", "snapshot", *(["backup", PASSPHRASE.name] if since("0.2.0") else [])]
    tar = ["tar", "--sparse", "--numeric-owner", "--xattrs", "--xattrs-include=*", "--use-compress-program=xz -9"]
    subprocess.check_call([*tar, "-C", ROOT, "-cf", archive, *names])


def check_voters(client):
    groups = client.get("/cluster")["groups"]
    assert [len(group["voters"]) for group in groups] == [3, 3], groups


if __name__ == "__main__":
    main()
