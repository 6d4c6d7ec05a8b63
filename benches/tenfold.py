"""Compares how the time and the memory of Flightcache and DuckDB grow when the sweep's fact tables have ten times the rows.

The larger `sales` repeats each file ten times, so it has the same groups. The larger `readings` has ten times the devices.
"""

import argparse
import math
import os
import pathlib
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any

import duckdb
import nodes
import psycopg

COPIES = 10
COLUMNS = {"sales": "store, promotion, customer, product, many_skewed_id, many_skewed_url, price, quantity", "readings": "*"}
DIMENSIONS = ["stores", "promotions", "customers"]
TOP = "ORDER BY a DESC, 1 LIMIT 10"
STATEMENTS = {
    "two small dimensions": "SELECT s.city || p.city, sum(price) AS a FROM sales JOIN stores s ON store = s.key JOIN promotions p ON promotion = p.key "
    f"GROUP BY s.city, p.city {TOP}",
    "top of a large dimension": f"SELECT key, name, city, category, sum(quantity) AS a FROM sales JOIN customers ON customer = key GROUP BY 1, 2, 3, 4 {TOP}",
    "top skewed ids": f"SELECT many_skewed_id, sum(quantity) AS a FROM sales GROUP BY 1 {TOP}",
    "top skewed strings": f"SELECT many_skewed_url, count(*) AS a FROM sales GROUP BY 1 {TOP}",
    "latest row of each device": f"SELECT device, arg_max(temperature, taken_at) AS a FROM readings GROUP BY 1 {TOP}",
    "groups by device and day": f"SELECT device, sum(battery) AS a FROM readings GROUP BY device, taken_at::DATE {TOP}",
    "a deep page": "SELECT device, battery FROM readings ORDER BY device, taken_at LIMIT 50 OFFSET {offset}",
    "`corr` and `stddev`": f"SELECT device, round(corr(temperature, battery) + stddev(temperature), 4) AS a FROM readings GROUP BY 1 {TOP}",
    "`min` and `max`": f"SELECT product, max(price) - min(price) + max(quantity) AS a FROM sales GROUP BY 1 {TOP}",
}
Rows = Sequence[Sequence[Any]]


def write_tables(sweep: pathlib.Path, folder: pathlib.Path, copies: int) -> None:
    for table in ["sales", *DIMENSIONS]:
        (folder / table).mkdir()
        for copy in range(copies if table == "sales" else 1):
            for file in (sweep / table).iterdir():
                os.link(file, folder / table / f"{copy}-{file.name}")
    (folder / "readings").mkdir()
    for copy in range(copies):
        rows = f"SELECT device + {copy * 10_000} AS device, taken_at, temperature, battery FROM '{sweep}/readings_by_device/*.parquet'"
        duckdb.execute(f"COPY ({rows}) TO '{folder}/readings/{copy}.parquet'")


def peak_mib(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def measure(execute: Callable[[str], Any], pid: int, sql: str) -> tuple[Rows, str]:
    """Returns a statement's rows, and a table cell with its median time and the peak resident memory of its process."""
    pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")
    seconds = []
    for _ in range(3):
        began = time.perf_counter()
        rows = execute(sql).fetchall()
        seconds.append(time.perf_counter() - began)
    return rows, f"{statistics.median(seconds) * 1e3:,.0f} ms, {peak_mib(pid):,.0f} MiB"


def compare(program: str, folder: pathlib.Path, copies: int) -> None:
    command = [program, "--source", f"file://{folder}/", "--capacity", "8GiB", "--reuse", "off", "--freshness", "immutable"]
    with nodes.running(command, 1) as [server], psycopg.connect(server.addresses["postgres"], autocommit=True) as ours, duckdb.connect() as duck:
        duck.execute("SET enable_progress_bar = false; SET default_null_order = 'nulls_last_on_asc_first_on_desc'")
        for table in [*COLUMNS, *DIMENSIONS]:
            ours.execute(f"CREATE EXTERNAL TABLE {table} STORED AS PARQUET LOCATION 'file://{folder / table}/'")
            duck.execute(f"CREATE TABLE {table} AS SELECT {COLUMNS.get(table, '*')} FROM '{folder / table}/*.parquet'")
        offset = duck.execute("SELECT count(*) * 4 // 7 FROM readings").fetchall()[0][0]
        for name, template in STATEMENTS.items():
            sql = template.format(offset=offset)
            # The second read makes the server encode the chunks in the background.
            for _ in range(2):
                ours.execute(sql)
            before = -math.inf
            while server.cpu_seconds() - before > 0.05:
                before = server.cpu_seconds()
                time.sleep(0.3)
            rows, cell = measure(ours.execute, server.pid, sql)
            expected, duck_cell = measure(duck.execute, os.getpid(), sql)
            if rows != expected:
                raise SystemExit(f"the rows differ: {sql}\n{rows}\n{expected}")
            print(f"| {name} | {copies} | {cell} | {duck_cell} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a build of flightcache-server")
    parser.add_argument("sweep", type=pathlib.Path, help="the directory that `flightcache-bench generate --suite sweep` has filled")
    options = parser.parse_args()
    sweep = options.sweep.resolve()
    print("| statement | copies | Flightcache | DuckDB |\n|---|--:|--:|--:|")
    for copies in [1, COPIES]:
        with tempfile.TemporaryDirectory(dir=sweep.parent) as directory:
            write_tables(sweep, pathlib.Path(directory), copies)
            compare(options.program, pathlib.Path(directory), copies)


if __name__ == "__main__":
    main()
