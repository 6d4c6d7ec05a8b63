"""Measures TPC-H and the dashboard on a DuckLake, beside the same files as plain Parquet and DuckDB on the same lake. Prints Markdown.

It needs Linux, the packages of ci/requirements.txt, and version 1.5.5 of duckdb and of duckdb-extension-ducklake, -httpfs and -sqlite-scanner.
DuckDB writes the lake with its default settings. The catalog is a local SQLite file, and the data is in a mock of S3 that delays each request.
"""

import argparse
import contextlib
import datetime
import importlib.resources
import itertools
import json
import math
import os
import pathlib
import re
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import adbc_driver_flightsql.dbapi as adbc
import duckdb
from nodes import running

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "ci"))

from lab.metadata import confine_this_process
from lab.mock_store import MockStore, mock_store

# Maximum warm time on the DuckLake, as a multiple of the time on plain Parquet.
MAX_RATIO = 1.1
# Number of untimed rounds after the cold one. A server encodes a chunk when it reads the chunk a second time.
WARM_UP_ROUNDS = 2
# DuckDB keeps data and footers in memory, and never checks whether a file has changed.
DUCKDB_CACHING = "SET enable_http_metadata_cache = true; SET parquet_metadata_cache = true; SET validate_external_file_cache = 'NO_VALIDATION'"
# Macros that give DuckDB's functions the names that the panels use.
DUCKDB_MACROS = [
    "date_bin(width, moment, origin) AS time_bucket(width, moment, origin)",
    "approx_distinct(x) AS approx_count_distinct(x)",
    "approx_percentile_cont(x, fraction) AS approx_quantile(x, fraction)",
]
# The dashboard's dimension table, as in src/dashboard/rows.rs. `flightcache-bench dashboard` keeps only the files of `events`.
TENANTS = """SELECT id::INTEGER AS tenant_id, printf('tenant-%03d', id) AS name, ['free', 'team', 'business', 'enterprise'][id % 4 + 1] AS plan,
    ['americas', 'europe', 'asia'][id % 3 + 1] AS region FROM range(500) ids(id)"""

# The Parquet files of each table, by its name.
Tables = dict[str, list[pathlib.Path]]


class Statement(NamedTuple):
    name: str
    sql: str
    is_approximate: bool = False

    def text(self, schema: str, tables: Tables, round_number: int) -> str:
        """Returns the SQL with `schema` before each table's name. A panel's time window moves by seven seconds in each round."""

        def qualify(clause: re.Match[str]) -> str:
            return re.sub(rf"\b({'|'.join(tables)})\b", rf"{schema}.\1", clause[0])

        def slide(bound: re.Match[str]) -> str:
            return f"{bound[1]}'{datetime.datetime.fromisoformat(bound[2]) + datetime.timedelta(seconds=7 * round_number)}'"

        # Only lists of tables are changed, because TPC-H also has columns that are named `nation`.
        qualified = re.sub(r"(?i)\b(from|join)\s+\w+(( \w+)?,\s+\w+)*", qualify, self.sql)
        return re.sub(r"(\bts (?:>=|<) TIMESTAMP )'([^']+)'", slide, qualified)


class Execution(NamedTuple):
    """The cost and the result of one statement. `requests` counts all that the store received meanwhile, including background checks."""

    ms: float
    cpu_ms: float
    requests: int
    rows: list[tuple[Any, ...]]


@dataclass
class Side:
    name: str
    schema: str
    # Runs a statement, and returns its rows as an Arrow table.
    run: Callable[[str], Any]
    cpu_seconds: Callable[[], float]
    # The executions of each round: the cold round, the warm-up, and then the warm rounds.
    rounds: list[list[Execution]] = field(default_factory=list)


def generate_tpch(folder: pathlib.Path, scale: float) -> tuple[Tables, list[Statement]]:
    generator = pathlib.Path(sys.executable).with_name("tpchgen-cli")
    subprocess.run([generator, "parquet", "--scale-factor", str(scale), "--output-dir", folder], check=True, stdout=subprocess.DEVNULL)
    texts = re.sub(r"(?m)^--.*", "", (pathlib.Path(__file__).parent / "src/sql/tpch.sql").read_text()).split(";")[:-1]
    return {file.stem: [file] for file in folder.glob("*.parquet")}, [Statement(f"Q{at}", sql.strip()) for at, sql in enumerate(texts, 1)]


def generate_dashboard(folder: pathlib.Path, bench: pathlib.Path, rows: int) -> tuple[Tables, list[Statement]]:
    """Runs the dashboard benchmark without a timed phase, which leaves its files in `folder` and its panels in a report."""
    report = folder / "report.json"
    untimed = ["--sides=duckdb-tables", f"--python={sys.executable}", "--phases=viewers", "--viewers=0"]
    subprocess.run([bench, "dashboard", f"--data={folder}", f"--rows={rows}", f"--json={report}", *untimed], check=True, stdout=subprocess.DEVNULL)
    duckdb.execute(f"COPY ({TENANTS}) TO '{folder}/tenants.parquet'")
    tables = {"events": sorted(folder.glob("events-*/*.parquet")), "tenants": [folder / "tenants.parquet"]}
    panels = json.loads(report.read_text())["dashboard"]["panels"]
    return tables, [Statement(panel["name"], panel["sql"], "approx_" in panel["sql"]) for panel in panels]


def connect_duckdb(folder: pathlib.Path) -> duckdb.DuckDBPyConnection:
    connection = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False, "temp_directory": f"{folder}/spill"})
    for name in ("httpfs", "sqlite_scanner", "ducklake"):
        wheel = importlib.resources.files(f"duckdb_extension_{name}")
        connection.execute(f"LOAD '{wheel}/extensions/v{duckdb.__version__}/{name}.duckdb_extension'")
    return connection.execute("SET enable_progress_bar = false")


def write_lake(folder: pathlib.Path, tables: Tables, store: MockStore) -> None:
    """Writes a DuckLake with one insert for each file, and moves its data to `ducklake/` in the store. `parquet/` gets the same bytes."""
    with connect_duckdb(folder) as writer:
        writer.execute(f"ATTACH 'ducklake:sqlite:{folder}/lake.sqlite' AS lake (DATA_PATH '{folder}/ducklake/')")
        for table, files in tables.items():
            writer.execute(f"CREATE TABLE lake.main.{table} AS FROM '{files[0]}' LIMIT 0")
            for file in files:
                writer.execute(f"INSERT INTO lake.main.{table} FROM '{file}'")
    with contextlib.closing(sqlite3.connect(folder / "lake.sqlite")) as catalog, catalog:
        catalog.execute("UPDATE ducklake_metadata SET value = 's3://lake/ducklake/' WHERE key = 'data_path'")
    for table, files in tables.items():
        written = sorted(folder.glob(f"ducklake/main/{table}/*.parquet"))
        # The rows of `region` are inlined in the catalog, so its plain table is the generator's file.
        for at, file in enumerate(written or files):
            data = file.read_bytes()
            store.put(f"parquet/{table}/{at:05}.parquet", data)
            if written:
                store.put(str(file.relative_to(folder)), data)


@contextlib.contextmanager
def server_side(name: str, schema: str, command: list[str], config: pathlib.Path) -> Iterator[Side]:
    with running([*command, f"--config={config}"]) as [node], adbc.connect(node.addresses["flight"], autocommit=True) as client, client.cursor() as cursor:
        yield Side(name, schema, lambda sql: cursor.execute(sql).fetch_arrow_table(), node.cpu_seconds)


@contextlib.contextmanager
def duckdb_side(folder: pathlib.Path, store: MockStore) -> Iterator[Side]:
    """DuckDB runs in this process, so its CPU time includes that of the store's responses to it."""
    with connect_duckdb(folder) as reader:
        keys = "KEY_ID 'bench', SECRET 'bench', REGION 'us-east-1'"
        reader.execute(f"CREATE SECRET (TYPE s3, ENDPOINT '{store.address}', URL_STYLE 'path', USE_SSL false, {keys}); {DUCKDB_CACHING}")
        for macro in DUCKDB_MACROS:
            reader.execute(f"CREATE MACRO {macro}")
        reader.execute(f"ATTACH 'ducklake:sqlite:{folder}/lake.sqlite' AS lake")
        yield Side(f"DuckDB {duckdb.__version__}, DuckLake", "lake.main", lambda sql: reader.execute(sql).to_arrow_table(), time.process_time)


def wait_until_idle(side: Side) -> None:
    """Waits up to a minute for background work, which would slow the next side. A server may delay encoding by a second."""
    for _ in range(50):
        before = side.cpu_seconds()
        time.sleep(1.2)
        if side.cpu_seconds() - before < 0.05:
            return


def measure(sides: list[Side], statements: list[Statement], tables: Tables, store: MockStore, warm_rounds: int) -> None:
    """Runs the cold round and the warm-up one side at a time. In the warm rounds, the sides take turns at each statement."""

    def execute(side: Side, statement: Statement) -> None:
        sql = statement.text(side.schema, tables, len(side.rounds))
        store.take_counts()
        cpu_before = side.cpu_seconds()
        began = time.perf_counter()
        try:
            result = side.run(sql)
        except (adbc.Error, duckdb.Error, OSError) as error:
            raise SystemExit(f"{side.name}, {statement.name}: {error}") from error
        ms = (time.perf_counter() - began) * 1e3
        cpu_ms = (side.cpu_seconds() - cpu_before) * 1e3
        # Rows are sorted, because engines may order ties differently.
        rows = sorted(zip(*(column.to_pylist() for column in result.columns), strict=True), key=lambda row: [(value is None, value) for value in row])
        side.rounds[-1].append(Execution(ms, cpu_ms, store.take_counts()["requests"], rows))

    for side in sides:
        side.run("SELECT 1")
        for _ in range(1 + WARM_UP_ROUNDS):
            side.rounds.append([])
            for statement in statements:
                execute(side, statement)
            wait_until_idle(side)
    orders = list(itertools.permutations(sides))
    for round_number in range(warm_rounds):
        for side in sides:
            side.rounds.append([])
        for at, statement in enumerate(statements):
            for side in orders[(round_number + at) % len(orders)]:
                execute(side, statement)


def is_same(value: Any, other: Any, tolerance: float) -> bool:
    """Returns whether two values agree. A decimal may also differ from a float in its last digit, as an average does."""
    if not all(isinstance(number, int | float | Decimal) for number in (value, other)):
        return bool(value == other)
    last_digit = 10.0 ** int(value.as_tuple().exponent) if isinstance(value, Decimal) and isinstance(other, float) else 0
    return math.isclose(value, other, rel_tol=tolerance, abs_tol=last_digit)


def differences(sides: list[Side], statements: list[Statement]) -> Iterator[str]:
    """Compares the first side's results of every round with those of the other server and of DuckDB."""
    # A t-digest depends on the order of rows, and DuckDB's approximate distinct count has a standard error of 13 %.
    for other, approximate in zip(sides[1:], (0.05, 0.5), strict=True):
        for round_number, executions in enumerate(zip(sides[0].rounds, other.rounds, strict=True)):
            for statement, ours, theirs in zip(statements, *executions, strict=True):
                tolerance = approximate if statement.is_approximate else 1e-9
                for row, expected in itertools.zip_longest(ours.rows, theirs.rows, fillvalue=()):
                    if len(row) != len(expected) or not all(is_same(*values, tolerance) for values in zip(row, expected, strict=True)):
                        yield f"{statement.name}, round {round_number}: {row}, but {other.name} has {expected}"
                        break


def print_report(title: str, sides: list[Side], statements: list[Statement]) -> None:
    def print_row(name: str, values: list[float]) -> None:
        ratios = [f"{values[0] / other:.2f}" if other else "–" for other in values[1:]]
        print("|", " | ".join([name, *(f"{value:,.1f}".removesuffix(".0") for value in values), *ratios]), "|")

    print(f"\n| {title} | {' | '.join(side.name for side in sides)} | against Parquet | against DuckDB |\n|---|" + "--:|" * 5)
    warm = [side.rounds[1 + WARM_UP_ROUNDS :] for side in sides]
    medians = [[statistics.median(run.ms for run in runs) for runs in zip(*rounds, strict=True)] for rounds in warm]
    for statement, *times in zip(statements, *medians, strict=True):
        print_row(f"{statement.name}, warm ms", times)
    totals = [sum(times) for times in medians]
    print_row("**warm ms**, sum of medians", totals)
    for label, cost in {"CPU ms": "cpu_ms", "requests to the store": "requests"}.items():
        print_row(f"warm {label}, mean of rounds", [sum(getattr(run, cost) for runs in rounds for run in runs) / len(rounds) for rounds in warm])
    for label, cost in {"ms": "ms", "CPU ms": "cpu_ms", "requests to the store": "requests"}.items():
        print_row(f"cold {label}", [sum(getattr(run, cost) for run in side.rounds[0]) for side in sides])
    ratio = totals[0] / totals[1]
    by_round = [sum(run.ms for run in lake) / sum(run.ms for run in plain) for lake, plain in zip(warm[0], warm[1], strict=True)]
    print(f"\nWarm, the DuckLake takes {ratio:.2f} of the time on plain Parquet: {'within' if ratio <= MAX_RATIO else 'above'} the limit of {MAX_RATIO}.")
    print(f"Single rounds range from {min(by_round):.2f} to {max(by_round):.2f}.", flush=True)


def compare(title: str, command: list[str], folder: pathlib.Path, tables: Tables, statements: list[Statement], store: MockStore, rounds: int) -> list[str]:
    """Measures three new sides, prints their table, and returns the differences between their results."""
    lake = folder / "lake.toml"
    lake.write_text(f'[[catalog]]\nname = "lake"\nkind = "ducklake"\nuri = "sqlite://{folder}/lake.sqlite"\n')
    plain = folder / "plain.toml"
    plain.write_text("[tables]\n" + "".join(f'{table} = "s3://lake/parquet/{table}/"\n' for table in tables))
    with (
        server_side("Flightcache, DuckLake", "lake.main", command, lake) as on_lake,
        server_side("Flightcache, Parquet", "flightcache.public", command, plain) as on_parquet,
        duckdb_side(folder, store) as peer,
    ):
        sides = [on_lake, on_parquet, peer]
        measure(sides, statements, tables, store, rounds)
    print_report(title, sides, statements)
    return [f"{title}, {difference}" for difference in differences(sides, statements)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binaries", type=pathlib.Path, default="target/release", help="the directory of flightcache-server and flightcache-bench")
    parser.add_argument("--suites", nargs="+", choices=["tpch", "dashboard"], default=["tpch", "dashboard"])
    parser.add_argument("--scale", type=float, default=1, help="the scale factor of TPC-H")
    parser.add_argument("--rows", type=int, default=20_000_000, help="the rows of the dashboard's table")
    parser.add_argument("--rounds", type=int, default=6, help="the timed warm rounds. Six give each statement every order of the sides")
    parser.add_argument("--delay-ms", type=float, default=30, help="the delay of each request to the store")
    parser.add_argument("--capacity", default="4GiB", help="the memory of each server's cache")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    confine_this_process()
    binaries = options.binaries.resolve()
    found = []
    for suite in options.suites:
        with tempfile.TemporaryDirectory() as name, mock_store(options.delay_ms / 1e3) as store:
            folder = pathlib.Path(name)
            os.environ.update(store.env)
            if suite == "tpch":
                title = f"TPC-H at scale {options.scale:g}"
                tables, statements = generate_tpch(folder, options.scale)
            else:
                title = f"dashboard of {options.rows:,} rows"
                tables, statements = generate_dashboard(folder, binaries / "flightcache-bench", options.rows)
            write_lake(folder, tables, store)
            # TPC-H repeats its statements exactly, so with reuse it would measure only cached results.
            for reuse in ["off"] if suite == "tpch" else ["off", "on"]:
                command = [f"{binaries}/flightcache-server", "--source=s3://lake/", f"--capacity={options.capacity}", f"--reuse={reuse}"]
                found += compare(f"{title}, reuse {reuse}", command, folder, tables, statements, store, options.rounds)
    if found:
        raise SystemExit("\n".join([f"{len(found)} results differ:", *found[:20]]))
    print("\nAll sides had the same results in every round.")


if __name__ == "__main__":
    main()
