"""Writes a release's software bill of materials in CycloneDX format, with one file for each architecture.

    sbom.py VERSION DIRECTORY

The Rust crates and the dashboard's packages come from this checkout's lock files. gVisor's Go modules and the packages
in the default snapshot, the container image and atoll-vm are read from the files in DIRECTORY.
"""

import json
import re
import subprocess
import sys
import tarfile
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[2]
RUST_TARGETS = {"amd64": "x86_64-unknown-linux-gnu", "arm64": "aarch64-unknown-linux-gnu"}
NPM_MANIFEST = re.compile(r"usr/local/lib/(.*/)?node_modules/(@[^/]+/)?[^/]+/package\.json")


class Package(NamedTuple):
    # The type and namespace of the package URL.
    kind: str
    name: str
    version: str
    licence: str = ""
    qualifiers: str = ""

    def url(self) -> str:
        return f"pkg:{self.kind}/{quote(self.name)}@{quote(self.version)}{self.qualifiers}"


def rust_crates(package: str, architecture: str) -> Iterator[Package]:
    """Lists the crates that are linked into a binary, which excludes build and test dependencies."""
    command = ["cargo", "tree", "--locked", "--package", package, "--target", RUST_TARGETS[architecture]]
    command += ["--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}|{l}|"]
    for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        description, licence, _ = line.split("|")
        name, version, *_ = description.split()
        # A registry may have an unrelated crate with the name of one of Atoll's.
        if not name.startswith("atoll-"):
            yield Package("cargo", name, version.removeprefix("v"), re.sub(" */ *", " OR ", licence))


def dashboard_packages(lock: dict[str, Any]) -> Iterator[Package]:
    for path, package in lock["packages"].items():
        if path and not package.get("dev"):
            name = package.get("name", path.rpartition("node_modules/")[2])
            yield Package("npm", name, package["version"], package.get("license", ""))


def go_modules(notices: str) -> Iterator[Package]:
    """Reads the headings of the licence file that deploy/gvisor.sh writes."""
    for name, version in re.findall(r"^======== (\S+)@(\S+)$", notices, re.MULTILINE):
        yield Package("golang", name, version)
    for version in re.findall(r"^======== go([\d.]+)$", notices, re.MULTILINE):
        yield Package("golang", "stdlib", version)


def vm_packages(notices: str) -> Iterator[Package]:
    """Reads the headings of the licence file that deploy/vm.sh writes. Only some of them name an architecture."""
    for name, version in re.findall(r"^======== ([^\s:]+)(?::\w+)?\t(\S+)$", notices, re.MULTILINE):
        yield Package("deb/debian", name, version, qualifiers="?distro=debian-13")


def debian_packages(status: str, release: str) -> Iterator[Package]:
    for paragraph in status.split("\n\n"):
        fields = dict(re.findall(r"^(\S+): (.*)$", paragraph, re.MULTILINE))
        if fields.get("Status", "").endswith(" installed") and not fields["Package"].startswith("atoll"):
            qualifiers = f"?arch={fields['Architecture']}&distro=debian-{release}"
            yield Package("deb/debian", fields["Package"], fields["Version"], qualifiers=qualifiers)


def open_member(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> IO[bytes]:
    file = archive.extractfile(member)
    assert file, f"{member} is not a regular file"
    return file


def image_packages(path: Path, layout: str) -> Iterator[Package]:
    """Lists the Debian and npm packages of the OCI image in the directory `layout` of an archive."""
    files: dict[str, str] = {}
    with tarfile.open(path) as archive:

        def blob(descriptor: dict[str, Any]) -> IO[bytes]:
            return open_member(archive, f"{layout}blobs/{descriptor['digest'].replace(':', '/')}")

        index = json.load(open_member(archive, f"{layout}index.json"))
        for descriptor in json.load(blob(index["manifests"][0]))["layers"]:
            with tarfile.open(fileobj=blob(descriptor), mode="r:*") as layer:
                for member in layer:
                    name = member.name.removeprefix("./")
                    is_wanted = name in ("var/lib/dpkg/status", "etc/debian_version") or NPM_MANIFEST.fullmatch(name)
                    if is_wanted and member.isfile():
                        files[name] = open_member(layer, member).read().decode()
    release = files.pop("etc/debian_version").strip().partition(".")[0]
    yield from debian_packages(files.pop("var/lib/dpkg/status"), release)
    for manifest in map(json.loads, files.values()):
        yield Package("npm", manifest["name"], manifest["version"])


def read_notices(tarball: Path, name: str) -> str:
    with tarfile.open(tarball, "r:gz") as archive:
        return open_member(archive, f"usr/share/doc/{name}").read().decode(errors="replace")


def parts(directory: Path, version: str, architecture: str) -> dict[str, set[Package]]:
    notices = read_notices(directory / f"atoll-{version}-linux-{architecture}.tar.gz", "atoll/gvisor.copyright")
    found = {
        "atoll-node": set(rust_crates("atoll-node", architecture)),
        "atoll-daemon": set(rust_crates("atoll-daemon", architecture)),
        "atoll-dashboard": set(dashboard_packages(json.loads((ROOT / "node/dashboard/package-lock.json").read_text()))),
        "atoll-gvisor": set(go_modules(notices)),
    }
    if (base := directory / f"atoll-base-{version}-linux-{architecture}.tar").exists():
        found["atoll-base"] = set(image_packages(base, "usr/lib/atoll-base/image.oci/"))
    if (vm := directory / f"atoll-vm-{version}-linux-{architecture}.tar.gz").exists():
        found["atoll-vm"] = set(vm_packages(read_notices(vm, "atoll-vm/copyright")))
    if (image := directory / f"atoll-image-{version}-{architecture}.tar").exists():
        (rclone,) = re.findall(r"^RCLONE=(.+)$", (ROOT / "deploy/container/image.sh").read_text(), re.MULTILINE)
        found["atoll-image"] = {*image_packages(image, ""), Package("golang", "github.com/rclone/rclone", f"v{rclone}")}
    return found


def document(version: str, found: dict[str, set[Package]]) -> dict[str, Any]:
    def own(name: str) -> dict[str, Any]:
        return {"type": "application", "bom-ref": name, "name": name, "version": version}

    def library(package: Package) -> dict[str, Any]:
        licences = {"licenses": [{"expression": package.licence}]} if package.licence else {}
        identity = {"bom-ref": package.url(), "purl": package.url(), "name": package.name, "version": package.version}
        return {"type": "library", **identity, **licences}

    libraries = {package.url(): library(package) for package in sorted(set().union(*found.values()))}
    dependencies = {"atoll": list(found)} | {name: sorted({p.url() for p in found[name]}) for name in found}
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid4().urn,
        "version": 1,
        "metadata": {"timestamp": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}", "component": own("atoll")},
        "components": [*map(own, found), *libraries.values()],
        "dependencies": [{"ref": name, "dependsOn": refs} for name, refs in dependencies.items()],
    }


def main(version: str, directory: Path) -> None:
    architectures = [name for name in RUST_TARGETS if (directory / f"atoll-{version}-linux-{name}.tar.gz").exists()]
    if not architectures:
        sys.exit(f"error: {directory} has no tarball of Atoll {version}")
    for architecture in architectures:
        found = parts(directory, version, architecture)
        if empty := [name for name, packages in found.items() if not packages]:
            sys.exit(f"error: found no dependencies of {', '.join(empty)}; has the format of their list changed?")
        text = json.dumps(document(version, found), indent=1)
        (directory / f"atoll-{version}-{architecture}.cdx.json").write_text(text + "\n")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
