"""Tests that downloads return what `cat` prints, and that searches cover whole lines."""

import json
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from sandbox_case import KEY, NODE, SandboxCase, client, main


class Reads(SandboxCase):
    @classmethod
    def setUpClass(cls):
        cls.create()
        headers = {"X-API-Key": KEY, "Content-Type": "application/json"}
        with urlopen(Request(f"{NODE}/e2b/v2/sandboxes/{cls.sandbox.id}/connect", b"{}", headers)) as response:
            cls.connection = json.load(response)
        cls.readers = [cls.sandbox.fs.download_file, client.v2.get(cls.sandbox.id).fs.read_bytes, cls.read_with_e2b]

    @classmethod
    def read_with_e2b(cls, path):
        headers = {
            "E2b-Sandbox-Id": cls.connection["sandboxID"],
            "E2b-Sandbox-Port": "49983",
            "X-Access-Token": cls.connection["envdAccessToken"],
        }
        with urlopen(Request(f"{NODE}/e2b/sandbox/files?{urlencode({'path': path})}", headers=headers)) as response:
            return response.read()

    def test_kernel_files(self):
        for path in ["/proc/version", "/proc/sys/kernel/hostname", "/sys/devices/system/cpu/possible"]:
            expected = self.shell(f"cat {path}").encode()
            for read in self.readers:
                with self.subTest(path=path, reader=read.__name__):
                    self.assertEqual(read(path), expected)

    def test_large_kernel_file(self):
        # The size of `cmdline` is reported as 0.
        start = "sleep 9999 $(for n in $(seq 12); do printf '%0100000d ' 0; done) >/dev/null 2>&1 &"
        path = self.shell(f"{start} until grep -qa ^sleep /proc/$!/cmdline; do :; done; printf /proc/$!/cmdline")
        size = int(self.shell(f"cat {path} | wc -c"))
        for read in self.readers:
            with self.subTest(reader=read.__name__):
                self.assertEqual(len(read(path)), size)

    def test_growing_log(self):
        self.shell("seq 50000 > /tmp/log")
        writer = self.shell("(for n in $(seq 50001 99999); do echo $n; sleep 0.01; done) >>/tmp/log 2>&1 & echo $!")
        contents = [read("/tmp/log") for read in self.readers]
        final = self.shell(f"kill {writer.strip()}; cat /tmp/log").encode()
        for content in contents:
            self.assertTrue(b"\n50000\n" in content and final.startswith(content), content[-100:])

    def test_word_at_the_end_of_a_long_line(self):
        line = "x" * 160_000 + " needle"
        self.sandbox.fs.upload_file(f"first\n{line}\nlast\n".encode(), "/tmp/search/bundle.js")
        matches = self.sandbox.fs.find_files("/tmp/search", "needle")
        self.assertEqual([(match.line, match.content == line) for match in matches], [(2, True)])


main()
