"""Tests how deploy/release/sbom.py reads each list of packages."""

import io
import json
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[2] / "deploy/release"))
import sbom

STATUS = """Package: libstdc++6
Status: install ok installed
Architecture: amd64
Version: 1:12.2

Package: removed
Status: deinstall ok config-files
Architecture: all
Version: 1
"""


def archive(files, mode="w"):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode=mode) as tar:
        for name, content in files.items():
            data = content if isinstance(content, bytes) else content.encode()
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


def urls(packages):
    return [package.url() for package in packages]


class BillOfMaterials(unittest.TestCase):
    def test_image_lists_the_installed_packages_of_its_top_layer(self):
        modules = "usr/local/lib/node_modules"
        lower = {"./etc/debian_version": "12.11\n", "./var/lib/dpkg/status": STATUS.replace("1:12.2", "1")}
        upper = {
            "var/lib/dpkg/status": STATUS,
            f"{modules}/a/node_modules/@scope/b/package.json": '{"name": "@scope/b", "version": "2.0.0"}',
            f"{modules}/a/dist/package.json": '{"type": "module"}',
        }
        image = {
            "index.json": json.dumps({"manifests": [{"digest": "sha256:m"}]}),
            "blobs/sha256/m": json.dumps({"layers": [{"digest": "sha256:l"}, {"digest": "sha256:u"}]}),
            "blobs/sha256/l": archive(lower),
            "blobs/sha256/u": archive(upper, "w:gz"),
        }
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "image.tar")
        path.write_bytes(archive(image))

        self.assertEqual(
            urls(sbom.image_packages(path, "")),
            ["pkg:deb/debian/libstdc%2B%2B6@1%3A12.2?arch=amd64&distro=debian-12", "pkg:npm/%40scope/b@2.0.0"],
        )

    def test_vm_package_lists_the_debian_packages_of_its_licence_file(self):
        notices = "======== qemu\t1:10.0\n\n======== Licence text\n=========\n\n======== libc6:amd64\t2.41-12\n"
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, file in [("atoll", "atoll/gvisor.copyright"), ("atoll-vm", "atoll-vm/copyright")]:
            content = archive({f"usr/share/doc/{file}": notices}, "w:gz")
            (directory / f"{name}-1.0.0-linux-amd64.tar.gz").write_bytes(content)

        with mock.patch.object(sbom, "rust_crates", return_value=[]):
            found = sbom.parts(directory, "1.0.0", "amd64")

        self.assertEqual(
            sorted(urls(found["atoll-vm"])),
            ["pkg:deb/debian/libc6@2.41-12?distro=debian-13", "pkg:deb/debian/qemu@1%3A10.0?distro=debian-13"],
        )

    def test_dashboard_omits_development_tools(self):
        packages = {"": {}, "node_modules/a": {"version": "1"}, "node_modules/vite": {"version": "2", "dev": True}}

        self.assertEqual(urls(sbom.dashboard_packages({"packages": packages})), ["pkg:npm/a@1"])

    def test_package_of_two_parts_is_listed_once(self):
        shared = {sbom.Package("cargo", "serde", "1.0.0", "MIT")}

        document = sbom.document("1.0.0", {"atoll-node": shared, "atoll-daemon": shared})

        self.assertEqual([item["name"] for item in document["components"]], ["atoll-node", "atoll-daemon", "serde"])
        self.assertIn({"ref": "atoll-daemon", "dependsOn": ["pkg:cargo/serde@1.0.0"]}, document["dependencies"])
