"""Commits the number in a request's path, as in /sqlite/7 or /postgres/7, and writes a log that it never syncs."""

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
        rows = databases[name](f"insert into numbers values ({int(number)})" if number else "select * from numbers")
        body = "".join(f"{row}\n" for row in rows).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


http.server.HTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
