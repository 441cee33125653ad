"""Enables an x86 hardware watchpoint as gdb does. That must either take effect or fail."""

import ctypes
import os
import signal

TRACEME, PEEKUSER, POKEUSER = 0, 3, 6
DR0, DR7, WATCH_WRITES = 848, 904, 0x10001

ptrace = ctypes.CDLL(None).ptrace
ptrace.argtypes = [ctypes.c_long] * 4
pid = os.fork()
if not pid:
    ptrace(TRACEME, 0, 0, 0)
    signal.raise_signal(signal.SIGTRAP)
assert os.WIFSTOPPED(os.wait()[1])
try:
    ptrace(POKEUSER, pid, DR0, id(pid))
    assert ptrace(POKEUSER, pid, DR7, WATCH_WRITES) == -1 or ptrace(PEEKUSER, pid, DR7, 0) == WATCH_WRITES
finally:
    os.kill(pid, signal.SIGKILL)
