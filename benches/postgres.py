"""Measures the PostgreSQL port beside a running PostgreSQL, in which it makes and drops the table `flightcache_bench`. Prints Markdown."""

import argparse
import contextlib
import functools
import os
import pathlib
import re
import resource
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator

import adbc_driver_flightsql.dbapi as adbc
import duckdb
import psycopg
from nodes import Node, running

TABLE = "flightcache_bench"
COLUMNS = "id bigint, kind text, price numeric(9,2), ratio double precision, seen timestamp"
ROWS = """SELECT n AS id, 'kind ' || n % 20 AS kind, (n * 37 % 100000 / 100)::DECIMAL(9, 2) AS price, n / 7 AS ratio,
    TIMESTAMP '2026-01-01' + INTERVAL (n * 3) SECOND AS seen"""
PANEL = f"SELECT kind, count(*), sum(price) FROM {TABLE} WHERE seen >= '2026-01-02' GROUP BY kind ORDER BY kind"


@contextlib.contextmanager
def serving(program: str, folder: pathlib.Path, reuse: str) -> Iterator[tuple[str, Node]]:
    """Yields the URL of a new server's PostgreSQL port, and the server."""
    config = folder / "server.toml"
    config.write_text(f'[tables]\n{TABLE} = "file://{folder}/rows.parquet"\n')
    with running([program, "--source", f"file://{folder}/", "--config", str(config), "--reuse", reuse]) as [node]:
        yield node.addresses["postgres"], node


@contextlib.contextmanager
def loaded(url: str, folder: pathlib.Path, count: int) -> Iterator[None]:
    """Puts the same rows into a Parquet file and into PostgreSQL."""
    for kind in ("parquet", "csv"):
        duckdb.execute(f"COPY ({ROWS} FROM range({count}) numbers(n)) TO '{folder}/rows.{kind}'")
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"CREATE TABLE {TABLE} ({COLUMNS})")
        try:
            with connection.cursor().copy(f"COPY {TABLE} FROM STDIN (FORMAT csv, HEADER)") as copy:
                copy.write((folder / "rows.csv").read_bytes())
            connection.execute(f"VACUUM ANALYZE {TABLE}")
            yield
        finally:
            connection.execute(f"DROP TABLE {TABLE}")


def pgbench(statement: str, connections: int, seconds: int, url: str) -> float:
    """The mean latency, in milliseconds."""
    command = ["pgbench", "--no-vacuum", "--file=-", f"--client={connections}", f"--time={seconds}", url]
    printed = subprocess.run(command, input=statement, stdout=subprocess.PIPE, text=True, check=True).stdout
    return float(re.findall(r"latency average = (\S+)", printed)[0])


def fetch(is_binary: bool, url: str) -> float:
    """Milliseconds until psycopg holds all rows. Making Python objects of them costs both sides the same, and is left out."""
    with psycopg.connect(url, autocommit=True) as connection:
        began = time.perf_counter()
        connection.execute(f"SELECT * FROM {TABLE}", binary=is_binary)
        return (time.perf_counter() - began) * 1e3


def extract_seconds(node: Node, statement: str, rounds: int) -> dict[str, float]:
    """Returns the median CPU time that the server takes to send a statement's rows, for Flight SQL and for each format of this port."""
    with (
        adbc.connect(node.addresses["flight"], autocommit=True) as flight,
        flight.cursor() as cursor,
        psycopg.connect(node.addresses["postgres"], autocommit=True) as connection,
    ):

        def read_batches() -> None:
            cursor.execute(statement)
            cursor.fetch_arrow_table()

        def copy(kind: str) -> None:
            with connection.cursor().copy(f"COPY ({statement}) TO STDOUT (FORMAT {kind})") as rows:
                while rows.read():
                    pass

        def cost(extract: Callable[[], object]) -> float:
            began = node.cpu_seconds()
            extract()
            return node.cpu_seconds() - began

        extracts: dict[str, Callable[[], object]] = {"Flight SQL": read_batches}
        for kind in ("text", "binary"):
            extracts[f"`SELECT`, {kind}"] = functools.partial(connection.execute, statement, binary=kind == "binary")
        for kind in ("text", "csv", "binary"):
            extracts[f"`COPY`, {kind}"] = functools.partial(copy, kind)
        return {name: statistics.median(cost(extract) for _ in range(rounds)) for name, extract in extracts.items()}


def answer(url: str, statement: str) -> list[tuple[object, ...]]:
    with psycopg.connect(url) as connection:
        return connection.execute(statement).fetchall()


def idle_mebibytes(url: str, process: int, count: int) -> float:
    """Returns the MiB by which idle connections, each of which has run one statement, increase the server's resident memory."""

    def resident() -> int:
        return int(pathlib.Path(f"/proc/{process}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    before = resident()
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(psycopg.connect(url, autocommit=True)).execute(PANEL)
        return (resident() - before) / 2**20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a release build of flightcache-server")
    parser.add_argument("postgres", help="the URL of a PostgreSQL database")
    for name, default in {"rows": 1_000_000, "rounds": 3, "seconds": 3, "idle": 1_000}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    def compare(name: str, measure: Callable[[str], float], ours: str) -> None:
        rounds = [[measure(url) for url in (ours, options.postgres)] for _ in range(options.rounds)]
        print(f"| {name} |", *(f"{statistics.median(side):,.2f} ms |" for side in zip(*rounds, strict=True)), flush=True)

    with tempfile.TemporaryDirectory() as name, loaded(options.postgres, folder := pathlib.Path(name), options.rows):
        print("| | Flightcache | PostgreSQL |\n|---|---|---|")
        with serving(options.program, folder, "off") as (url, node):
            for statement in (PANEL, f"SELECT * FROM {TABLE} ORDER BY id"):
                if answer(url, statement) != answer(options.postgres, statement):
                    raise SystemExit(f"the rows differ: {statement}")
            for is_binary in (False, True):
                compare(f"{options.rows:,} rows to psycopg, {'binary' if is_binary else 'text'}", functools.partial(fetch, is_binary), url)
            costs = extract_seconds(node, f"SELECT * FROM {TABLE}", options.rounds)
        with serving(options.program, folder, "on") as (url, node):
            answer(url, PANEL)
            idle = idle_mebibytes(url, node.pid, options.idle)
            for connections in (1, 50):
                for title, statement in [("`SELECT 1`", "SELECT 1"), ("the panel", PANEL)]:
                    compare(f"{title}, {connections} at once", functools.partial(pgbench, statement, connections, options.seconds), url)
        print(f"\n{options.idle:,} idle connections take {idle:.0f} MiB.")
        print(f"\n| {options.rows:,} rows by | the server's CPU time | against Flight SQL |\n|---|--:|--:|")
        for way, seconds in costs.items():
            # The kernel counts CPU time in hundredths of a second, so a small extract may seem to take none.
            print(f"| {way} | {seconds:.2f} s | {seconds / max(costs['Flight SQL'], 0.01):.1f} |")


if __name__ == "__main__":
    main()
