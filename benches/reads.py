"""Measures first reads beside DuckDB: the time, and the requests and bytes that the store sees. Prints Markdown.

The store is the one that the AWS_* variables name, over plain HTTP. Both sides reach it through one proxy, which delays and counts.
"""

import argparse
import asyncio
import contextlib
import importlib.resources
import io
import os
import re
import statistics
import subprocess
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.fs
import pyarrow.parquet as pq

Columns = dict[str, Any]
Run = Callable[[str], list[Any]]

# Each case has a name, a table, and a SQL statement in which {} stands for the table.
CASES = [
    ("two columns of five", "events.parquet", "SELECT k, sum(a) FROM {} GROUP BY k"),
    ("half of 40 files", "days/", "SELECT k, sum(a) FROM {} WHERE day >= '2026-01-11' GROUP BY k"),
    ("one partition of 2,000 files", "hours/", "SELECT k, sum(a) FROM {} WHERE day = '2026-01-07' AND hour = 13 GROUP BY k"),
    ("the latest day", "days/", "SELECT sum(a) FROM {0} WHERE day = (SELECT max(day) FROM {0})"),
    ("the latest hour", "events.parquet", "SELECT sum(a) FROM {0} WHERE ts > (SELECT max(ts) - INTERVAL 1 HOUR FROM {0})"),
    ("`date_trunc`", "events.parquet", "SELECT sum(a) FROM {} WHERE date_trunc('day', ts) >= '2026-01-12'"),
    ("a deep `OFFSET`", "events.parquet", "SELECT * FROM {} LIMIT 10 OFFSET 900000"),
    ("one field of 50", "wide.parquet", "SELECT sum(s.f7) FROM {}"),
    ("a bounding box", "places.parquet", "SELECT count(*), sum(a) FROM {} WHERE bbox.xmin BETWEEN 10 AND 11"),
    ("the paths of images", "images.parquet", "SELECT image.path FROM {}"),
    ("500 tiny row groups", "tiny_groups.parquet", "SELECT sum(a) FROM {}"),
    ("one row by id", "large_groups.parquet", "SELECT * FROM {} WHERE id = 654321"),
]


def tables() -> Iterator[tuple[str, Columns, int]]:
    """Each file's key, its columns, and the rows of its row groups."""
    rng = np.random.default_rng(7)

    def events(start: int, rows: int) -> Columns:
        ids = np.arange(start, start + rows)
        seconds = np.datetime64("2026-01-01T00:00:00", "us") + ids.astype("timedelta64[s]")
        return {"id": ids, "ts": seconds, "k": rng.integers(20, size=rows), "a": rng.random(rows), "b": rng.random(rows)}

    def nested(fields: Columns) -> Any:
        return pa.table(fields).to_struct_array()

    yield "events.parquet", events(0, 1_000_000), 50_000
    yield "large_groups.parquet", events(0, 1_000_000), 500_000
    yield "tiny_groups.parquet", events(0, 50_000), 100
    for file in range(40):
        yield f"days/day=2026-01-{1 + file // 2:02}/{file}.parquet", events(50_000 * file, 50_000), 50_000
    for file in range(2_000):
        yield f"hours/day=2026-01-{1 + file // 100:02}/hour={10 + file % 100 // 10}/{file}.parquet", events(100 * file, 100), 100
    yield "wide.parquet", {"s": nested({f"f{at}": rng.random(50_000) for at in range(50)})}, 10_000
    x, y = np.sort(rng.uniform(-180, 180, 400_000)), rng.uniform(0, 90, 400_000)
    yield "places.parquet", {"bbox": nested({"xmin": x, "xmax": x + 0.01, "ymin": y, "ymax": y + 0.01}), "a": rng.random(len(x))}, 10_000
    images = {"bytes": [rng.bytes(100_000) for _ in range(400)], "path": [f"{at}.jpg" for at in range(400)]}
    yield "images.parquet", {"id": np.arange(400), "image": nested(images)}, 100


def upload(endpoint: str, root: str) -> None:
    """Writes the tables, unless the last of them is there."""
    store = pyarrow.fs.S3FileSystem(endpoint_override=endpoint)
    if store.get_file_info(f"{root}/images.parquet").is_file:
        return
    for key, columns, rows in tables():
        data = io.BytesIO()
        batch_rows = 1 if "image" in columns else 1_024
        pq.write_table(pa.table(columns), data, row_group_size=rows, use_dictionary=["k"], write_page_index=True, write_batch_size=batch_rows)
        with store.open_output_stream(f"{root}/{key}") as out:
            out.write(data.getvalue())


class Proxy:
    """Delays each request, and counts requests and the bytes of responses. Requests with a body are not supported."""

    def __init__(self, endpoint: str, delay_s: float) -> None:
        self.upstream, self.delay_s = urllib.parse.urlsplit(endpoint), delay_s
        self.requests = self.bytes = 0
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", backlog=1_024))
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        responses, store = await asyncio.open_connection(self.upstream.hostname, self.upstream.port or 80, limit=1 << 20)

        async def respond() -> None:
            with contextlib.suppress(ConnectionError):
                while data := await responses.read(1 << 20):
                    self.bytes += len(data)
                    client.write(data)
                    await client.drain()

        responding = asyncio.create_task(respond())
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError), contextlib.closing(client), contextlib.closing(store):
            while head := await requests.readuntil(b"\r\n\r\n"):
                self.requests += 1
                await asyncio.sleep(self.delay_s)
                store.write(head)
        responding.cancel()


@dataclass
class Cost:
    ms: float
    requests: int
    megabytes: float
    rows: list[Any]


@contextlib.contextmanager
def flightcache(program: str, proxy: Proxy, root: str) -> Iterator[Run]:
    """Starts a new server with result caching off."""
    command = [program, "--source", f"s3://{root}/", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--reuse", "off"]
    env = os.environ | {"AWS_ENDPOINT_URL": f"http://{proxy.address}", "AWS_ALLOW_HTTP": "true"}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        try:
            ready = re.search(r"flight=(\S+)", server.stdout.readline() if server.stdout else "")
            if not ready:
                raise SystemExit(f"the server did not start: {' '.join(command)}")
            with adbc.connect(ready[1], autocommit=True) as connection, connection.cursor() as cursor:
                yield lambda sql: list(cursor.execute(sql).fetchall())
        finally:
            server.terminate()


@contextlib.contextmanager
def duck(proxy: Proxy) -> Iterator[Run]:
    """A new database with all its caches on."""
    extension = importlib.resources.files("duckdb_extension_httpfs") / "extensions" / f"v{duckdb.__version__}" / "httpfs.duckdb_extension"
    keys = f"KEY_ID '{os.environ['AWS_ACCESS_KEY_ID']}', SECRET '{os.environ['AWS_SECRET_ACCESS_KEY']}', REGION '{os.environ.get('AWS_REGION', 'us-east-1')}'"
    with duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False}) as connection:
        connection.execute(f"LOAD '{extension}'; CREATE SECRET (TYPE s3, ENDPOINT '{proxy.address}', URL_STYLE 'path', USE_SSL false, {keys})")
        connection.execute("SET enable_http_metadata_cache = true; SET parquet_metadata_cache = true; SET validate_external_file_cache = 'NO_VALIDATION'")
        connection.execute("SET enable_progress_bar = false")
        yield lambda sql: connection.execute(sql).fetchall()


def measure(run: Run, sql: str, proxy: Proxy) -> Cost:
    proxy.requests = proxy.bytes = 0
    started = time.perf_counter()
    rows = run(sql)
    ms = (time.perf_counter() - started) * 1_000
    rounded = sorted(tuple(float(f"{value:.9g}") if isinstance(value, float) else value for value in row) for row in rows)
    return Cost(ms, proxy.requests, proxy.bytes / 1e6, rounded)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True, help="the program flightcache-server")
    parser.add_argument("--bucket", required=True, help="the tables are written below reads/ in it")
    parser.add_argument("--delay-ms", type=float, default=30)
    parser.add_argument("--rounds", type=int, default=5, help="the round of the median time is printed")
    options = parser.parse_args()
    endpoint, root = os.environ["AWS_ENDPOINT_URL"], f"{options.bucket}/reads"
    upload(endpoint, root)
    proxy = Proxy(endpoint, options.delay_ms / 1_000)
    print("| read | ms | requests | MB | requests when warm | DuckDB: ms | requests | MB | time against DuckDB |\n|---|" + "--:|" * 8)
    ratios = []
    for name, table, sql in CASES:
        url = f"s3://{root}/{table}"
        ours, theirs, warm_requests = [], [], 0
        for _ in range(options.rounds):
            with flightcache(options.server, proxy, root) as run:
                run("SELECT 1")
                ours.append(measure(run, sql.format(f"'{url}'"), proxy))
                warm_requests = max(warm_requests, measure(run, sql.format(f"'{url}'"), proxy).requests)
            with duck(proxy) as run:
                theirs.append(measure(run, sql.format(f"'{url}**/*.parquet'" if url.endswith("/") else f"'{url}'"), proxy))
            if ours[-1].rows != theirs[-1].rows:
                raise SystemExit(f"{name}: the rows differ: {ours[-1].rows[:3]} and {theirs[-1].rows[:3]}")
        we, they = (sorted(costs, key=lambda cost: cost.ms)[len(costs) // 2] for costs in (ours, theirs))
        ratios.append(we.ms / they.ms)
        cells = [f"{cost.ms:,.0f} | {cost.requests:,} | {cost.megabytes:.2f}" for cost in (we, they)]
        print(f"| {name} | {cells[0]} | {warm_requests} | {cells[1]} | {ratios[-1]:.2f} |", flush=True)
    print(f"\nGeometric mean: {statistics.geometric_mean(ratios):.2f} of the time of DuckDB {duckdb.__version__}.")


if __name__ == "__main__":
    main()
