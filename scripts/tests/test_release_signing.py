"""Tests deploy/release/sign.sh with install.sh's verification and choice of files. The tests install nothing."""

import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from release_server import serve

ROOT = Path(__file__).parents[2]
VERSION = re.search(r'^version = "(.+)"$', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
PROGRAM, SNAPSHOT = f"atoll_{VERSION}_amd64.deb", f"atoll-base_{VERSION}_amd64.deb"
VM, VM_TARBALL = f"atoll-vm_{VERSION}_amd64.deb", f"atoll-vm-{VERSION}-linux-amd64.tar.gz"
TARBALLS = [f"atoll-{VERSION}-linux-amd64.tar.gz", f"atoll-base-{VERSION}-linux-amd64.tar", VM_TARBALL]
OPTIONS = ["--format", "deb", "--arch", "amd64"]
# Replaces the last line of install.sh. It describes a running node, and prints the changes instead of making them.
FAKE_NODE = """
BASE=$PWD VM=$PWD/vm
inspect_machine() { arch=amd64 installed_format=deb installed_version=%s was_running=yes; }
apt_install() { for file; do basename "$file"; done; }
systemctl() { [ "$1" != restart ] || echo "$2"; }
main "$@"
"""


def run(*command, **options):
    environment = {"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, **options)


class SignedRelease(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.shared = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.key, cls.other_key, cls.release = (cls.shared / name for name in ("key", "other", "release"))
        for key in (cls.key, cls.other_key):
            run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-out", key, check=True)
        cls.release.mkdir()
        for name in (PROGRAM, SNAPSHOT, VM, *TARBALLS):
            (cls.release / name).write_text(name * 100)
        cls.sign(cls.key, cls.release).check_returncode()

    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.saved = self.dir / "saved"

    @staticmethod
    def sign(*arguments):
        return run(ROOT / "deploy/release/sign.sh", *arguments)

    def copy_of_release(self):
        return shutil.copytree(self.release, self.dir / "copy")

    def download(self, location, *options):
        return run("sh", self.release / "install.sh", "--from", location, *OPTIONS, *options, "download", self.saved)

    def upgrade(self, installed_version, location, *options):
        functions = (self.release / "install.sh").read_text().rstrip().rpartition("\n")[0] + "\n}"
        script = functions + FAKE_NODE % installed_version
        return run("sh", "-s", "--", "--from", location, *options, input=script, cwd=self.dir)

    def add_installed_vm(self):
        (self.dir / "vm").mkdir()
        (self.dir / "vm/vmlinux").touch()

    def assert_refused(self, result, message):
        self.assertEqual(result.returncode, 1, result.stderr)
        self.assertIn(message, result.stderr)
        self.assertFalse(self.saved.exists())

    def test_download_can_be_used_offline(self):
        copy = self.copy_of_release()
        with serve(copy) as url:
            self.sign(self.key, copy, url).check_returncode()
            script = (copy / "install.sh").read_text()
            run("sh", "-s", "--", *OPTIONS, "download", self.saved, input=script).check_returncode()

        run("sh", self.saved / "install.sh", *OPTIONS, "download", self.dir / "offline").check_returncode()

        self.assertEqual((self.dir / "offline" / PROGRAM).read_text(), PROGRAM * 100)

    def test_download_includes_the_vm_package_on_request(self):
        for options, names in [([], []), (["--with-vm"], [VM]), (["--with-vm", "--format", "tarball"], [VM_TARBALL])]:
            with self.subTest(options):
                self.download(self.release, *options).check_returncode()
                self.assertEqual([path.name for path in self.saved.glob("atoll-vm*")], names)
                shutil.rmtree(self.saved)

    def test_modified_vm_package_and_other_architecture_are_refused(self):
        with serve(self.release, replaced={VM: b"other"}) as url:
            self.assert_refused(self.download(url, "--with-vm"), f"{VM} does not match its signed checksum")
        self.assert_refused(self.download(self.release, "--with-vm", "--arch", "arm64"), "only for amd64")

    def test_upgrade_includes_the_vm_package_only_if_it_is_installed(self):
        self.assertEqual(self.upgrade("0.3.0", self.release).stdout.split(), [PROGRAM, SNAPSHOT])

        self.add_installed_vm()

        self.assertEqual(self.upgrade("0.3.0", self.release).stdout.split(), [PROGRAM, SNAPSHOT, VM])

    def test_adding_the_vm_package_restarts_the_node(self):
        changes = self.upgrade(VERSION, self.release, "--with-vm").stdout.split()

        self.assertEqual(changes, [PROGRAM, SNAPSHOT, VM, "atoll-runner", "atoll-node"])

    def test_offline_upgrade_without_the_installed_vm_package_changes_nothing(self):
        self.add_installed_vm()
        copy = self.copy_of_release()
        (copy / VM).unlink()

        result = self.upgrade("0.3.0", copy)

        self.assert_refused(result, "--with-vm download")
        self.assertEqual(result.stdout, "")

    def test_modified_file_is_refused(self):
        with serve(self.release, replaced={SNAPSHOT: b"other"}) as url:
            self.assert_refused(self.download(url), f"{SNAPSHOT} does not match its signed checksum")

    def test_interrupted_download_is_refused(self):
        with serve(self.release, interrupted=[PROGRAM]) as url:
            self.assert_refused(self.download(url), "cannot download")

    def test_release_signed_with_another_key_is_refused(self):
        copy = self.copy_of_release()
        self.sign(self.other_key, copy).check_returncode()

        self.assert_refused(self.download(copy), "is not signed by this release's key")

    def test_modified_checksums_and_empty_signature_are_refused(self):
        for name, content in [("SHA256SUMS", b"0  " + PROGRAM.encode()), ("SHA256SUMS.sig", b"")]:
            with self.subTest(name), serve(self.release, replaced={name: content}) as url:
                self.assert_refused(self.download(url), "is not signed by this release's key")

    def test_other_version_with_a_valid_signature_is_refused(self):
        copy = self.copy_of_release()
        sums = copy / "SHA256SUMS"
        sums.write_text(sums.read_text().replace(f"_{VERSION}_", "_0.0.1_"))
        run("openssl", "dgst", "-sha256", "-sign", self.key, "-out", copy / "SHA256SUMS.sig", sums, check=True)

        self.assert_refused(self.download(copy), f"has no {PROGRAM}")

    def test_truncated_script_does_nothing(self):
        script = (self.release / "install.sh").read_text().rstrip()
        for length in [*range(0, len(script), 23), *range(script.rindex("main"), len(script))]:
            result = run("sh", "-s", "--", "--help", input=script[:length])
            self.assertEqual(result.stdout, "")
            self.assertRegex(result.stderr, "^$|[Ss]yntax error|unexpected EOF")
        self.assertIn("Usage:", run("sh", "-s", "--", "--help", input=script).stdout)

    def test_missing_location_is_explained(self):
        script = (self.release / "install.sh").read_text()

        self.assert_refused(run("sh", "-s", "download", self.saved, input=script), "pass --from")

    def test_private_key_in_the_release_and_unusable_url_are_refused(self):
        copy = self.copy_of_release()

        self.assert_refused(self.sign(self.key, copy, "http://127.0.0.1/it's"), "without a query, quotes or spaces")
        self.assert_refused(self.sign(shutil.copy(self.key, copy), copy), "keep the signing key outside")
