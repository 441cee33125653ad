"""Tests scp and sftp in an image with a working directory. OpenSSH's own SFTP server gives the expected results."""

import os
import re
import subprocess
import tempfile
import zlib
from pathlib import Path

from daytona.v0 import CreateSandboxFromImageParams, Image
from sandbox_case import SNAPSHOT, SandboxCase, main

OPTIONS = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", "BatchMode=yes"]
CONTENT = bytes(range(256)) * 2000
# sftp continues after a command that starts with `-` fails.
BATCHES = [
    (b"rename", b"put note a\nput whole b\nrename a b\nput note c\n-rename -l b c\n-rename none d"),
    (b"resume", b"put half a\nreput whole a\nget a back"),
    (b"links", b"put -p note a\nln a hard\nln -s a soft\n-ln -s a hard\nchown -h 1000 soft\nls -l hard\nget soft back"),
    (b"df", b"df"),
    (b"latin-1", b"put caf\xe9\nrename caf\xe9 th\xe9\nln -s th\xe9 l\xe9\nmkdir d\xe9\nls -1\nget th* back\nrm l\xe9"),
    (b"copy", b"put whole a\ncp a b\n-cp none c"),
    (b"attributes", b"put -p note a\nchmod 4751 a\n-chown 0 a\nls -l\nls -ln a\nmkdir d\nls -1a d"),
    (b"errors", b"put note a\n-get none\n-get /etc/shadow\n-put note a/b\n-mkdir a\n-rmdir a\n-rm .\n-cd a"),
]
DESCRIBE = "find . -mindepth 1 -printf '%p %y %m %n %l\\n' -type f -exec cksum {} \\; | sort | cat -v"


class OpenSsh(SandboxCase):
    @classmethod
    def setUpClass(cls):
        steps = ["RUN install -d -o daytona /workspace", "WORKDIR /workspace", "USER daytona"]
        cls.create(CreateSandboxFromImageParams(image=Image.base(SNAPSHOT).dockerfile_commands(steps)))
        directory = tempfile.TemporaryDirectory()
        cls.addClassCleanup(directory.cleanup)
        cls.local = Path(directory.name)
        _, _, port, destination = cls.sandbox.create_ssh_access().ssh_command.split()
        user, host = destination.split("@")
        (cls.local / "config").write_text("\n".join([*OPTIONS, f"Port={port}", f"User={user}", f"HostName={host}"]))
        files = {b"note": b"text", b"caf\xe9": b"coffee", b"whole": CONTENT, b"half": CONTENT[:300_000]}
        for name, content in files.items():
            (cls.local / os.fsdecode(name)).write_bytes(content)

    def run_client(self, program, *arguments, batch=b""):
        command = [program, "-F", "config", *arguments]
        ran = subprocess.run(command, cwd=self.local, input=batch, capture_output=True)
        self.assertEqual(ran.returncode, 0, ran)
        return (ran.stdout + ran.stderr).decode("latin-1")

    def test_scp_and_ssh_agree_on_paths(self):
        self.assertEqual(self.shell("pwd"), "/workspace\n")
        copies = [([], "a"), (["-O"], "b"), ([], "~/c"), (["-O"], "~/d"), ([], "~daytona/e")]
        for options, path in copies:
            self.run_client("scp", *options, "note", f"box:{path}")
        self.assertEqual(self.run_client("ssh", "box", "cat", *(path for _, path in copies)), "text" * len(copies))

    def run_batches(self, *options):
        """Runs each batch in its own directory. Returns the client's output, the remote files and the downloads."""
        script = b"".join(b"mkdir /tmp/sftp/%s\ncd /tmp/sftp/%s\n%s\n" % (name, name, batch) for name, batch in BATCHES)
        output = self.run_client("sftp", *options, "-b", "-", "box", batch=b"mkdir /tmp/sftp\n" + script)
        # The free space changes, so compare only the total.
        output = re.sub(r"(?m)^( *\d+) .*%$", r"\1", output)
        downloads = {path.name: zlib.crc32(path.read_bytes()) for path in (self.local / "back").iterdir()}
        for name in downloads:
            (self.local / "back" / name).unlink()
        return output, self.shell(f"cd /tmp/sftp; {DESCRIBE}; rm -r /tmp/sftp"), downloads

    def test_sftp_behaves_as_with_openssh(self):
        (self.local / "back").mkdir()
        expected = self.run_batches("-s", "/usr/lib/openssh/sftp-server")
        self.assertEqual(len(expected[2]), 3, expected)
        for actual_part, expected_part in zip(self.run_batches(), expected, strict=True):
            self.assertEqual(actual_part, expected_part)


main()
