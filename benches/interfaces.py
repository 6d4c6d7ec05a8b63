"""Times each way in which rows enter and leave a server, beside DuckDB on local files. Prints Markdown.

It needs Linux, psql, the packages of ci/requirements.txt and the package `flightcache`. The rows are a table of TPC-H. DuckDB writes Parquet with zstd.
"""

import argparse
import pathlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import duckdb
import flightcache
import nodes
import pandas as pd
import polars as pl
import pyarrow.parquet as pq

Work = Callable[[], Any]


def best_ms(sides: tuple[Work, Work], rounds: int) -> list[float]:
    """Returns the shortest time of each side. The sides take turns."""

    def timed(work: Work) -> float:
        began = time.perf_counter()
        work()
        return (time.perf_counter() - began) * 1e3

    return [min(times) for times in zip(*([timed(work) for work in sides] for _ in range(rounds)), strict=True)]


def sides(program: pathlib.Path, server: nodes.Node, folder: str, name: str) -> dict[str, tuple[Work, Work]]:
    """Returns our work and its peer's for each interface."""
    address, path = server.addresses["flight"], f"{folder}/{name}.parquet"
    url, target = f"file://{path}", f"file://{folder}/out/put.parquet"
    duck, cache, table = duckdb.connect(), flightcache.connect(address), pq.read_table(path)
    duck.register("in_memory", table).execute(f"COPY in_memory TO '{folder}/in.csv'; COPY in_memory TO '{folder}/in.json'")
    driver = adbc.connect(address, autocommit=True)

    def command(*words: str) -> Work:
        return lambda: subprocess.run([program, "--server", address, *words], check=True, capture_output=True)

    def copy(source: str, name: str) -> Work:
        return lambda: duck.execute(f"COPY (FROM {source}) TO '{folder}/{name}' {'(COMPRESSION zstd)' * name.endswith('parquet')}")

    def copy_out() -> None:
        statement = f"COPY (FROM '{url}') TO STDOUT (FORMAT csv)"
        subprocess.run(["psql", "-X", server.addresses["postgres"], "-c", statement, "-o", f"{folder}/copy.csv"], check=True)

    def through_adbc() -> None:
        with driver.cursor() as cursor:
            cursor.execute(f"FROM '{url}'")
            cursor.fetch_arrow_table()

    return {
        "`put` of CSV": (command("put", f"{folder}/in.csv", target), copy(f"'{folder}/in.csv'", "duck.parquet")),
        "`put` of JSON": (command("put", f"{folder}/in.json", target), copy(f"'{folder}/in.json'", "duck.parquet")),
        "`put` of Parquet": (command("put", path, target), copy(f"'{path}'", "duck.parquet")),
        "`COPY … TO` a file, in SQL": (lambda: cache.query(f"COPY (FROM '{url}') TO '{target}'").to_arrow(), copy(f"'{path}'", "duck.parquet")),
        "`put` of an Arrow table from Python": (lambda: cache.put(target, table), copy("in_memory", "duck.parquet")),
        "`get -o out.csv`": (command("get", url, "-o", f"{folder}/get.csv"), copy(f"'{path}'", "duck.csv")),
        "`get -o out.json`": (command("get", url, "-o", f"{folder}/get.json"), copy(f"'{path}'", "duck.json")),
        "`get -o out.parquet`": (command("get", url, "-o", f"{folder}/get.parquet"), copy(f"'{path}'", "duck.parquet")),
        "`COPY … TO STDOUT` as CSV, with psql": (copy_out, copy(f"'{path}'", "duck.csv")),
        "ADBC, against pyarrow": (through_adbc, lambda: pq.read_table(path)),
        "read by DuckDB": (lambda: duck.from_arrow(cache.scan(url)).to_arrow_table(), lambda: duck.read_parquet(path).to_arrow_table()),
        "read by polars, against polars": (lambda: pl.DataFrame(cache.scan(url)), lambda: pl.read_parquet(path)),
        "read by pandas, against pandas": (lambda: cache.scan(url).to_arrow().to_pandas(), lambda: pd.read_parquet(path)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=pathlib.Path, help="a build of flightcache")
    parser.add_argument("--table", default="orders", help="the table of TPC-H")
    parser.add_argument("--scales", nargs="+", default=["0.01", "1"], help="scale factors of TPC-H")
    parser.add_argument("--rounds", type=int, default=5, help="each figure is the best of so many runs")
    parser.add_argument("--only", default="", help="measure only the interfaces whose names contain this text")
    options = parser.parse_args()
    print("| interface | scale | ms | the peer's ms | ratio |\n|---|--:|--:|--:|--:|")
    for scale in options.scales:
        with tempfile.TemporaryDirectory() as folder:
            generator = pathlib.Path(sys.executable).with_name("tpchgen-cli")
            subprocess.run([generator, "parquet", "--scale-factor", scale, "--tables", options.table, "--output-dir", folder], check=True, capture_output=True)
            flags = ["--source", f"file://{folder}/", "--writable", f"file://{folder}/out/", "--capacity", "4GiB", "--reuse", "off"]
            with nodes.running([str(options.program), "serve", *flags]) as [server]:
                for name, both in sides(options.program, server, folder, options.table).items():
                    if options.only in name:
                        ours, theirs = best_ms(both, options.rounds)
                        print(f"| {name} | {scale} | {ours:,.0f} | {theirs:,.0f} | {ours / theirs:.2f} |", flush=True)


if __name__ == "__main__":
    main()
