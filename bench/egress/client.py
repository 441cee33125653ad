"""Runs in a sandbox and prints median latencies in milliseconds. Arguments: the host, and its CA in PEM format."""

import http.client
import json
import socket
import ssl
import statistics
import sys
import timeit
from collections.abc import Callable

HOST, CA = sys.argv[1:]
CONTEXT = ssl.create_default_context()
CONTEXT.load_verify_locations(cadata=CA)


def get(connection: http.client.HTTPConnection, size: int) -> None:
    # The last of the HTTP rules matches this path.
    connection.request("GET", f"/19/{size}")
    response = connection.getresponse()
    if (response.status, len(response.read())) != (200, size):
        sys.exit(f"unexpected response with status {response.status}")


def connect() -> http.client.HTTPSConnection:
    connection = http.client.HTTPSConnection(HOST, context=CONTEXT, timeout=60)
    get(connection, 1024)
    return connection


def median_ms(operation: Callable[[], object], count: int) -> float:
    return 1000 * statistics.median(timeit.repeat(operation, number=1, repeat=count))


reused, plain = connect(), http.client.HTTPConnection(HOST, timeout=60)
# The counts stay below the rate limits of the resolver and the log.
results = {
    "DNS lookup": median_ms(lambda: socket.gethostbyname(HOST), 20),
    "New HTTPS connection": median_ms(lambda: connect().close(), 15),
    "1 KiB request": median_ms(lambda: get(reused, 1024), 200),
    "16 MiB download": median_ms(lambda: get(reused, 16 << 20), 3),
    "The same without TLS": median_ms(lambda: get(plain, 16 << 20), 3),
}
print(json.dumps(results))
