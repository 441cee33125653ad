"""Prints which pairs of TCP sockets can listen on one port. Every kernel must print the same."""

import errno
import itertools
import socket

ADDRESSES = ["0.0.0.0", "127.0.0.1", "127.0.0.2", "::"]
OPTIONS = [[], ["SO_REUSEADDR"], ["SO_REUSEADDR", "SO_REUSEPORT"]]


def create(address, options):
    server = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    for option in options:
        server.setsockopt(socket.SOL_SOCKET, getattr(socket, option), 1)
    return server


for a, b, options, listens_early in itertools.product(ADDRESSES, ADDRESSES, OPTIONS, [True, False]):
    with create(a, options) as first, create(b, options) as second:
        first.bind((a, 4000))
        if listens_early:
            first.listen()
        try:
            call = "bind"
            second.bind((b, 4000))
            call = "listen"
            first.listen()
            second.listen()
            result = "ok"
        except OSError as error:
            result = errno.errorcode[error.errno]
        print(a, b, options, listens_early, call, result)

# A server can restart while its old connections remain.
with socket.create_server(("127.0.0.1", 4001)) as server, socket.create_connection(("127.0.0.1", 4001)):
    accepted, _ = server.accept()
    server.close()
    socket.create_server(("0.0.0.0", 4001)).close()
