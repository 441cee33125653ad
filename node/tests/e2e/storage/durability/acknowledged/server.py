"""Commits the number in a request's path, as in /sqlite/7 or /postgres/7, and writes a log that it never syncs.

On a WebSocket, an empty message triggers the commit, and a message acknowledges it.
"""

import base64
import hashlib
import http.server
import sqlite3
import subprocess
from pathlib import Path

PROGRAMS = Path("/opt/postgresql/bin")


def start_postgres():
    if not Path("data").exists():
        subprocess.run([PROGRAMS / "initdb", "--no-locale", "--data-checksums", "data"], check=True)
    # After a failover, the process IDs in these files can belong to other processes.
    for lock in ("data/postmaster.pid", "/tmp/.s.PGSQL.5432.lock"):
        Path(lock).unlink(missing_ok=True)
    subprocess.run([PROGRAMS / "pg_ctl", "start", "-D", "data", "-o", "-k /tmp -c shared_buffers=1MB"], check=True)
    command = [PROGRAMS / "psql", "-qAt", "-v", "ON_ERROR_STOP=1", "-h", "/tmp", "postgres"]
    psql = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(statement):
        print(f"{statement}; select 'done';", file=psql.stdin, flush=True)
        return [int(line) for line in iter(psql.stdout.readline, "done\n")]

    return run


def start_sqlite():
    database = sqlite3.connect("rows.db", isolation_level=None)
    database.execute("pragma journal_mode = wal")
    return lambda statement: [number for (number,) in database.execute(statement)]


databases = {"sqlite": start_sqlite()} | ({"postgres": start_postgres()} if PROGRAMS.exists() else {})
for run in databases.values():
    run("create table if not exists numbers (number int)")


class Handler(http.server.BaseHTTPRequestHandler):
    timeout = 5

    def do_GET(self):
        with Path("access.log").open("a") as log:
            print(self.path, file=log)
        _, name, number = self.path.split("/")
        key = self.headers["sec-websocket-key"]
        if key:
            self.accept_websocket(key)
        rows = databases[name](f"insert into numbers values ({int(number)})" if number else "select * from numbers")
        if key:
            self.wfile.write(b"\x81\x0cdone-writing")
            return
        body = "".join(f"{row}\n" for row in rows).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def accept_websocket(self, key):
        accept = base64.b64encode(hashlib.sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest())
        self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n")
        self.wfile.write(b"sec-websocket-accept: " + accept + b"\r\n\r\n")
        # The header and the mask of the empty message.
        self.rfile.read(6)


http.server.HTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
