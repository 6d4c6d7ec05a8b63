"""Measures how the cost of a statement grows with its table, beside DuckDB: store requests, CPU time and memory. Prints Markdown.

The tables are those of ci/lab/large_tables.py, in a mock store inside this process. Every result is checked by arithmetic. It needs Linux.
"""

import argparse
import concurrent.futures
import contextlib
import functools
import importlib.resources
import importlib.util
import itertools
import multiprocessing
import os
import pathlib
import re
import socket
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import duckdb

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "ci"))

from lab.large_tables import FILE_ROWS, Delta, Folder, Hive, Iceberg, date_of
from lab.metadata import confine_this_process
from lab.mock_store import MockStore, mock_store

MAX_COLD_REQUESTS = 30
MAX_LISTINGS = 4
MAX_GROWTH = 2
FOLDER_COLUMNS = 50
NODES = 3
# Minimum number of statements per freshness period. Only statements trigger file listings, so a server that ran fewer would show a misleadingly low listing
# count.
MIN_STATEMENTS = 4 * NODES
# Number of untimed warm-up rounds. They are needed because the server encodes a column chunk on its second use.
WARM_UP_ROUNDS = 3
# Number of rounds for DuckDB. It is low because DuckDB takes many seconds per statement on the largest tables.
DUCKDB_ROUNDS = 3
DUCKDB_EXTENSIONS = ["httpfs", "avro", "iceberg", "delta"]
DUCKDB_SCANS = {Folder: "'{}/*.parquet'", Hive: "'{}/*/*.parquet'", Iceberg: "iceberg_scan('{}')", Delta: "delta_scan('{}')"}
# All possible row ranges within a file. Each warm statement selects a different range, so it cannot reuse a cached plan or pruning result.
ROW_RANGES = list(itertools.combinations(range(FILE_ROWS + 1), 2))
# A measured value, or None if the engine could not read the table.
Figure = float | None
# A pass/fail criterion. It takes one row of measurements, and returns a description of the target and whether the row meets it.
Bar = Callable[[list[float]], tuple[str, bool]]


@dataclass
class Engine:
    """A process that runs statements on one table. After an error, it receives no further statements."""

    table: Folder
    pid: int
    execute: Callable[[str], Sequence[Any]]
    scan: str
    admin: str = ""
    has_failed: bool = False

    def cpu_ms(self) -> float:
        """The CPU time of all threads. The clock's id is the one that `clock_getcpuclockid` returns on Linux."""
        return time.clock_gettime(~self.pid << 3 | 2) * 1e3

    def metric(self, name: str) -> float:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{self.admin}/metrics") as response:
            return sum(map(float, re.findall(rf"^{re.escape(name)} (\S+)", response.read().decode(), re.MULTILINE)))

    def anonymous_bytes(self) -> int:
        return 1_024 * int(re.findall(r"RssAnon:\s+(\d+)", pathlib.Path(f"/proc/{self.pid}/status").read_text())[0])

    def select(self, condition: str, expected: range) -> float:
        """Checks that the condition selects the rows with these values of `t`, and returns the statement's CPU time."""
        if self.has_failed:
            return 0
        sql = f"SELECT count(*), sum(t), sum(v) FROM {self.scan} WHERE {condition}"
        began_ms = self.cpu_ms()
        try:
            rows = self.execute(sql)
        except (adbc.Error, duckdb.Error) as error:
            print(f"{sql}: {error}", file=sys.stderr)
            self.has_failed = True
            return 0
        cpu_ms = self.cpu_ms() - began_ms
        if list(rows) != [(len(expected), sum(expected), sum(t % 7 for t in expected))]:
            raise SystemExit(f"{sql}: {rows} are not the sums of {expected}")
        return cpu_ms

    def select_in_file(self, number: int, rows: tuple[int, int] = (0, FILE_ROWS), with_day: bool = False) -> float:
        values = range(FILE_ROWS * number + rows[0], FILE_ROWS * number + rows[1])
        day = f"day = '{date_of(self.table.day_of(number))}' AND " if with_day else ""
        return self.select(f"{day}t >= {values.start} AND t < {values.stop}", values)

    def figures(self, *values: float) -> list[Figure]:
        return [None if self.has_failed else value for value in values]


# A function that starts one of the compared engines for a table. Its second argument is how long cached metadata stays fresh, such as "1h".
Side = Callable[[Folder, str], contextlib.AbstractContextManager[Engine]]


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out until {what}")
        time.sleep(0.05)


@contextlib.contextmanager
def flightcache(options: argparse.Namespace, table: Folder, freshness: str, *flags: str) -> Iterator[Engine]:
    """Starts a new server with result caching off. The server has already checked that its source is reachable."""
    command = [options.server, "--source", "s3://lake/", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--reuse", "off"]
    command += ["--capacity", options.capacity, "--freshness", freshness, *flags]
    table.store.requests.clear()
    with subprocess.Popen(command, env=os.environ | table.store.env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        try:
            ready = re.search(r"flight=(\S+) admin=(\S+)", server.stdout.readline() if server.stdout else "")
            if not ready:
                raise SystemExit(f"the server did not start: {' '.join(command)}")
            wait_until(lambda: bool(table.store.requests), "the server checks its source")
            with adbc.connect(ready[1], autocommit=True) as connection, connection.cursor() as cursor:
                yield Engine(table, server.pid, lambda sql: cursor.execute(sql).fetchall(), f"'{table.url}'", ready[2])
        finally:
            server.kill()


@contextlib.contextmanager
def cluster(options: argparse.Namespace, table: Folder) -> Iterator[list[Engine]]:
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(NODES)]
        for probe in probes:
            probe.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]
        nodes = []
        for probe, address in zip(probes, addresses, strict=True):
            probe.close()
            flags = ["--cluster", f"large-{os.getpid()}", "--gossip", address, "--seed", addresses[0], "--detection-bound", "1m"]
            nodes.append(stack.enter_context(flightcache(options, table, f"{options.period_ms}ms", *flags)))

        def has_joined(node: Engine) -> bool:
            count, owned, preferred = (node.metric(f"flightcache_cluster_{name}") for name in ('nodes{state="active"}', "slots_owned", "slots_preferred"))
            return count == NODES and owned == preferred > 0

        wait_until(lambda: all(map(has_joined, nodes)), "the cluster forms")
        yield nodes


@functools.cache
def duckdb_connection() -> duckdb.DuckDBPyConnection:
    connection = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False})
    return connection.execute("SET enable_progress_bar = false")


def run_in_duckdb(sql: str) -> list[Any]:
    return duckdb_connection().execute(sql).fetchall()


@contextlib.contextmanager
def duck(table: Folder, freshness: str) -> Iterator[Engine]:
    """Starts a new DuckDB with its caches on. It runs in a separate process, so that its CPU time excludes that of the mock store."""
    packages = {name: importlib.resources.files(f"duckdb_extension_{name}") for name in DUCKDB_EXTENSIONS}
    setup = [f"LOAD '{package}/extensions/v{duckdb.__version__}/{name}.duckdb_extension'" for name, package in packages.items()]
    setup += [f"CREATE SECRET (TYPE s3, ENDPOINT '{table.store.address}', URL_STYLE 'path', USE_SSL false, KEY_ID 'k', SECRET 's', REGION 'us-east-1')"]
    setup += ["SET parquet_metadata_cache = true"]
    if freshness != "always":
        setup += ["SET enable_http_metadata_cache = true", "SET validate_external_file_cache = 'NO_VALIDATION'"]
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        process.submit(run_in_duckdb, ";".join(setup)).result()
        scan = DUCKDB_SCANS[type(table)].format(table.url.removesuffix("/"))
        yield Engine(table, process.submit(os.getpid).result(), lambda sql: process.submit(run_in_duckdb, sql).result(), scan)


def middle_file(table: Folder) -> int:
    """Returns the number of the first file of the day in the middle of the table's date range."""
    return table.days // 2 * table.files


def wait_until_quiet(store: MockStore) -> None:
    """Waits until the background store requests of the last statement have ended."""
    count = -1
    while count != len(store.requests):
        count = len(store.requests)
        time.sleep(0.2)


def cold(side: Side, table: Folder) -> list[Figure]:
    """Queries one day on a new engine. Returns the store requests and megabytes for anything but that day's data files, and the CPU time."""
    files = range(middle_file(table), middle_file(table) + table.files)
    own = set(map(table.key, files))
    with side(table, "1h") as engine:
        table.store.requests.clear()
        cpu_ms = engine.select(f"day = '{date_of(table.day_of(files[0]))}'", range(FILE_ROWS * files.start, FILE_ROWS * files.stop))
        wait_until_quiet(table.store)
        others = [request for request in table.store.requests if request.key not in own]
        return engine.figures(len(others), sum(request.bytes for request in others) / 1e6, cpu_ms)


def warm(side: Side, tables: Sequence[Folder], rounds: int) -> list[Figure]:
    """For each table, the median CPU time of a statement on a range within one file. The measurements of the tables are interleaved."""
    with contextlib.ExitStack() as stack:
        engines = [stack.enter_context(side(table, "1h")) for table in tables]
        times = [
            [engine.select_in_file(middle_file(engine.table), rows, with_day=type(engine.table) is Hive) for engine in engines]
            for rows in ROW_RANGES[: WARM_UP_ROUNDS + rounds]
        ]
        return [engine.figures(statistics.median(row[at] for row in times[WARM_UP_ROUNDS:]))[0] for at, engine in enumerate(engines)]


def fresh(options: argparse.Namespace, table: Folder) -> list[Figure]:
    """Makes all nodes of a cluster query one day repeatedly. Returns the listings, listed keys, other store requests and statements per freshness period."""
    period_s = options.period_ms / 1e3
    with cluster(options, table) as nodes:

        def keep_reading(seconds: float) -> int:
            deadline = time.monotonic() + seconds
            statements = 0
            while time.monotonic() < deadline:
                nodes[statements % NODES].select_in_file(middle_file(table), with_day=True)
                statements += 1
                time.sleep(period_s / 100)
            return statements

        for node in nodes:
            node.select_in_file(middle_file(table), with_day=True)
        keep_reading(period_s)
        table.store.requests.clear()
        began = time.monotonic()
        statements = keep_reading(options.periods * period_s)
        counts = table.store.take_counts()
        periods = (time.monotonic() - began) / period_s
        # Check that every node sees a new file within one freshness period. Otherwise a low number of listings could just mean that the nodes serve stale
        # data.
        number = table.commit(table.day_of(middle_file(table)))
        keep_reading(period_s)
        for node in nodes:
            node.select_in_file(number, with_day=True)
        nodes[0].has_failed = any(node.has_failed for node in nodes)
        return nodes[0].figures(*(count / periods for count in (counts["LIST"], counts["listed"], counts["GET"] + counts["HEAD"], statements)))


def after_commits(side: Side, tables: Sequence[Folder], rounds: int) -> list[list[Figure]]:
    """For each table, what the first statement after a commit costs: the median CPU time, and the mean kB added to the cache and the process."""

    def memory_kb(engines: list[Engine]) -> list[tuple[float, float]]:
        # The server returns free memory to the system within a second.
        time.sleep(2)
        return [(engine.metric("flightcache_cache_resident_bytes") / 1e3 if engine.admin else 0, engine.anonymous_bytes() / 1e3) for engine in engines]

    first_new_t = {table: FILE_ROWS * (table.count + len(table.added)) for table in tables}

    def commit_and_select(engine: Engine) -> float:
        """Commits a file and queries the new rows. The SQL text never changes, because a new cached plan would distort the memory measurement."""
        values = range(first_new_t[engine.table], FILE_ROWS * (engine.table.commit() + 1))
        return engine.select(f"t >= {values.start}", values)

    with contextlib.ExitStack() as stack:
        engines = [stack.enter_context(side(table, "always")) for table in tables]
        for engine in engines * WARM_UP_ROUNDS:
            commit_and_select(engine)
        before = memory_kb(engines)
        times = [[commit_and_select(engine) for engine in engines] for _ in range(rounds)]
        added = [[(new - old) / rounds for old, new in zip(*pair, strict=True)] for pair in zip(before, memory_kb(engines), strict=True)]
        return [engine.figures(statistics.median(row[at] for row in times), *added[at]) for at, engine in enumerate(engines)]


def at_most(limit: int) -> Bar:
    return lambda figures: (f"at most {limit}", max(figures) <= limit)


def at_least(limit: int) -> Bar:
    return lambda figures: (f"at least {limit}", min(figures) >= limit)


def growth(figures: list[float]) -> tuple[str, bool]:
    """Checks that no measurement exceeds `MAX_GROWTH` times that of the smallest table. Returns a description and the verdict."""
    ratio = f"{max(figures[1:]) / figures[0]:,.1f} times, " if figures[0] > 0 else ""
    return f"{ratio}at most {MAX_GROWTH}", max(figures) <= MAX_GROWTH * max(figures[0], 0)


def print_head(title: str, tables: Sequence[Folder]) -> None:
    print(f"\n| {title} |", *(f"{table.count:,} files |" for table in tables), f"bar |\n|---|{'--:|' * len(tables)}---|")


def print_row(title: str, figures: Sequence[Figure], digits: int = 0, bar: Bar | None = None) -> None:
    known = [figure for figure in figures if figure is not None]
    verdict = ""
    if bar:
        text, is_met = bar(known) if len(known) == len(figures) else ("an error", False)
        verdict = f"{'met' if is_met else '**missed**'}: {text} "
    print(f"| {title} |", *("error |" if figure is None else f"{figure:,.{digits}f} |" for figure in figures), f"{verdict}|", flush=True)


def report(options: argparse.Namespace, store: MockStore) -> None:
    has_duckdb = not options.without_duckdb
    ours: Side = functools.partial(flightcache, options)
    kinds = [kind for kind in (Hive, Iceberg, Delta) if kind.__name__.lower() in options.formats]
    formats = {kind.__name__: [kind(store, f"{kind.__name__.lower()}-{files}", files, options.days) for files in options.files] for kind in kinds}
    sizes = next(iter(formats.values()))
    # Generate the tables' checkpoints now. Otherwise the first listing of each table's log would wait for them, and might time out.
    for found in filter(None, store.written.values()):
        found.size()

    def report_warm(name: str, tables: Sequence[Folder]) -> None:
        print_row(name, warm(ours, tables, options.rounds), 1, growth)
        if has_duckdb:
            print_row(f"{name}, DuckDB", warm(duck, tables, DUCKDB_ROUNDS), 1)

    if "cold" in options.only:
        print_head("one day, cold, beyond its own files", sizes)
        for name, tables in formats.items():
            sides: dict[str, Side] = {name: ours, f"{name}, DuckDB": duck} if has_duckdb else {name: ours}
            for title, side in sides.items():
                requests, megabytes, cpu_ms = zip(*(cold(side, table) for table in tables), strict=True)
                print_row(f"{title}: requests", requests, 0, at_most(MAX_COLD_REQUESTS) if side is ours else None)
                print_row(f"{title}: MB", megabytes, 2)
                print_row(f"{title}: CPU ms, with its files", cpu_ms)
    if "warm" in options.only:
        print_head("one file's range, warm: CPU ms", sizes)
        for name, tables in formats.items():
            report_warm(name, tables)
    if "folder" in options.only:
        folders = [Folder(store, f"folder-{files}", 1, files, FOLDER_COLUMNS) for files in options.folder_files]
        print_head("the same without partitions: CPU ms", folders)
        report_warm(f"{FOLDER_COLUMNS} columns", folders)
    if "fresh" in options.only:
        print_head(f"keeping one day fresh on {NODES} nodes, in a period", sizes)
        for name, tables in formats.items():
            listings, keys, others, statements = zip(*(fresh(options, table) for table in tables), strict=True)
            print_row(f"{name}: listings", listings, 1, at_most(MAX_LISTINGS))
            print_row(f"{name}: listed keys", keys)
            print_row(f"{name}: other requests", others, 1)
            print_row(f"{name}: statements", statements, 0, at_least(MIN_STATEMENTS))
    if "commit" in options.only:
        print_head("the first statement after a commit", sizes)
        for name in (name for name in formats if name != "Hive"):
            cpu_ms, cache_kb, process_kb = zip(*after_commits(ours, formats[name], options.rounds), strict=True)
            print_row(f"{name}: CPU ms", cpu_ms, 1, growth)
            print_row(f"{name}: kB added to the cache", cache_kb, 1, growth)
            print_row(f"{name}: kB added to the process", process_kb)
            if has_duckdb:
                print_row(f"{name}, DuckDB: CPU ms", [figures[0] for figures in after_commits(duck, formats[name], DUCKDB_ROUNDS)], 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True, help="the program flightcache-server")
    parser.add_argument("--capacity", default="1GiB", help="of each server")
    parser.add_argument("--days", type=int, default=1_000)
    parser.add_argument("--files", type=int, nargs="+", default=[1, 100, 1_000], help="files a day, for two or more sizes of table")
    parser.add_argument("--folder-files", type=int, nargs="+", default=[300, 3_000], help="two or more sizes of the folder without partitions")
    parser.add_argument("--rounds", type=int, default=21, help="warm statements, and commits, for each table")
    parser.add_argument("--period-ms", type=int, default=4_000, help="the cluster's freshness")
    parser.add_argument("--periods", type=int, default=4, help="how long the cluster's requests are counted")
    for name, choices in {"only": ["cold", "warm", "folder", "fresh", "commit"], "formats": ["hive", "iceberg", "delta"]}.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--without-duckdb", action="store_true")
    options = parser.parse_args()
    options.files, options.folder_files = sorted(set(options.files)), sorted(set(options.folder_files))
    if min(len(options.files), len(options.folder_files)) < 2:
        parser.error("--files and --folder-files need two or more sizes")
    if min(options.days, *options.files, *options.folder_files, options.rounds, options.period_ms, options.periods) < 1:
        parser.error("numbers must be positive")
    if options.rounds > (most := len(ROW_RANGES) - WARM_UP_ROUNDS):
        parser.error(f"a file has different ranges for {most} rounds only")
    missing = [f"duckdb-extension-{name}" for name in DUCKDB_EXTENSIONS if not importlib.util.find_spec(f"duckdb_extension_{name}")]
    if missing and not options.without_duckdb:
        parser.error(f"install {', '.join(missing)}, or pass --without-duckdb")
    confine_this_process()
    with mock_store() as store:
        report(options, store)


if __name__ == "__main__":
    main()
