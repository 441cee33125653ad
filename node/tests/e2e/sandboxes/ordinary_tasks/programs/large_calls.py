"""Checks large reads and writes, then allocates 2 GiB in one system call. In 1 GiB, only that process ends.

Usage: large_calls.py [read|zero|random|fallocate]...
"""

import os
import signal
import sys
import tempfile

SIZE = 2 << 30

with tempfile.TemporaryFile(buffering=0) as file:
    data = bytes(range(251)) * 140_000
    assert file.write(data) == os.pwrite(file.fileno(), data, 7) == len(data)
    assert os.pread(file.fileno(), 2 * len(data), 7) == data
    file.seek(0)
    assert file.read(2 * len(data)) == data[:7] + data

    file.truncate(SIZE)
    calls = {
        "read": lambda: os.read(file.fileno(), SIZE),
        "zero": lambda: os.read(os.open("/dev/zero", os.O_RDONLY), SIZE),
        "random": lambda: os.urandom(SIZE),
        "fallocate": lambda: os.posix_fallocate(os.memfd_create("large"), 0, SIZE),
    }
    for name in sys.argv[1:]:
        if not os.fork():
            calls[name]()
            os._exit(0)
        assert os.waitstatus_to_exitcode(os.wait()[1]) == -signal.SIGKILL, name
