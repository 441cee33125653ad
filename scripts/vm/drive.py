#!/usr/bin/env python3
"""Runs a script in the virtual machine through its serial console, which logs root in by itself.

    drive.py [-t SECONDS] [--after TEXT] FOLDER SCRIPT...

Waits for the guest's shell (booting takes a minute or two), sends the scripts' text as one, prints what comes, and ends with its
exit status."""

import argparse
import base64
import codecs
import os
import re
import select
import socket
import sys
import time


class Console:
    """What the guest has written so far, and a way to type."""

    def __init__(self, path: str, deadline: float) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(path)
        self.decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self.deadline = deadline
        self.seen = ""

    def read(self) -> None:
        if select.select([self.socket], [], [], 1)[0]:
            chunk = self.socket.recv(65536)
            if not chunk:
                sys.exit("the guest's console closed")
            self.seen += self.decoder.decode(chunk).replace("\r", "")

    def wait_for(self, pattern: str, knock: bytes = b"", shown_from: int | None = None) -> re.Match[str]:
        """Types `knock` every 5 s until the pattern comes; prints whole lines that come before it."""
        knocked = 0.0
        while True:
            found = re.search(pattern, self.seen)
            if shown_from is not None:
                end = found.start() if found else max(shown_from, self.seen.rfind("\n") + 1)
                print(self.seen[shown_from:end], end="", flush=True)
                shown_from = max(shown_from, end)
            if found:
                return found
            if "Kernel panic" in self.seen:
                sys.exit("\nthe guest's kernel has stopped")
            if time.monotonic() > self.deadline:
                sys.exit("\ntimed out waiting for output from the guest")
            if knock and time.monotonic() - knocked > 5:
                self.socket.sendall(knock)
                knocked = time.monotonic()
            self.read()


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("-t", "--timeout", type=float, default=300)
    parser.add_argument("--after", metavar="TEXT", help="wait until the console prints this text")
    parser.add_argument("folder")
    parser.add_argument("script", nargs="+")
    arguments = parser.parse_args()
    script = "\n".join(open(path, encoding="utf-8").read() for path in arguments.script)
    console = Console(os.path.join(arguments.folder, "console.sock"), time.monotonic() + arguments.timeout)
    if arguments.after:
        console.wait_for(re.escape(arguments.after))
    mark = f"{os.getpid()}x{int(time.time())}"
    # What is typed is echoed, and is not what is waited for: the shell puts the halves together.
    console.wait_for(f"rea-dy{mark}", knock=f"\nstty -echo; PS1=; echo rea-''dy{mark}\n".encode())
    text = "\n".join(re.findall(".{1,76}", base64.b64encode(script.encode()).decode()))
    run = f"echo be-''gin{mark}; bash /run/drive.sh </dev/null; echo en-''d{mark} $?"
    console.socket.sendall(f"base64 -d >/run/drive.sh <<'E'\n{text}\nE\n{run}\n".encode())
    begun = console.wait_for(f"be-gin{mark}\n").end()
    return int(console.wait_for(rf"en-d{mark} (\d+)\n", shown_from=begun).group(1))


if __name__ == "__main__":
    sys.exit(main())
