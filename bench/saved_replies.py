#!/usr/bin/env python3
"""Measures what it costs to save writes before replies, on three gVisor nodes. Prints a column for each binary.

sudo bench/saved_replies.py target/release/atoll OLDER_ATOLL
"""

import argparse
import itertools
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from dev_cluster import Client, Cluster, dev_cluster, wait_until
from gvisor_project import PROJECT

SAMPLES = 40
FILES = 100_000
COMMIT_CLIENTS, COMMIT_S = 32, 5
UPLOAD_MIB = 1024
WRITERS = 100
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
# Prints the longest gap between two readings of the clock, while it appends a line every 100 ms.
LONGEST_FREEZE = """
import time
longest = 0
for tick in range(10_000):
    before = time.monotonic()
    time.sleep(0.001)
    longest = max(longest, time.monotonic() - before)
    if tick % 100 == 0:
        print(tick, file=open("file", "a"))
print(round(longest * 1000))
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


def upload(client: Client, sandbox: Any) -> str:
    head = b'--end\r\ncontent-disposition: form-data; name="file"; filename="file"\r\n\r\n'
    body = itertools.chain([head], itertools.repeat(b"x" * (1 << 20), UPLOAD_MIB), [b"\r\n--end--\r\n"])
    headers = {"Authorization": f"Bearer {client.key}", "Content-Type": "multipart/form-data; boundary=end"}
    started = time.monotonic()
    with closing(client.connect()) as connection:
        connection.request("POST", f"/toolbox/{sandbox['id']}/files/upload?path=large", body, headers)
        assert connection.getresponse().status == 200
    replied = time.monotonic()
    client.api("POST", f"/sandbox/{sandbox['id']}/backup")
    return f"{replied - started:.1f} s; {time.monotonic() - started:.1f} s"


def p99_of_writers(client: Client, sandboxes: list[Any], seconds: int) -> str:
    """Each sandbox appends a line once a second."""

    def write(number: int) -> list[float]:
        times, start = [], time.monotonic() + number / len(sandboxes)
        while (now := time.monotonic()) < start + seconds:
            time.sleep((start - now) % 1)
            started = time.monotonic()
            client.run(sandboxes[number], "echo line >> file")
            times.append(time.monotonic() - started)
        return times

    with ThreadPoolExecutor(len(sandboxes)) as pool:
        times = list(itertools.chain(*pool.map(write, range(len(sandboxes)))))
    return f"{statistics.quantiles(times, n=100, method='inclusive')[98] * 1000:.0f} ms ({len(times) / seconds:.0f}/s)"


def many_writers(cluster: Cluster, seconds: int) -> Iterator[tuple[str, str]]:
    client = cluster.client(0)
    sandboxes = [client.create() for _ in range(WRITERS)]
    for sandbox in sandboxes:
        client.run(sandbox, "echo line >> file")

    def terms() -> int:
        return sum(group["term"] for group in client.api("GET", "/cluster")["groups"])

    def age_s(sandbox: Any) -> float:
        return time.time() - datetime.fromisoformat(client.get(sandbox)["backupCreatedAt"]).timestamp()

    time.sleep(5)
    cpu_before = cluster.cpu_seconds()
    time.sleep(10)
    yield f"CPU use of {WRITERS} idle sandboxes and their nodes", f"{(cluster.cpu_seconds() - cpu_before) / 10:.1%}"
    yield "One sandbox appends once a second: p99", p99_of_writers(client, sandboxes[:1], 30)
    terms_before = terms()
    yield f"{WRITERS} sandboxes do: p99", p99_of_writers(client, sandboxes, seconds)
    for sandbox in sandboxes:
        client.api("POST", f"/sandbox/{sandbox['id']}/backup")
    for sandbox in sandboxes:
        client.run(sandbox, "setsid bash -c 'while sleep 1; do echo line >> file; done' </dev/null >/dev/null 2>&1 &")
    ages = []
    for _ in range(seconds):
        time.sleep(1)
        ages.append(age_s(sandboxes[0]))
    yield f"{WRITERS} background writers: oldest restore point of one", f"{max(ages):.1f} s"
    yield "Elections meanwhile", str(terms() - terms_before)
    stored = sum(
        blob.stat().st_size for node in cluster.nodes for blob in Path(node["data_dir"]).glob("store/blobs/*/*")
    )
    yield "Blobs on all nodes afterwards", f"{stored >> 20} MiB"


def measure(atoll: str, seconds: int) -> dict[str, str]:
    with dev_cluster(atoll, 3, runtime="gvisor") as cluster:
        client = cluster.client(0)
        sandbox, server = client.create(), client.create(public=True)
        rows = dict(commands(client, sandbox, ""))
        rows.update(previews(client, server))
        rows[f"An upload of {UPLOAD_MIB} MiB; with a backup"] = upload(client, server)
        client.delete(server)
        server = client.create()
        rows["Installing, building and testing a Node.js project"] = median_ms(lambda: client.run(server, PROJECT), 1)
        client.delete(server)
        rows[f"A command that writes {FILES:,} files"] = median_ms(
            lambda: client.run(sandbox, f"python3 -c '{WRITE_FILES}'"), 1
        )
        rows.update(commands(client, sandbox, f", beside {FILES:,} files"))
        rows[f"Longest freeze beside {FILES:,} files"] = client.run(sandbox, f"python3 -c '{LONGEST_FREEZE}'") + " ms"
    if seconds:
        with dev_cluster(atoll, 3, runtime="gvisor") as cluster:
            rows.update(many_writers(cluster, seconds))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs="+")
    parser.add_argument(
        "--seconds", type=int, default=60, help=f"how long {WRITERS} sandboxes write; 0 skips those rows"
    )
    arguments = parser.parse_args()
    columns = [measure(atoll, arguments.seconds) for atoll in arguments.binaries]
    for row in columns[0]:
        print("|", " | ".join([row, *(column[row] for column in columns)]), "|")


if __name__ == "__main__":
    main()
