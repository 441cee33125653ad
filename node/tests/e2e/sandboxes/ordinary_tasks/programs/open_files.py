"""Keeps a file open in a background process, to use it after the sandbox's memory was saved and restored.

Usage: open_files.py database|log|logs|deleted_pipe|terminal|listener    starts the process
       open_files.py use                                                 makes it use its file, and prints the result
"""

import itertools
import os
import socket
import sqlite3
import sys

ADDRESS = "\0open-files"


def database():
    connection = sqlite3.connect("db", isolation_level=None)
    connection.execute("create table t (n)")
    original = os.stat("db")
    while True:
        yield connection.execute("select count(*) from t").fetchone()[0]
        connection.execute("insert into t values (1)")
        assert os.path.samestat(original, os.stat("db"))
        # A new file must not get the inode number that the database has kept.
        for number in range(50):
            with open(f"other-{number}", "w") as other:
                assert not os.path.samestat(original, os.fstat(other.fileno()))


def log():
    with open("log", "a") as file:
        for count in itertools.count():
            print(count, file=file, flush=True)
            yield count


def logs():
    files = {}
    for name in "abcd":
        os.mkdir(name)
        files[name] = os.open(f"{name}/log", os.O_WRONLY | os.O_CREAT)
    for count in itertools.count():
        for name, fd in files.items():
            os.write(fd, name.encode())
        yield count


def deleted_pipe():
    os.mkdir("jobs")
    os.mkfifo("jobs/pipe")
    pipe = os.open("jobs/pipe", os.O_RDWR)
    os.unlink("jobs/pipe")
    os.rmdir("jobs")
    for count in itertools.count():
        os.write(pipe, b"token")
        yield count
        assert os.read(pipe, 9) == b"token"


def terminal():
    master, replica = os.openpty()
    for count in itertools.count():
        os.write(master, b"one\ntwo\nthr")
        yield count
        os.write(master, b"ee\n")
        text = b""
        while not text.endswith(b"ee\n"):
            text += os.read(replica, 99)
        assert text == b"one\ntwo\nthree\n", text


def listener():
    server = socket.create_server(("127.0.0.1", 8000))
    for count in itertools.count():
        for port in range(10000, 10030):
            with socket.create_connection(server.getsockname(), timeout=5, source_address=("", port)) as client:
                # The side that closes first stays in TIME_WAIT.
                server.accept()[0].close()
                assert client.recv(1) == b""
        yield count


def serve(server, steps):
    os.setsid()
    for fd in range(3):
        os.dup2(os.open(os.devnull, os.O_RDWR), fd)
    while True:
        with server.accept()[0] as client:
            try:
                result = next(steps)
            except Exception as error:
                result = error
            client.sendall(repr(result).encode())


with socket.socket(socket.AF_UNIX) as channel:
    if sys.argv[1] == "use":
        channel.connect(ADDRESS)
        print(channel.recv(4096).decode())
    else:
        steps = {use.__name__: use for use in (database, log, logs, deleted_pipe, terminal, listener)}[sys.argv[1]]()
        channel.bind(ADDRESS)
        channel.listen()
        next(steps)
        if not os.fork():
            serve(channel, steps)
        os._exit(0)
