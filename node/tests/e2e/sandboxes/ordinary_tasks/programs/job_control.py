"""Checks signals, background jobs, hangups and flow control on terminals."""

import os
import pty
import select
import signal
import termios
import time
import tty
import unittest
from pathlib import Path

TIMEOUT_S = 10


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


def has_exited(pid):
    try:
        return ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return True


class Terminal(unittest.TestCase):
    def start(self, *command):
        self.pid, master = pty.fork()
        if not self.pid:
            for name in ["SIGHUP", "SIGINT", "SIGTSTP", "SIGTTIN", "SIGTTOU"]:
                signal.signal(signal.Signals[name], signal.SIG_DFL)
            os.execvpe(command[0], command, {"PATH": os.defpath, "PS1": "ready>", "TERM": "dumb", "HISTFILE": ""})
        self.master = self.enterContext(os.fdopen(master, "r+b", 0))

    def type(self, keys, expected):
        self.master.write(keys)
        output = b""
        while expected not in output:
            self.assertTrue(select.select([self.master], [], [], TIMEOUT_S)[0], output)
            output += self.master.read(1)

    def start_shell(self):
        self.start("bash", "--norc", "-b")
        self.type(b"", b"ready>")

    def start_job(self):
        self.start_shell()
        self.type(b"sleep 60\n", b"\n")
        wait_until(lambda: Path(f"/proc/{os.tcgetpgrp(self.master.fileno())}/comm").read_text() == "sleep\n")
        return os.tcgetpgrp(self.master.fileno())

    def open_pair(self):
        return [self.enterContext(os.fdopen(fd, "r+b", 0)) for fd in os.openpty()]

    def test_interrupt_discards_unread_input(self):
        self.start_job()
        self.type(b"\nabc\x03", b"ready>")
        self.type(b"echo status $?\n", b"status 130")

    def test_suspended_job_continues(self):
        self.start_job()
        self.type(b"\x1a", b"Stopped")
        self.type(b"bg; jobs\n", b"Running")

    def test_background_jobs_are_stopped(self):
        for command in [b"cat &\n", b"stty -echo &\n", b"stty tostop; /bin/echo &\n"]:
            self.start_shell()
            self.type(command, b"Stopped")

    def test_program_without_a_shell_is_not_suspended(self):
        self.start("sh", "-c", "echo started; read line; echo got $line; read line")
        self.type(b"", b"started")
        self.type(b"\x1ait\n", b"got it")

    def test_hangup_ends_the_shell_and_its_job(self):
        job = self.start_job()
        self.master.close()
        wait_until(lambda: has_exited(job) and has_exited(self.pid))

    def test_foreground_job_ends_with_its_shell(self):
        job = self.start_job()
        os.kill(self.pid, signal.SIGKILL)
        wait_until(lambda: has_exited(job))

    def test_hangup_ends_reads_and_writes(self):
        master, replica = self.open_pair()
        master.close()
        self.assertRaises(OSError, replica.write, b"a")
        self.assertEqual(replica.read(1), b"")

    def test_read_times_out(self):
        _, replica = self.open_pair()
        tty.setraw(replica)
        mode = termios.tcgetattr(replica)
        for tenths in [0, 1]:
            mode[6][termios.VMIN], mode[6][termios.VTIME] = 0, tenths
            termios.tcsetattr(replica, termios.TCSANOW, mode)
            self.assertEqual(replica.read(1), b"")

    def test_output_stops_and_restarts(self):
        self.master, replica = self.open_pair()
        self.master.write(b"\x13held\n")
        self.assertEqual(replica.read(9), b"held\n")
        self.assertFalse(select.select([self.master], [], [], 0)[0])
        self.type(b"\x11", b"held")

    def test_long_line_is_truncated_but_many_lines_are_kept(self):
        master, replica = self.open_pair()
        master.write(b"a" * 5000 + b"\n")
        self.assertEqual(replica.read(8192), b"a" * 4095 + b"\n")
        lines = [b"%099d\n" % number for number in range(60)]
        master.write(b"".join(lines))
        self.assertEqual([replica.read(8192) for _ in lines], lines)


signal.alarm(6 * TIMEOUT_S)
unittest.main()
