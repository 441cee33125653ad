"""Types seeded random input into terminals, and prints the results. Every kernel must print the same.

Usage: line_discipline.py [NUMBER_OF_SEEDS]
"""

import contextlib
import fcntl
import os
import random
import select
import sys
import termios

INPUT_FLAGS = ["ICRNL", "INLCR", "IGNCR", "ISTRIP", "IXON", "IXANY"]
LOCAL_FLAGS = ["ICANON", "ISIG", "IEXTEN", "NOFLSH", "ECHO", "ECHOE", "ECHOK", "ECHOKE", "ECHOCTL", "ECHONL"]
IUTF8 = 0o40000
KEYS = "abc_ ;é€\t\n\r\0\x01\x04\x11\x12\x15\x16\x17\x7f\x7f"
SIGNAL_KEYS = "\x03\x1a\x1c"


def drain(fd, size=4096):
    reads = []
    with contextlib.suppress(BlockingIOError):
        while True:
            reads.append(os.read(fd, size))
    return reads


def type_and_wait(master, keys, marker):
    """Linux processes input in the background, so this waits for the echo of a marker."""
    os.write(master, keys.encode() + marker)
    echo = b""
    while marker not in echo:
        assert select.select([master], [], [], 10)[0], f"the echo of {keys!r} ended after {echo!r}"
        echo += os.read(master, 4096)
    return echo


def session(rng, master, replica):
    mode = termios.tcgetattr(replica)
    for index, names in [(0, INPUT_FLAGS), (3, LOCAL_FLAGS)]:
        mode[index] ^= sum(getattr(termios, name) for name in names if rng.random() < 0.2)
    mode[0] |= rng.choice([0, IUTF8])
    mode[6][termios.VEOL] = rng.choice([b"\0", b";"])
    termios.tcsetattr(replica, termios.TCSANOW, mode)
    yield mode[0], mode[3]
    # gVisor miscounts the width of an erased tab if a carriage return was echoed within the line.
    alphabet = KEYS if mode[3] & termios.ECHOCTL else KEYS.replace("\t", "")
    for step in range(6):
        keys = "".join(rng.choices(alphabet, k=rng.randrange(16)))
        if not mode[3] & termios.ECHO:
            os.write(master, keys.encode())
            yield keys, b"".join(drain(replica))
            continue
        # A signal discards the echoes that are still in transit, so it comes first.
        keys = rng.choice([*SIGNAL_KEYS, *[""] * 6]) + keys
        yield keys, type_and_wait(master, keys, b"%d" % step)
        # This also waits until Linux has finished with the input.
        mode[3] ^= termios.ICANON if rng.random() < 0.15 else 0
        termios.tcsetattr(replica, termios.TCSANOW, mode)
        yield fcntl.ioctl(replica, termios.FIONREAD, bytes(4)), bool(select.select([replica], [], [], 0)[0])
        if step == 5 or rng.random() < 0.3:
            yield drain(replica, rng.choice([3, 4096]))


for seed in range(int(sys.argv[1]) if sys.argv[1:] else 100):
    master, replica = os.openpty()
    os.set_blocking(replica, False)
    for result in session(random.Random(seed), master, replica):
        print(f"seed {seed}: {result!a}")
    os.close(master)
    os.close(replica)
