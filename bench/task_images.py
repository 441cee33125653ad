"""Generates an evaluation's images: a few large bases, dozens of dependency layers, and one small layer per task."""

import functools
import gzip
import hashlib
import io
import json
import platform
import random
import tarfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
BASES, BASE_MIB = 3, 32
DEPENDENCIES, DEPENDENCY_MIB = 36, 4
TASK_MIB = 2
FILE_BYTES = 64 << 10
APPLETS = "sh", "cat", "echo", "head", "sleep"
OCI = "application/vnd.oci.image"
MANIFEST = f"{OCI}.manifest.v1+json"
# Enough for the pulls in progress. The other layers are generated again, so that they take neither memory nor disk.
CACHED_TASKS = 128


def digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def total_mib(count: int) -> int:
    """Returns the size of the distinct layers of the first `count` images."""
    return min(count, BASES) * BASE_MIB + min(count, DEPENDENCIES) * DEPENDENCY_MIB + count * TASK_MIB


@dataclass(frozen=True)
class Layer:
    blob: bytes
    digest: str
    diff_id: str


def make_layer(name: str, mib: int, files: dict[str, bytes], links: dict[str, str]) -> Layer:
    """Adds random files, which neither compress nor equal those of another layer."""
    generator = random.Random(name)
    filler = {f"opt/{name}/{number}": generator.randbytes(FILE_BYTES) for number in range(mib * MIB // FILE_BYTES)}
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:

        def add(path: str, kind: bytes, content: bytes = b"", target: str = "") -> None:
            entry = tarfile.TarInfo(path)
            entry.type, entry.size, entry.linkname, entry.mode = kind, len(content), target, 0o755
            tar.addfile(entry, io.BytesIO(content))

        parents = sorted(str(parent) for path in files for parent in Path(path).parents[:-1])
        for path in dict.fromkeys(["bin", "etc", "root", "tmp", "opt", f"opt/{name}", *parents]):
            add(path, tarfile.DIRTYPE)
        for path, content in (files | filler).items():
            add(path, tarfile.REGTYPE, content)
        for path, target in links.items():
            add(path, tarfile.SYMTYPE, target=target)
    blob = gzip.compress(buffer.getvalue(), compresslevel=0, mtime=0)
    return Layer(blob, digest_of(blob), digest_of(buffer.getvalue()))


@functools.cache
def base_layer(number: int) -> Layer:
    files = {"bin/busybox": Path("/bin/busybox").read_bytes(), "etc/passwd": b"root:x:0:0::/root:/bin/sh\n"}
    return make_layer(f"base-{number}", BASE_MIB, files, {f"bin/{applet}": "busybox" for applet in APPLETS})


@functools.cache
def dependency_layer(number: int) -> Layer:
    return make_layer(f"dependency-{number}", DEPENDENCY_MIB, {}, {})


@functools.lru_cache(CACHED_TASKS)
def task_layer(number: int) -> Layer:
    return make_layer(f"task-{number}", TASK_MIB, {"task": str(number).encode()}, {})


# Returns one layer of the image with a given number.
LayerSource = Callable[[int], Layer]
EVALUATION_LAYERS: Sequence[LayerSource] = (
    lambda number: base_layer(number % BASES),
    lambda number: dependency_layer(number % DEPENDENCIES),
    task_layer,
)


def blob_of(source: LayerSource, number: int) -> bytes:
    return source(number).blob


class TaskImages:
    """Image N has its number in the file /task. A blob is known once its manifest has been requested."""

    def __init__(self, sources: Sequence[LayerSource] = EVALUATION_LAYERS) -> None:
        self.sources = sources
        self.blobs: dict[str, Callable[[], bytes]] = {}
        self.manifests: dict[str, bytes] = {}
        # Generate the shared layers before anything is measured.
        for source in sources[:-1]:
            for number in range(DEPENDENCIES):
                source(number)

    def manifest(self, version: str) -> bytes | None:
        """Takes a task's number or a digest."""
        if version.isdigit() and version not in self.manifests:
            manifest = self.make_manifest(int(version))
            self.manifests[digest_of(manifest)] = self.manifests[version] = manifest
        return self.manifests.get(version)

    def make_manifest(self, number: int) -> bytes:
        layers = [source(number) for source in self.sources]
        settings = {
            "os": "linux",
            "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
            "config": {"Cmd": ["sleep", "infinity"], "Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [layer.diff_id for layer in layers]},
        }
        config = json.dumps(settings).encode()
        self.blobs[digest_of(config)] = lambda: config
        for layer, source in zip(layers, self.sources, strict=True):
            self.blobs[layer.digest] = functools.partial(blob_of, source, number)
        kind = f"{OCI}.layer.v1.tar+gzip"
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": {"mediaType": f"{OCI}.config.v1+json", "digest": digest_of(config), "size": len(config)},
            "layers": [{"mediaType": kind, "digest": layer.digest, "size": len(layer.blob)} for layer in layers],
        }
        return json.dumps(manifest).encode()
