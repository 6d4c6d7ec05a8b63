"""Measures one user's dashboard panel beside another user's heavy statements. Several builds of the server take turns.

Then measures a granted view on the first build. Prints Markdown.
"""

import argparse
import concurrent.futures
import contextlib
import hashlib
import itertools
import pathlib
import secrets
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator

import duckdb
import nodes
import psycopg

ROWS = """SELECT n AS id, (hash(n) % 200000)::BIGINT AS visitor, 'kind ' || n % 20 AS kind, (n * 37 % 100000 / 100)::DECIMAL(9, 2) AS price,
    '/shop/' || hash(n + 1) % 50000 || '/item' AS url, TIMESTAMP '2026-01-01' + INTERVAL (n) SECOND AS seen"""
PANEL = "SELECT kind, count(*), sum(price) FROM events WHERE price > 10 GROUP BY kind ORDER BY kind"
# Expensive statements that create background load. Each execution fills {} with a new number, so that no cached result can be reused.
HEAVY = [
    "SELECT count(*) FROM (SELECT visitor, count(*) AS n FROM events WHERE id <> {} GROUP BY visitor) visitors WHERE n > 20",
    "SELECT count(*) FROM events a JOIN (SELECT id, price FROM events WHERE id < 200000) b ON a.visitor = b.id WHERE a.price > b.price AND a.id <> {}",
    "SELECT max(n) FROM (SELECT row_number() OVER (PARTITION BY kind ORDER BY price) AS n FROM events WHERE id % 4 = 0 AND id <> {}) ranked",
    "SELECT count(*) FROM events WHERE id % 4 = 0 AND md5(url || '{}') < '1'",
]
VISIBLE = "SELECT * FROM events WHERE kind <> 'kind 3'"
OF_VIEW = {
    "the panel": PANEL.replace("events", "{}"),
    "one row by id": "SELECT * FROM {} WHERE id = 7777",
    "the top ten": "SELECT id, url FROM {} ORDER BY price DESC, id LIMIT 10",
    "a computed filter": "SELECT count(*) FROM {} WHERE visitor % 7 = 1",
}
# The label of the dashboard query in the results, for each value of the server's `--reuse` flag.
PANELS = {"off": "panel", "on": "reused panel"}
NUMBERS = itertools.count()


@contextlib.contextmanager
def serving(program: str, folder: pathlib.Path, reuse: str, count: int = 1, pinned: bool = False) -> Iterator[list[str]]:
    """Yields the URLs of warm servers. `etl` and `bi` may read the table, and `tenant` may not. Each name is its own password."""
    etl, bi, tenant = (f'{user} = "sha256:{hashlib.sha256(user.encode()).hexdigest()}"' for user in ("etl", "bi", "tenant"))
    (folder / "cluster.secret").write_text(f"fct_{secrets.token_urlsafe(32)}")
    config = folder / "server.toml"
    config.write_text(f"""tables = {{events = "file://{folder}/events.parquet"}}
        access.cluster_secret = "{folder}/cluster.secret"
        access.role = [{{name = "staff", read = ["file://{folder}/"], manage = true, tokens = {{{etl}, {bi}}}}}, {{name = "tenant", tokens = {{{tenant}}}}}]""")
    command = [program, "--source", f"file://{folder}/", "--config", str(config), "--reuse", reuse]
    with nodes.running(command, count, pinned) as servers:
        urls = [server.addresses["postgres"] for server in servers]
        for _ in range(3):
            heavy_ms(urls[-1], len(HEAVY), 1)
            panel_ms(urls[0], "bi", 2)
        yield urls


def run_heavy(url: str, goes_on: Callable[[int], bool]) -> None:
    with psycopg.connect(url, password="etl", autocommit=True) as connection:
        while goes_on(number := next(NUMBERS)):
            connection.execute(HEAVY[number % len(HEAVY)].format(number).encode())


def heavy_ms(url: str, count: int, connections: int) -> float:
    """Returns the milliseconds that `count` expensive statements take."""
    end = next(NUMBERS) + count
    began = time.perf_counter()
    with concurrent.futures.ThreadPoolExecutor(connections) as pool:
        list(pool.map(lambda _: run_heavy(url, lambda number: number <= end), range(connections)))
    return (time.perf_counter() - began) * 1e3


def timed(connection: psycopg.Connection, statement: bytes) -> float:
    began = time.perf_counter()
    connection.execute(statement)
    return (time.perf_counter() - began) * 1e3


def panel_ms(url: str, user: str, count: int) -> list[float]:
    """Returns the duration of each of several runs of the dashboard query, which are a tenth of a second apart."""
    times = []
    with psycopg.connect(url, password=user, autocommit=True) as connection:
        for _ in range(count):
            time.sleep(0.1)
            times.append(timed(connection, PANEL.encode()))
    return times


def beside(urls: list[str], heavy: int, user: str, count: int) -> list[float]:
    """Returns the times of a user's panel at the first server, while `etl` keeps `heavy` statements running at the last."""
    ended = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(heavy + 1) as pool:
        running = [pool.submit(run_heavy, urls[-1], lambda _: not ended.is_set()) for _ in range(heavy)]
        time.sleep(1 if heavy else 0)
        try:
            return panel_ms(urls[0], user, count)
        finally:
            ended.set()
            for statement in running:
                statement.result()


def compare_cluster(program: str, folder: pathlib.Path, options: argparse.Namespace) -> None:
    """Prints how much heavy statements slow the panel down on one node and in a cluster. Each node has one core."""
    heavy = options.heavy[0]
    print(f"| | nodes | alone | beside {heavy} of another user | slowdown |\n|---|--:|--:|--:|--:|")
    for (reuse, panel), count in itertools.product(PANELS.items(), [1, options.nodes]):
        with serving(program, folder, reuse, count, pinned=True) as urls:
            alone, loaded = (statistics.median(beside(urls, running, "bi", options.refreshes)) for running in (0, heavy))
        print(f"| {panel} | {count} | {alone:,.1f} ms | {loaded:,.1f} ms | {loaded / alone:.2f} |", flush=True)


def compare_view(url: str, count: int) -> None:
    """Prints the times of statements on a granted view, and on the table with the view's filter."""
    print("\n| | granted view | table |\n|---|---|---|")
    with psycopg.connect(url, password="tenant", autocommit=True) as tenant, psycopg.connect(url, password="bi", autocommit=True) as staff:
        staff.execute(f"CREATE VIEW visible AS {VISIBLE}; GRANT SELECT ON visible TO tenant")
        for title, statement in OF_VIEW.items():
            sides = [(tenant, statement.format("visible").encode()), (staff, statement.format(f"({VISIBLE}) visible").encode())]
            if len({tuple(connection.execute(text).fetchall()) for connection, text in sides}) > 1:
                raise SystemExit(f"the rows differ: {statement}")
            rounds = [[timed(connection, text) for connection, text in sides] for _ in range(count)]
            print(f"| {title} |", *(f"{statistics.median(side):,.2f} ms |" for side in zip(*rounds, strict=True)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", help="release builds of flightcache-server")
    parser.add_argument("--heavy", type=int, nargs="+", default=[20, 100], help="numbers of heavy statements at a time")
    parser.add_argument("--nodes", type=int, help="compares a cluster of this size with one node instead; it needs as many cores")
    for name, default in {"rows": 4_000_000, "refreshes": 20, "rounds": 3}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        duckdb.execute(f"COPY ({ROWS} FROM range({options.rows}) numbers(n)) TO '{name}/events.parquet'")
        if options.nodes:
            compare_cluster(options.programs[0], pathlib.Path(name), options)
            return
        print("| |", *(f"{program} |" for program in options.programs), f"\n|---|{'---|' * len(options.programs)}")
        for reuse, panel in PANELS.items():
            with contextlib.ExitStack() as stack:
                urls = [stack.enter_context(serving(program, pathlib.Path(name), reuse))[0] for program in options.programs]
                for heavy, user in [(0, "bi"), *((heavy, "bi") for heavy in options.heavy), (options.heavy[0], "etl")]:
                    title = f"beside {heavy} of {'another' if user == 'bi' else 'the same'} user" if heavy else "alone"
                    sides = [beside([url], heavy, user, options.refreshes) for url in urls]
                    print(f"| {panel} {title} |", *(f"{statistics.median(ms):,.1f} ms, at most {max(ms):,.0f} |" for ms in sides), flush=True)
                for heavy in [1, options.heavy[0]] if reuse == "off" else []:
                    count = len(HEAVY) * max(2, heavy // 2)
                    rounds = [[heavy_ms(url, count, heavy) for url in urls] for _ in range(options.rounds)]
                    medians = (f"{statistics.median(side):,.0f} ms |" for side in zip(*rounds, strict=True))
                    print(f"| {count} heavy statements, {heavy} at a time |", *medians, flush=True)
        with serving(options.programs[0], pathlib.Path(name), "off") as [url]:
            compare_view(url, options.refreshes * options.rounds)


if __name__ == "__main__":
    main()
