"""Shares files in the working directory with other sandboxes.

Usage: shared_files.py append|create|count|sqlite WRITERS [JOURNAL_MODE]    waits for the other writers, and writes
       shared_files.py hold                                                 takes locks in a background process
       shared_files.py probe                                                prints the locks that it cannot take
"""

import contextlib
import fcntl
import os
import sqlite3
import struct
import sys
import time
import uuid

NAME = uuid.uuid4().hex
FLOCK = "hhqqi4x"


def wait_for_writers(task, writers):
    os.mkdir(f"{task}.{NAME}")
    while sum(name.startswith(f"{task}.") for name in os.listdir()) < int(writers):
        time.sleep(0.001)


def append(writers):
    fd = os.open("lines", os.O_RDWR | os.O_APPEND)
    wait_for_writers("append", writers)
    for number in range(5000):
        line = f"{NAME} {number}\n".encode()
        os.writev(fd, [line[:9], line[9:]])
        assert os.pread(fd, len(line), os.lseek(fd, 0, os.SEEK_CUR) - len(line)) == line


def create(writers):
    wait_for_writers("create", writers)
    for number in range(500):
        with open(f"new-{number}", "a") as file:
            file.write("x")


def count(writers):
    """Increments one counter under each kind of lock."""
    wait_for_writers("count", writers)
    for lock, path, flags in [(fcntl.flock, ".", os.O_RDONLY), (fcntl.lockf, "lock", os.O_WRONLY)]:
        for _ in range(200):
            fd = os.open(path, flags)
            lock(fd, fcntl.LOCK_EX)
            size = os.path.getsize(lock.__name__)
            time.sleep(0.0001)
            os.truncate(lock.__name__, size + 1)
            os.close(fd)


def sqlite(writers, mode):
    db = sqlite3.connect(mode, timeout=60, isolation_level=None)
    db.execute("pragma synchronous = off")
    wait_for_writers(mode, writers)
    for _ in range(200):
        db.execute("update t set n = n + 1")
        time.sleep(0.0001)


def hold():
    ready, notify = os.pipe()
    if os.fork():
        os.close(notify)
        print(os.read(ready, 16).decode())
        return
    os.setsid()
    for stream in range(3):
        os.dup2(os.open(os.devnull, os.O_RDWR), stream)
    fcntl.flock(os.open("lock", os.O_RDONLY), fcntl.LOCK_EX)
    fcntl.flock(os.open(".", os.O_RDONLY), fcntl.LOCK_SH)
    fd = os.open("lock", os.O_RDWR)
    # The last lock must fill the gaps between the first two.
    for length, start in [(1, 12), (1, 15), (30, 0)]:
        fcntl.lockf(fd, fcntl.LOCK_SH, length, start)
    fcntl.lockf(fd, fcntl.LOCK_EX, 10)
    fcntl.lockf(fd, fcntl.LOCK_UN, 10, 20)
    os.write(notify, str(os.getpid()).encode())
    time.sleep(3600)


def probe():
    for mode, operation, kind in [("read", fcntl.LOCK_SH, fcntl.F_RDLCK), ("write", fcntl.LOCK_EX, fcntl.F_WRLCK)]:
        for name, path in [("file", "lock"), ("directory", ".")]:
            fd = os.open(path, os.O_RDONLY)
            try:
                fcntl.flock(fd, operation | fcntl.LOCK_NB)
            except BlockingIOError:
                print(f"{mode}-{name}", end=" ")
            os.close(fd)
        for start in (0, 10, 20):
            with open("lock", "r+") as file:
                request = struct.pack(FLOCK, kind, os.SEEK_SET, start, 10, 0)
                found, _, found_start, length, _ = struct.unpack(FLOCK, fcntl.fcntl(file, fcntl.F_GETLK, request))
                with contextlib.suppress(BlockingIOError):
                    fcntl.fcntl(file, fcntl.F_SETLK, request)
                    assert found == fcntl.F_UNLCK
                    continue
                assert found != fcntl.F_UNLCK and (found_start, length) == (start, 10)
                print(f"{mode}-{start}", end=" ")


globals()[sys.argv[1]](*sys.argv[2:])
