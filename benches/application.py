"""Measures an application's small statements, none asked twice, beside DuckDB's tables and a tuned table of chdb. Prints Markdown."""

import argparse
import asyncio
import contextlib
import datetime
import hashlib
import itertools
import json
import pathlib
import random
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import asyncpg
import duckdb
import nodes
import psycopg

TENANTS = 5_000
FILE_ROWS = 1_000_000
START = datetime.datetime(2026, 1, 1)
YEAR_SECONDS = 365 * 86_400
LAYOUTS = {"by_tenant": "tenant, placed", "by_time": "placed"}
TENFOLD = "tenfold"
STATEMENTS = {
    "count and sum since a time": "SELECT count(*), sum(cents) FROM {table} WHERE tenant = {tenant} AND placed >= {since}",
    "five top items": "SELECT item, sum(cents) AS total FROM {table} WHERE tenant = {tenant} GROUP BY item ORDER BY total DESC, item LIMIT 5",
    "latest 20 orders": "SELECT number, item, cents FROM {table} WHERE tenant = {tenant} ORDER BY placed DESC LIMIT 20",
    "one order by its number": "SELECT tenant, item, cents FROM {table} WHERE number = {number}",
}
# The statements used to compare a cluster with a single node. They run on the files that are sorted by time.
CLUSTER_STATEMENTS = STATEMENTS | {
    "ten largest orders since a time": "SELECT number, cents FROM {table} WHERE placed >= {since} ORDER BY cents DESC, number LIMIT 10",
    "a panel since a time": "SELECT tenant % 10 AS region, count(*), sum(cents) FROM {table} WHERE placed >= {since} GROUP BY 1 ORDER BY 1",
}
# The benchmark itself uses the PostgreSQL port, so all Flight requests come from other nodes.
NODE_REQUESTS = 'requests_total{method="do_'
CONNECTIONS = 32
# CPU seconds after which DuckDB or ClickHouse skips the remaining statements of a measurement.
PEER_SECONDS = 4
Rows = Sequence[Sequence[Any]]
# A SQL statement with placeholders such as `$1`, and the values for those placeholders.
Request = tuple[str, list[Any]]


class Side(NamedTuple):
    run: Callable[[str, list[Any]], Rows]
    cpu_seconds: Callable[[], float]
    max_seconds: float = float("inf")


def orders(rows: int, first: int, end: int) -> str:
    """Returns a query that generates the orders `first` to `end` of a table with `rows` orders, sorted by time."""
    return f"""SELECT (hash(n) % {TENANTS})::INT AS tenant, TIMESTAMP '{START}' + to_microseconds(n * {YEAR_SECONDS * 10**6 // rows}) AS placed,
        'ORD-' || left(md5(n::TEXT), 16) AS number, 'item ' || hash(n + {rows}) % 2000 AS item, (hash(n + 2 * {rows}) % 50000)::BIGINT AS cents
        FROM range({first}, {min(end, rows)}) AS numbers(n)"""


def generate(duck: duckdb.DuckDBPyConnection, folder: pathlib.Path, rows: int) -> None:
    """Writes the orders in each sort order, as a DuckDB table and as Parquet files, and a ten times larger table as files only. Skips existing tables."""
    if not (folder / TENFOLD).exists():
        (folder / TENFOLD).mkdir()
        for first in range(0, 10 * rows, FILE_ROWS):
            duck.execute(f"COPY ({orders(10 * rows, first, first + FILE_ROWS)}) TO '{folder / TENFOLD}/{first:012}.parquet'")
    for table, order in LAYOUTS.items():
        if not (folder / table).exists():
            duck.execute(f"CREATE OR REPLACE TABLE {table} AS {orders(rows, 0, rows)} ORDER BY {order}; CHECKPOINT")
            (folder / table).mkdir()
            for first in range(0, rows, FILE_ROWS):
                duck.execute(f"COPY (FROM {table} WHERE rowid >= {first} AND rowid < {first + FILE_ROWS}) TO '{folder / table}/{first:012}.parquet'")


def requests(template: str, table: str, rows: int) -> Iterator[Request]:
    """Yields one request for each tenant."""
    chance = random.Random(template + table)
    names = re.findall(r"\{(tenant|since|number)\}", template)
    sql = template.format(table=table, **{name: f"${at + 1}" for at, name in enumerate(names)})
    for tenant in chance.sample(range(TENANTS), TENANTS):
        since = START + datetime.timedelta(seconds=chance.randrange(YEAR_SECONDS // 2, YEAR_SECONDS * 9 // 10))
        number = "ORD-" + hashlib.md5(str(chance.randrange(rows)).encode()).hexdigest()[:16]
        yield sql, [{"tenant": tenant, "since": since, "number": number}[name] for name in names]


@contextlib.contextmanager
def serving(command: list[str], folder: pathlib.Path, count: int = 1) -> Iterator[tuple[Side, list[nodes.Node]]]:
    """Starts new servers, and yields an engine that sends statements to them in round-robin order."""
    config = folder / "server.toml"
    config.write_text("[tables]\n" + "".join(f'{table} = "file://{folder / table}/"\n' for table in [*LAYOUTS, TENFOLD]))
    with contextlib.ExitStack() as stack:
        servers = stack.enter_context(nodes.running([*command, "--source", f"file://{folder}/", "--config", str(config)], count))
        connections = [psycopg.connect(server.addresses["postgres"], autocommit=True, cursor_factory=psycopg.RawCursor) for server in servers]
        turns = itertools.cycle([stack.enter_context(connection) for connection in connections])

        def run(sql: str, values: list[Any]) -> Rows:
            return next(turns).execute(sql, values, prepare=True).fetchall()

        yield Side(run, lambda: sum(server.cpu_seconds() for server in servers)), servers


@contextlib.contextmanager
def clickhouse(folder: pathlib.Path) -> Iterator[Side]:
    """Loads the orders into one ClickHouse table, which is compared with both file layouts. It is sorted by tenant and time, and has a Bloom index on the
    order number.
    """
    from chdb import session

    with session.Session(str(folder / "chdb")) as connection:
        connection.query(f"""CREATE TABLE IF NOT EXISTS orders (tenant Int32, placed DateTime64(6, 'UTC'), number String, item LowCardinality(String),
            cents Int64, INDEX numbers number TYPE bloom_filter(0.001) GRANULARITY 1) ENGINE = MergeTree ORDER BY (tenant, placed)
            AS SELECT * FROM file('{folder}/by_tenant/*.parquet')""")
        connection.query("OPTIMIZE TABLE orders FINAL SETTINGS optimize_skip_merged_partitions = 1")

        def run(sql: str, values: list[Any]) -> Rows:
            text = re.sub(r"\$(\d)", lambda found: f"'{values[int(found[1]) - 1]}'", re.sub("|".join(LAYOUTS), "orders", sql))
            return [json.loads(line) for line in connection.query(text, "JSONCompactEachRow").bytes().splitlines()]

        yield Side(run, time.process_time, PEER_SECONDS)


def settle(side: Side) -> None:
    """Waits until an engine has finished its background work."""
    while idle_cores(side, 0.5) >= 0.2:
        pass


def idle_cores(side: Side, seconds: float) -> float:
    """Returns the number of cores that an engine uses while it receives no statements."""
    began = side.cpu_seconds()
    time.sleep(seconds)
    return (side.cpu_seconds() - began) / seconds


def warm(side: Side, tables: Iterable[str]) -> None:
    """Reads every column twice, after which a server encodes it."""
    for table in tables:
        for least in range(2):
            side.run(f"SELECT min(tenant), min(placed), min(number), min(item) FROM {table} WHERE cents > $1", [least + 100])
    settle(side)


def measure(sides: dict[str, Side], asked: list[Request]) -> dict[str, float]:
    """Returns each engine's CPU milliseconds per statement. All engines must return the same rows."""
    costs, answers = {}, {}
    for name, side in sides.items():
        settle(side)
        began = side.cpu_seconds()
        found = [side.run(*request) for request in asked if side.cpu_seconds() - began < side.max_seconds]
        costs[name] = (side.cpu_seconds() - began) * 1e3 / len(found)
        answers[name] = [[tuple(map(str, row)) for row in rows] for rows in found]
    for one, other in itertools.combinations(sides, 2):
        if any(own != theirs for own, theirs in zip(answers[one], answers[other], strict=False)):
            raise SystemExit(f"the rows of {one} and {other} differ: {asked[0][0]}")
    return costs


def compare_clusters(command: list[str], folder: pathlib.Path, options: argparse.Namespace) -> None:
    """Prints the CPU time of a statement, summed over all nodes and less their idle time, and the requests between the nodes."""
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(serving(command, folder, count)) for count in options.nodes]
        for side, _ in clusters:
            warm(side, ["by_time"])
        idle = [idle_cores(side, 3) for side, _ in clusters]
        print("| statement |", *(f"{count} node{'s' * (count > 1)} |" for count in options.nodes), "\n|---|" + "--:|" * len(clusters))
        for name, sql in CLUSTER_STATEMENTS.items():
            if options.only not in name:
                continue
            asked = list(itertools.islice(requests(sql, "by_time", options.rows), options.warm_up + options.statements))
            cells, answers = [], []
            for (side, servers), cores in zip(clusters, idle, strict=True):
                for request in asked[: options.warm_up]:
                    side.run(*request)
                settle(side)
                between = -sum(server.metric(NODE_REQUESTS) for server in servers)
                began, cpu = time.perf_counter(), side.cpu_seconds()
                answers.append([side.run(*request) for request in asked[options.warm_up :]])
                cpu = side.cpu_seconds() - cpu - cores * (time.perf_counter() - began)
                between += sum(server.metric(NODE_REQUESTS) for server in servers)
                cells.append(f"{cpu * 1e3 / options.statements:.1f}" + f" ({between / options.statements:.1f})" * (len(servers) > 1))
            if any(answer != answers[0] for answer in answers):
                raise SystemExit(f"the rows differ between the clusters: {sql}")
            print(f"| {name} |", *(f"{cell} |" for cell in cells), flush=True)


async def at_rate(url: str, asked: list[Request], rate: float) -> tuple[float, float]:
    """Statements a second, and the 99th percentile in milliseconds. A statement's time counts from when it was due."""
    idle: asyncio.Queue[Any] = asyncio.Queue()
    for _ in range(CONNECTIONS):
        idle.put_nowait(await asyncpg.connect(url))
    began = time.perf_counter()

    async def timed(due: float, sql: str, values: list[Any]) -> float:
        await asyncio.sleep(due - time.perf_counter())
        connection = await idle.get()
        await connection.fetch(sql, *values)
        idle.put_nowait(connection)
        return time.perf_counter() - due

    seconds = await asyncio.gather(*(timed(began + at / rate, *request) for at, request in enumerate(asked)))
    achieved = len(asked) / (time.perf_counter() - began)
    while not idle.empty():
        await idle.get_nowait().close()
    return achieved, statistics.quantiles(seconds, n=100)[-1] * 1e3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", metavar="NAME=PATH", help="builds of flightcache-server; the first is compared with the peers")
    parser.add_argument("--folder", type=pathlib.Path, help="keeps the data for later runs")
    parser.add_argument("--capacity", default="12GiB")
    parser.add_argument("--only", default="", help="a part of the names of the statements to run")
    parser.add_argument("--nodes", type=int, nargs="+", help="compares clusters of these sizes, of the first build, instead of the peers")
    parser.add_argument("--server-flag", action="append", default=[], help="one more flag for each server, as --server-flag=--sql-one-node=1MiB")
    for name, default in {"rows": 12_000_000, "warm-up": 200, "statements": 200, "rate": 200}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    if options.warm_up + 3 * options.statements > TENANTS:
        parser.error(f"a statement can be asked only {TENANTS} times: once to warm up, and three times --statements")
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(options.folder or stack.enter_context(tempfile.TemporaryDirectory())).resolve() / str(options.rows)
        folder.mkdir(parents=True, exist_ok=True)
        duck = stack.enter_context(duckdb.connect(folder / "orders.duckdb"))
        duck.execute("SET enable_progress_bar = false")
        generate(duck, folder, options.rows)
        programs = dict(program.split("=", 1) for program in options.programs)
        commands = {name: [path, "--capacity", options.capacity, *options.server_flag] for name, path in programs.items()}
        if options.nodes:
            compare_clusters(next(iter(commands.values())), folder, options)
            return
        servers = {name: stack.enter_context(serving(command, folder)) for name, command in commands.items()}
        peers = {
            "DuckDB": Side(lambda sql, values: duck.execute(sql, values).fetchall(), time.process_time, PEER_SECONDS),
            "chdb": stack.enter_context(clickhouse(folder)),
        }
        sides = {name: side for name, (side, _) in servers.items()} | peers
        for side in sides.values():
            warm(side, LAYOUTS)
        first = next(iter(servers))
        streams = {(table, name): requests(sql, table, options.rows) for table in LAYOUTS for name, sql in STATEMENTS.items() if options.only in name}

        print("| files | statement |", *(f"{name} |" for name in sides), "against the better peer |\n|---|---|" + "--:|" * (len(sides) + 1))
        ratios = []
        for (table, name), stream in streams.items():
            measure(sides, [next(stream) for _ in range(options.warm_up)])
            costs = measure(sides, [next(stream) for _ in range(options.statements)])
            ratios.append(costs[first] / min(costs[peer] for peer in peers))
            print(f"| {table.replace('_', ' ')} | {name} |", *(f"{cost:.1f} |" for cost in costs.values()), f"{ratios[-1]:.2f} |", flush=True)
        print(f"\nThe geometric mean is {statistics.geometric_mean(ratios):.2f}.")

        [server] = servers[first][1]
        resident = dict(re.findall(r"flightcache_(\w+)_resident_bytes (\d+)", server.metrics()))
        print(f"Indexes take {int(resident.get('index', 0)) / 1e6:.0f} MB of the {int(resident['cache']) / 1e6:.0f} MB that are cached.")
        for rate in (float("inf"), options.rate):
            mixed = [next(stream) for _ in range(options.statements) for stream in streams.values()]
            achieved, slowest = asyncio.run(at_rate(server.addresses["postgres"], mixed, rate))
            outcome = f"at a fixed rate, with a 99th percentile of {slowest:.0f} ms" if rate == options.rate else "at most"
            print(f"{CONNECTIONS} connections: {achieved:.0f} statements a second {outcome}.")

        warm(sides[first], [TENFOLD])
        stream = requests(STATEMENTS["one order by its number"], TENFOLD, 10 * options.rows)
        if any(len(sides[first].run(*next(stream))) != 1 for _ in range(options.warm_up)):
            raise SystemExit("an order of the tenfold table was not found")
        costs = measure({first: sides[first]}, [next(stream) for _ in range(options.statements)])
        print(f"One order by its number, among ten times as many, takes {costs[first]:.1f} ms.")


if __name__ == "__main__":
    main()
