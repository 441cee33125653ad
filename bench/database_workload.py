"""Runs in a sandbox of `bench/run.sh database`. Each commit changes one random row.

database_workload.py ENGINE MIB fill
database_workload.py ENGINE MIB COMMITS SECONDS    prints the longest stall in microseconds
"""

import os
import random
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable

ROW_BYTES = 4000
POSTGRESQL = "/opt/postgresql/bin"
PSQL = [f"{POSTGRESQL}/psql", "-qAt", "-v", "ON_ERROR_STOP=1", "-h", "/tmp", "postgres"]
# Each row takes one page of 4 KiB.
SQLITE_ROWS_PER_MIB = 256
# Longer rows would be compressed. Seven fit in a page of 8 KiB.
POSTGRESQL_ROW_BYTES, POSTGRESQL_ROWS_PER_MIB = 1000, 7 * 128

Commit = Callable[[], object]


def fill_sqlite(mib: int) -> None:
    db = sqlite3.connect("db", isolation_level=None)
    db.execute("create table t(data)")
    numbers = f"with recursive n(i) as (select 1 union all select i + 1 from n limit {mib * SQLITE_ROWS_PER_MIB})"
    db.execute(f"{numbers} insert into t select randomblob({ROW_BYTES}) from n")


def open_sqlite(mib: int) -> Commit:
    db = sqlite3.connect("db", isolation_level=None)
    update = f"update t set data = randomblob({ROW_BYTES}) where rowid = ?"
    return lambda: db.execute(update, [random.randint(1, mib * SQLITE_ROWS_PER_MIB)])


def fill_postgresql(mib: int) -> None:
    def pg_ctl(action: str, options: str) -> None:
        command = [f"{POSTGRESQL}/pg_ctl", action, "-D", "data", "-l", "log", "-o", f"-k /tmp {options}"]
        subprocess.run(command, check=True)

    def psql(*statements: str) -> list[str]:
        return PSQL + [f"--command={statement}" for statement in statements]

    subprocess.run([f"{POSTGRESQL}/initdb", "--no-sync", "--no-locale", "data"], check=True)
    # The rows bypass the write-ahead log, and are frozen so that no later read or vacuum rewrites them.
    pg_ctl("start", "-c wal_level=minimal -c max_wal_senders=0")
    load = psql("begin", "create table t (id int, data text)", "copy t from stdin (freeze)", "commit")
    rows = ["seq", "-f", f"%.0f\t{'x' * POSTGRESQL_ROW_BYTES}", str(mib * POSTGRESQL_ROWS_PER_MIB)]
    with subprocess.Popen(rows, stdout=subprocess.PIPE) as seq:
        subprocess.run(load, stdin=seq.stdout, check=True)
    subprocess.run(psql("alter table t add primary key (id)", "vacuum analyze"), check=True)
    pg_ctl("restart", "")


def open_postgresql(mib: int) -> Commit:
    psql = subprocess.Popen(PSQL, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def query(statement: str) -> None:
        print(statement, file=psql.stdin, flush=True)
        assert psql.stdout and psql.stdout.readline(), "psql has exited"

    def commit() -> None:
        data, row = os.urandom(POSTGRESQL_ROW_BYTES // 2).hex(), random.randint(1, mib * POSTGRESQL_ROWS_PER_MIB)
        query(f"update t set data = '{data}' where id = {row} returning id;")

    # The connection's startup is not a stall.
    query("select count(*) from t where id = 1;")
    return commit


def longest_stall_s(commit: Commit, commits: int, seconds: float) -> float:
    """A commit is timed from when it was due, so a freeze that began before it counts too."""
    start = last = time.monotonic()
    longest = 0.0
    for number in range(1, commits + 1):
        due = max(last, start + seconds * number / commits)
        time.sleep(due - last)
        commit()
        last = time.monotonic()
        longest = max(longest, last - due)
    return longest


def main(engine: str, mib: str, commits: str, seconds: str = "0") -> None:
    if commits == "fill":
        {"sqlite": fill_sqlite, "postgresql": fill_postgresql}[engine](int(mib))
    else:
        commit = {"sqlite": open_sqlite, "postgresql": open_postgresql}[engine](int(mib))
        print(int(1e6 * longest_stall_s(commit, int(commits), float(seconds))))


if __name__ == "__main__":
    main(*sys.argv[1:])
