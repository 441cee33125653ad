"""Runs in a sandbox. Each request commits a row over one database connection, and returns the number of rows."""

import http.server
import json
import sqlite3
import subprocess
import sys
import uuid

PROCESS = uuid.uuid4().hex


def sqlite(path):
    db = sqlite3.connect(path, isolation_level=None)
    # By default, SQLite does not sync the deletion of its journal, so a power cut can undo the last commit.
    db.execute("pragma synchronous = extra")
    db.execute("create table if not exists t (n)")

    def commit():
        db.execute("insert into t values (1)")
        return db.execute("select count(*) from t").fetchone()[0]

    return commit


def postgres(programs):
    subprocess.run([f"{programs}/initdb", "--no-sync", "--no-locale", "--wal-segsize=1", "data"], check=True)
    subprocess.run([f"{programs}/pg_ctl", "start", "-D", "data", "-o", "-k /tmp"], check=True)
    command = [f"{programs}/psql", "-qAt", "-v", "ON_ERROR_STOP=1", "-h", "/tmp", "postgres"]
    psql = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    print("create table t (n int);", file=psql.stdin, flush=True)

    def commit():
        print("insert into t values (1); select count(*) from t;", file=psql.stdin, flush=True)
        return int(psql.stdout.readline())

    return commit


commit = {"sqlite": sqlite, "postgres": postgres}[sys.argv[1]](sys.argv[2])


class Handler(http.server.BaseHTTPRequestHandler):
    # A move does not close the connections that it breaks.
    timeout = 1

    def do_GET(self):
        body = json.dumps([PROCESS, commit()])
        self.wfile.write(f"HTTP/1.0 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


http.server.HTTPServer(("", 8000), Handler).serve_forever()
