"""Measures how the cost of a statement grows with its length, and compares statements over a wide table with DuckDB. Prints Markdown."""

import argparse
import contextlib
import itertools
import pathlib
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import adbc_driver_flightsql.dbapi as flight_sql
import duckdb
import nodes
import numpy as np
import psycopg
import pyarrow as pa
import pyarrow.parquet as pq

Rows = Sequence[Sequence[Any]]
Run = Callable[[str], Rows]
WIDE_COLUMNS = 2_000
WIDE_FILES = 20


def each(template: str, count: int, between: str = ", ") -> str:
    """Repeats a template, in which `{i}` counts from 0, and `{next}` from 1."""
    return between.join(template.format(i=at, next=at + 1) for at in range(count))


# Each dimension has its n, and its statement of a size. `t` has 200 rows, and `w{n}` has 40 rows of n columns.
DIMENSIONS: dict[str, tuple[int, Callable[[int], str]]] = {
    "columns of a union": (500, lambda n: f"SELECT * FROM w{n} UNION ALL SELECT * FROM w{n}"),
    "columns of a self-join": (500, lambda n: f"SELECT * FROM w{n} a JOIN w{n} b USING (c0)"),
    "columns of DISTINCT": (500, lambda n: f"SELECT DISTINCT * FROM w{n}"),
    "columns beside QUALIFY": (500, lambda n: f"SELECT * FROM w{n} QUALIFY row_number() OVER (PARTITION BY c1 ORDER BY c2) = 1"),
    "expressions": (500, lambda n: f"SELECT {each('c{i} + 1', n)} FROM w{n}"),
    "aggregates": (500, lambda n: f"SELECT {each('sum(c{i})', n)} FROM w{n}"),
    "conditional aggregates": (200, lambda n: f"SELECT id % 3, {each('sum(CASE WHEN id = {i} THEN v END)', n)} FROM t GROUP BY 1"),
    "terms of a sum": (50, lambda n: f"SELECT sum({each('c{i} * {next}', n, ' + ')}) FROM w500"),
    "LIKE patterns": (150, lambda n: "SELECT count(*) FROM t WHERE " + each("s LIKE '%x{i}%'", n, " OR ")),
    "pairs of conditions": (150, lambda n: f"SELECT count(*) FROM t WHERE {each('(id = {i} AND v = {next})', n, ' OR ')}"),
    "chained aliases": (30, lambda n: f"SELECT id AS a0, {each('a{i} + 1 AS a{next}', n)} FROM t"),
    "chained CTEs": (90, lambda n: f"WITH q0 AS (FROM t), {each('q{next} AS (SELECT id, v + 1 AS v FROM q{i})', n)} SELECT sum(v) FROM q{n}"),
    "CTEs of a union": (90, lambda n: f"WITH {each('q{i} AS (SELECT v + {i} AS v FROM t)', n)} {each('SELECT v FROM q{i}', n, ' UNION ALL ')}"),
    "joins": (6, lambda n: f"SELECT count(*) FROM t t0 {each('JOIN t t{next} ON t{i}.id = t{next}.id', n, ' ')}"),
    "windows": (20, lambda n: f"SELECT {each('sum(v + {i}) OVER (PARTITION BY id % ({i} + 2) ORDER BY id)', n)} FROM t"),
    "depth of coalesce": (4, lambda n: f"SELECT {'coalesce(' * n}v{', id)' * n} FROM t"),
    "depth of BETWEEN": (2, lambda n: f"SELECT {'(' * n}(v > 5){' BETWEEN (id > 3) AND true)' * n} FROM t"),
    "depth of casts": (4, lambda n: f"SELECT {'cast(' * n}v{' AS BIGINT)' * n} FROM t"),
}
# `{k}` is a new constant in each run.
WIDE = {
    "`count` of each column": f"SELECT {each('count(c{i})', WIDE_COLUMNS)} FROM wide WHERE c0 > {{k}}",
    "`avg` of 600 columns": f"SELECT {each('round(avg(c{i}), 3)', 600)} FROM wide WHERE c0 > {{k}}",
    "a weighted sum of 300 columns": f"SELECT sum({each('c{i} * {next}', 300, ' + ')}) FROM wide WHERE c0 > {{k}}",
    "two CTEs that rename 500 columns": f"WITH a AS (SELECT {each('c{i} AS a{i}', 500)} FROM wide), b AS (SELECT {each('a{i} AS b{i}', 500)} FROM a) "
    "SELECT sum(b7) FROM b WHERE b0 > {k}",
    "three columns through two CTEs with `*`": "WITH a AS (SELECT * FROM wide WHERE c0 > {k}), b AS (SELECT * FROM a WHERE c5 > 9) SELECT sum(c9) FROM b",
    "all columns of the top ten rows": "SELECT * FROM wide WHERE c0 > {k} ORDER BY c1 DESC, c2, c3 LIMIT 10",
}


def numbers(columns: int, rows: int, seed: int) -> pa.Table:
    return pa.table(dict(zip((f"c{at}" for at in range(columns)), np.random.default_rng(seed).integers(0, 1_000, (columns, rows)), strict=True)))


def write_tables(folder: pathlib.Path, wide_rows: int) -> None:
    narrow = pa.table({"id": range(200), "v": [at % 17 or None for at in range(200)], "s": [f"x{at}" for at in range(200)]})
    tables = {"t": [narrow], "w500": [numbers(500, 40, 0)], "w5000": [numbers(5_000, 40, 0)]}
    for name, files in [*tables.items(), ("wide", (numbers(WIDE_COLUMNS, wide_rows // WIDE_FILES, seed) for seed in range(WIDE_FILES)))]:
        (folder / name).mkdir()
        for at, rows in enumerate(files):
            pq.write_table(rows, folder / name / f"{at}.parquet", compression="zstd")


@contextlib.contextmanager
def serving(program: str, folder: pathlib.Path) -> Iterator[tuple[nodes.Node, dict[str, Run]]]:
    """Yields a server, and a way to run a statement on each of its ports."""
    flags = ["--source", f"file://{folder}/", "--capacity", "2GiB", "--reuse", "off", "--freshness", "immutable", "--sql-timeout", "10m"]
    with nodes.running([program, *flags]) as [server], psycopg.connect(server.addresses["postgres"], autocommit=True) as postgres:
        for table in folder.iterdir():
            postgres.execute(f"CREATE EXTERNAL TABLE {table.name} STORED AS PARQUET LOCATION 'file://{table}/'")
        with flight_sql.connect(server.addresses["flight"], autocommit=True) as connection, connection.cursor() as cursor:

            def by_flight(sql: str) -> Rows:
                cursor.execute(sql)
                return list(cursor.fetchall())

            yield server, {"PostgreSQL": lambda sql: postgres.execute(sql).fetchall(), "Flight SQL": by_flight}


def growth(server: nodes.Node, ports: dict[str, Run], only: str) -> None:
    """Prints the CPU time of each statement at both sizes. A comment makes each text new."""
    runs = itertools.count()

    def cpu_ms(run: Run, sql: str) -> float:
        before, count = server.cpu_seconds(), 0
        while server.cpu_seconds() - before < 0.3:
            run(f"{sql} -- {next(runs)}")
            count += 1
        return (server.cpu_seconds() - before) / count * 1e3

    print("| dimension | n | port | CPU ms at n | at 10n | ratio |\n|---|--:|---|--:|--:|--:|")
    for (name, (size, statement)), (port, run) in itertools.product(DIMENSIONS.items(), ports.items()):
        if only in f"{name} {port}":
            try:
                small, large = (cpu_ms(run, statement(n)) for n in (size, 10 * size))
                print(f"| {name} | {size} | {port} | {small:,.0f} | {large:,.0f} | {large / small:.1f} |", flush=True)
            except (psycopg.Error, flight_sql.Error) as error:
                print(f"| {name} | {size} | {port} | | | {str(error)[:80]} |", flush=True)


def wide(ours: Run, folder: pathlib.Path, only: str) -> None:
    """Prints the median times, and our ratio to the better of DuckDB's table and its files, with 10 ms added to each time."""
    names = [name for name in WIDE if only in name]
    if not names:
        return
    files = f"SELECT * FROM '{folder}/wide/*.parquet'"
    own, on_files = duckdb.connect().execute(f"CREATE TABLE wide AS {files}"), duckdb.connect().execute(f"CREATE VIEW wide AS {files}")
    sides: list[Run] = [ours, lambda sql: own.execute(sql).fetchall(), lambda sql: on_files.execute(sql).fetchall()]
    ratios = []
    print("\n| statement | Flightcache, ms | DuckDB's table | DuckDB's files | ratio |\n|---|--:|--:|--:|--:|")
    for name in names:
        times: list[list[float]] = [[] for _ in sides]
        for constant in range(5):
            results = []
            for run, own_times in zip(sides, times, strict=True):
                began = time.perf_counter()
                results.append(run(WIDE[name].format(k=constant)))
                own_times.append((time.perf_counter() - began) * 1e3)
            if not np.allclose(np.array(results[0], float), np.array(results[1], float), rtol=0, atol=0.002):
                raise SystemExit(f"the rows differ: {name}")
        # The first two runs load and encode the chunks.
        medians = [statistics.median(own_times[2:]) for own_times in times]
        ratios.append((medians[0] + 10) / (min(medians[1:]) + 10))
        print(f"| {name} | {' | '.join(f'{median:,.0f}' for median in medians)} | {ratios[-1]:.2f} |", flush=True)
    print(f"| geometric mean | | | | {statistics.geometric_mean(ratios):.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", help="builds of flightcache-server")
    parser.add_argument("--rows", type=int, default=100_000, help="the rows of the wide table")
    parser.add_argument("--only", default="", help="measure only the rows whose names contain this text")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        write_tables(pathlib.Path(directory), options.rows)
        for program in options.programs:
            print(f"\n{program}\n")
            with serving(program, pathlib.Path(directory)) as (server, ports):
                growth(server, ports, options.only)
                wide(ports["Flight SQL"], pathlib.Path(directory), options.only)


if __name__ == "__main__":
    main()
