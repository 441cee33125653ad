#!/usr/bin/env python3
"""Measures what it costs to save writes before replies, on three gVisor nodes. Prints a column for each binary.

sudo bench/saved_replies.py target/release/atoll OLDER_ATOLL
"""

import argparse
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

from dev_cluster import Client, dev_cluster, wait_until

SAMPLES = 40
FILES = 100_000
COMMIT_CLIENTS, COMMIT_S = 32, 5
SERVER = """
import http.server, sqlite3, threading
database, lock = sqlite3.connect("rows.db", check_same_thread=False), threading.Lock()
database.execute("pragma journal_mode = wal")
database.execute("create table rows (number)")
log = open("access.log", "a", buffering=1)
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1
    def do_GET(self):
        print(self.path, file=log)
        if self.path == "/commit":
            with lock, database:
                database.execute("insert into rows values (1)")
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()
http.server.ThreadingHTTPServer.request_queue_size = 64
http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
"""
WRITE_FILES = f"""
import os
for number in range({FILES}):
    os.makedirs(f"tree/{{number // 100}}", exist_ok=True) if number % 100 == 0 else None
    open(f"tree/{{number // 100}}/{{number}}", "w").write("x")
"""


def median_ms(action: Callable[[], object], samples: int = SAMPLES) -> str:
    times = []
    for _ in range(samples):
        started = time.perf_counter()
        action()
        times.append(time.perf_counter() - started)
    return f"{statistics.median(times) * 1000:.1f} ms"


def commands(client: Client, sandbox: Any, suffix: str) -> Iterator[tuple[str, str]]:
    def append_and_save() -> None:
        client.run(sandbox, "echo line >> file")
        client.api("POST", f"/sandbox/{sandbox['id']}/backup")

    append_and_save()
    yield f"A command that writes nothing{suffix}", median_ms(lambda: client.run(sandbox, "echo line"))
    yield f"A command that appends a line{suffix}", median_ms(lambda: client.run(sandbox, "echo line >> file"))
    yield f"The same, followed by a backup{suffix}", median_ms(append_and_save, SAMPLES // 4)


def previews(client: Client, sandbox: Any) -> Iterator[tuple[str, str]]:
    client.run(sandbox, f"setsid python3 -c '{SERVER}' </dev/null >/dev/null 2>&1 &")
    wait_until(lambda: client.preview(sandbox, 8000, "/") == "", "the server responds")
    host = urlsplit(client.api("GET", f"/sandbox/{sandbox['id']}/ports/8000/preview-url")["url"]).netloc

    def rate(path: str) -> float:
        count, started = 0, time.monotonic()
        with closing(client.connect()) as connection:
            while time.monotonic() < started + COMMIT_S:
                connection.request("GET", path, headers={"Host": host})
                response = connection.getresponse()
                assert response.read() == b"" and response.status == 200, response.status
                count += 1
        return count / (time.monotonic() - started)

    yield "A preview of a server that only logs", f"{1000 / rate('/'):.2f} ms"
    with ThreadPoolExecutor(COMMIT_CLIENTS) as pool:
        total = sum(pool.map(rate, ["/commit"] * COMMIT_CLIENTS))
    yield f"Commits through a preview, {COMMIT_CLIENTS} clients", f"{total:.0f}/s"


def measure(atoll: str) -> dict[str, str]:
    with dev_cluster(atoll, 3, runtime="gvisor") as cluster:
        client = cluster.client(0)
        sandbox, server = client.create(), client.create(public=True)
        rows = dict(commands(client, sandbox, ""))
        rows.update(previews(client, server))
        client.delete(server)
        client.run(sandbox, f"python3 -c '{WRITE_FILES}'")
        rows.update(commands(client, sandbox, f", beside {FILES:,} files"))
        return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs="+")
    columns = [measure(atoll) for atoll in parser.parse_args().binaries]
    for row in columns[0]:
        print("|", " | ".join([row, *(column[row] for column in columns)]), "|")


if __name__ == "__main__":
    main()
