"""The writer's process. It reads pickled SQL from standard input, and writes the pickled result or error message of each."""

import contextlib
import os
import pathlib
import pickle
import sys

import duckdb

connection = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False, "threads": 1})
for name in ("httpfs", "sqlite_scanner", "postgres_scanner", "ducklake"):
    connection.load_extension(str(next(pathlib.Path(os.environ["PYTHONPATH"]).rglob(f"{name}.duckdb_extension"))))
connection.execute("SET enable_progress_bar = false; SET TimeZone = 'UTC'")
with contextlib.suppress(EOFError):
    while True:
        try:
            connection.execute(pickle.load(sys.stdin.buffer))
            result = [column[0] for column in connection.description], connection.fetchall()
        except duckdb.Error as error:
            result = str(error)
        pickle.dump(result, sys.stdout.buffer)
        sys.stdout.flush()
