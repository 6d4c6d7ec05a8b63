"""DuckDB 1.5.5 as the writer of DuckLakes. It has a process of its own, because the other tests import another release of DuckDB."""

import contextlib
import datetime
import fcntl
import itertools
import os
import pathlib
import pickle
import sqlite3
import subprocess
import sys

import psycopg

NUMBERS = itertools.count()


@contextlib.contextmanager
def duckdb_process(harness):
    """Yields a function that runs SQL, and returns the last statement's column names and rows. `harness` is the module with `installed`."""
    with open(harness.ROOT / "ci/requirements-ducklake.txt") as requirements:
        # Several workers may need the packages at once.
        fcntl.flock(requirements, fcntl.LOCK_EX)
        packages = harness.installed("ducklake")
    command = [sys.executable, "-P", pathlib.Path(__file__).with_name("process.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | {"PYTHONPATH": str(packages)}) as process:

        def execute(sql):
            pickle.dump(sql, process.stdin)
            process.stdin.flush()
            result = pickle.load(process.stdout)
            assert not isinstance(result, str), f"DuckDB failed at {sql}: {result}"
            return result

        yield execute


def orders(*bounds):
    """Returns the rows that `Lake.insert` writes for a range of ids."""
    return [(number, f"item {number}") for number in range(*bounds)]


class Lake:
    """A new DuckLake with its files below `data`. `database` is the path of its SQLite file, or the URL of its PostgreSQL database."""

    def __init__(self, duckdb, database, data, *options):
        self.duckdb = duckdb
        self.database = database
        self.data = data
        self.is_sqlite = isinstance(database, pathlib.Path)
        self.alias = f"lake{next(NUMBERS)}"
        options = ", ".join([f"DATA_PATH '{data}/'", *options])
        duckdb(f"ATTACH 'ducklake:{'sqlite' if self.is_sqlite else 'postgres'}:{database}' AS {self.alias} ({options})")

    def close(self):
        self.duckdb(f"USE memory; DETACH {self.alias}")

    def query(self, sql):
        return self.duckdb(f"USE {self.alias}; {sql}")

    def run(self, *statements):
        """Runs the statements, and returns the rows of the last."""
        return self.query("; ".join(statements))[1]

    def call(self, function, *arguments):
        """Calls the function `ducklake_FUNCTION` on this lake."""
        # DuckDB needs pytz to return a time with a zone.
        self.run(f"SELECT COLUMNS(*)::VARCHAR FROM ducklake_{function}({', '.join([repr(self.alias), *arguments])})")

    def create(self, table, *batches):
        """Creates a table of `orders`. Each batch is the first id and the end of one insert."""
        self.run(f"CREATE TABLE {table} (id BIGINT, item VARCHAR)")
        for first, end in batches:
            self.insert(table, first, end)

    def insert(self, table, first, end):
        """Up to 10 rows are inlined, and more go into a file."""
        self.run(f"INSERT INTO {table} SELECT range, 'item ' || range FROM range({first}, {end})")

    def add_file(self, table, path, query, *options):
        """Writes a query's rows to a Parquet file without field ids, and adds the file to a table."""
        path.parent.mkdir(parents=True, exist_ok=True)
        self.run(f"COPY ({query}) TO '{path}'")
        self.call("add_data_files", f"'{table}'", f"'{path}'", *options)

    def snapshots(self):
        """Returns the time of each snapshot in RFC 3339, by its id."""
        rows = self.run(f"SELECT snapshot_id, snapshot_time::TIMESTAMP FROM {self.alias}.snapshots()")
        return {snapshot: time.replace(tzinfo=datetime.UTC).isoformat() for snapshot, time in rows}

    def snapshot(self):
        return max(self.snapshots())

    def expire(self, *snapshots):
        """Expires the snapshots, and deletes the files that are no longer needed."""
        self.call("expire_snapshots", f"versions => {list(snapshots)}")
        self.call("cleanup_old_files", "cleanup_all => true")

    def compact(self):
        """Flushes, rewrites and merges all tables, and keeps only the last snapshot and its files."""
        self.call("flush_inlined_data")
        self.call("rewrite_data_files", "delete_threshold => 0.0")
        self.call("merge_adjacent_files")
        self.expire(*sorted(self.snapshots())[:-1])

    def in_catalog(self, *statements):
        """Runs the statements in one transaction of the catalog's database, and returns the rows of the last."""
        connection = sqlite3.connect(self.database, isolation_level=None) if self.is_sqlite else psycopg.connect(self.database, autocommit=True)
        with contextlib.closing(connection):
            connection.execute("BEGIN")
            for statement in statements:
                cursor = connection.execute(statement)
            rows = cursor.fetchall() if cursor.description else None
            connection.execute("COMMIT")
            return rows
