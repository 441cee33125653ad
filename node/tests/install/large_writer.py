"""Like writer.py, but each commit also changes a large table. It serves only after an integrity check has passed."""

import http.server
import json
import random
import sqlite3
import subprocess
import sys
import uuid
from pathlib import Path

# About 12 MB, so that the table is saved as patches.
ROWS = 12_000


def sqlite(path):
    db = sqlite3.connect(path, isolation_level=None)
    db.execute("pragma journal_mode = wal").fetchall()
    db.execute("pragma wal_autocheckpoint = 20").fetchall()
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]

    def run(script, query):
        db.executescript(script)
        return db.execute(query).fetchall()[0][0]

    return run


def postgres(programs):
    if not Path("data").exists():
        subprocess.run([f"{programs}/initdb", "--no-sync", "--no-locale", "--data-checksums", "data"], check=True)
    # After a failover, the process IDs in these files can belong to other processes.
    for lock in ("data/postmaster.pid", "/tmp/.s.PGSQL.5432.lock"):
        Path(lock).unlink(missing_ok=True)
    options = "-k /tmp -c shared_buffers=1MB -c checkpoint_timeout=30"
    subprocess.run([f"{programs}/pg_ctl", "start", "-D", "data", "-o", options], check=True)
    command = [f"{programs}/psql", "-qAt", "-v", "ON_ERROR_STOP=1", "-h", "/tmp", "postgres"]
    psql = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(script, query):
        print(f"{script} {query};", file=psql.stdin, flush=True)
        return int(psql.stdout.readline())

    return run


run = {"sqlite": sqlite, "postgres": postgres}[sys.argv[1]](sys.argv[2])
PADDING = "x" * 1000
COUNT = "select count(*) from commits"
SCHEMA = f"""
    create table if not exists commits (account int);
    create table if not exists accounts as
        with recursive ids(id) as (select 1 union all select id + 1 from ids where id < {ROWS})
        select id, 0 as balance, '{PADDING}' as padding from ids;
    create unique index if not exists by_id on accounts (id);
    create index if not exists by_account on commits (account);"""
# This reads every row by a scan and through the index, for which PostgreSQL verifies the page checksums.
INTACT = f"""
    select count(*) from accounts a
    where balance = (select count(*) from commits where account = a.id)
        and '{PADDING}' = (select padding from accounts b where b.id = a.id)"""
assert run(SCHEMA, INTACT) == ROWS
PROCESS = f"{uuid.uuid4().hex} recovered {run('', COUNT)}"


class Handler(http.server.BaseHTTPRequestHandler):
    timeout = 1

    def do_GET(self):
        account = random.randint(1, ROWS)
        script = f"""begin;
            update accounts set balance = balance + 1 where id = {account};
            insert into commits values ({account});
            commit;"""
        body = json.dumps([PROCESS, run(script, COUNT)])
        self.wfile.write(f"HTTP/1.0 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


http.server.HTTPServer(("", 8000), Handler).serve_forever()
