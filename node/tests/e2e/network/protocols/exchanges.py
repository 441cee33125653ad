"""Usage: exchanges.py URL HOST. Sends HTTP exchanges to server.js, and prints their results as JSON."""

import contextlib
import json
import socket
import sys
import uuid
from http.client import HTTPException, HTTPResponse
from urllib.parse import urlsplit

URL, HOST = urlsplit(sys.argv[1]), sys.argv[2]
CHUNKED = "Transfer-Encoding: chunked"


def send(line, *headers, body=b""):
    connection = socket.create_connection((URL.hostname, URL.port), timeout=60)
    head = "\r\n".join([f"{line} HTTP/1.1", f"Host: {HOST}", "Connection: close", *headers, "", ""])
    # Only a direct client has to cope with a failed write.
    with contextlib.suppress(ConnectionError if HOST == "localhost" else ()):
        connection.sendall(head.encode() + body)
    return connection


def begin(connection):
    response = HTTPResponse(connection)
    response.begin()
    return response


def result(connection):
    with connection, begin(connection) as response:
        return f"{response.status} {response.read().decode()}"


def early_response():
    body = bytes(2_000_000)
    return sorted({result(send("POST /reject", f"Content-Length: {len(body)}", body=body)) for _ in range(8)})


def continue_accepted():
    connection = send("POST /echo", "Expect: 100-continue", "Content-Length: 2")
    with connection.makefile("rb") as lines:
        status = lines.readline().split()[1].decode()
        while lines.readline().strip():
            pass
    connection.sendall(b"ab")
    return f"{status} {result(connection)}"


def continue_rejected():
    return result(send("POST /reject", "Expect: 100-continue", "Content-Length: 2"))


def request_trailers():
    return result(send("POST /request-trailers", CHUNKED, body=b"1\r\na\r\n0\r\nx-sum: 1\r\n\r\n"))


def response_trailers():
    with send("GET /response-trailers") as connection:
        return connection.makefile("rb").read().decode().split("\r\na\r\n0\r\n")[1].strip()


def client_half_close():
    connection = send("GET /after-eof")
    connection.shutdown(socket.SHUT_WR)
    return result(connection)


def server_half_close():
    return result(send("GET /until-close"))


def byte_range():
    response = begin(send("GET /range", "Range: bytes=2-4"))
    return f"{response.status} {response.headers['content-range']} {response.read().decode()}"


def slow_bodies():
    """Sends each chunk only after the previous one has come back."""
    connection = send("POST /echo", CHUNKED, body=b"1\r\na\r\n")
    response, received = begin(connection), b""
    for chunk in [b"1\r\nb\r\n", b"1\r\nc\r\n", b"0\r\n\r\n"]:
        received += response.read(1)
        connection.sendall(chunk)
    return (received + response.read()).decode()


def abort(line, *headers, body=b""):
    identity = f"x-id: {uuid.uuid4()}"
    with send(line, identity, *headers, body=body) as connection, begin(connection) as response:
        response.read(1)
    return result(send("GET /outcome", identity))


def aborted_upload():
    return abort("POST /echo", CHUNKED, body=b"1\r\na\r\n")


def aborted_download():
    return abort("GET /endless")


def truncated_response():
    return result(send("GET /truncated"))


results = {}
for exchange in [
    early_response,
    continue_accepted,
    continue_rejected,
    request_trailers,
    response_trailers,
    client_half_close,
    server_half_close,
    byte_range,
    slow_bodies,
    aborted_upload,
    aborted_download,
    truncated_response,
]:
    try:
        results[exchange.__name__] = exchange()
    except (OSError, HTTPException) as error:
        results[exchange.__name__] = type(error).__name__
print(json.dumps(results))
