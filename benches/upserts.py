"""Measures the CPU time of a dashboard's refresh after each commit to an Iceberg table with upserts, beside DuckDB's own table. Prints Markdown.

It needs Linux, and the packages of ci/requirements.txt. Our time runs from the commit until the server is idle again, and so includes prefetching.
"""

import argparse
import pathlib
import statistics
import sys
import tempfile
import time
from typing import Any

import duckdb
import nodes
import numpy as np
import psycopg
import pyarrow as pa

sys.path[:0] = [str(pathlib.Path(__file__).resolve().parents[1] / folder) for folder in ("ci", "ci/tests")]

from formats.iceberg import Iceberg  # noqa: E402

MODES = ["only appends", "position deletes", "equality deletes"]
FILE_ROWS = 1_000_000
GROUP_ROWS = 122_880
# The values of each column besides `id` are random numbers below its bound.
BOUNDS = {"region": 8, "status": 5, "shop": 200, "customer": 150_000, "cents": 100_000}
PANELS = {
    "totals": "SELECT count(*), sum(cents) FROM t",
    "by two small keys": "SELECT region, status, count(*), sum(cents) FROM t GROUP BY 1, 2 ORDER BY 1, 2",
    "filtered": "SELECT region, count(*), sum(cents) FROM t WHERE status = 2 AND cents > 500 GROUP BY 1 ORDER BY 1",
    "averages and extremes": "SELECT status, round(avg(cents), 3), max(cents) FROM t GROUP BY 1 ORDER BY 1",
    "joined to a small dimension": "SELECT chain, sum(cents) FROM t JOIN shops USING (shop) GROUP BY 1 ORDER BY 1",
    "the top ten of 150,000 groups": "SELECT customer, sum(cents) FROM t GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
    "distinct ids by a small key": "SELECT region, count(DISTINCT customer) FROM t GROUP BY 1 ORDER BY 1",
    "the largest rows": "SELECT id, cents FROM t ORDER BY cents DESC, id LIMIT 10",
}
SHOPS = "CREATE VIEW shops AS SELECT number AS shop, number % 7 AS chain FROM range(200) AS numbers(number)"
# The number of refreshes that a figure is the mean of. The first ones follow the fourth commit.
SAMPLED = 4


class Upserts:
    """An Iceberg table and DuckDB's table `t`, which get the same changes."""

    def __init__(self, folder: str, rows: int) -> None:
        self.random = np.random.default_rng(1)
        self.iceberg = Iceberg(None, f"file://{folder}/t", dict.fromkeys(["id", *BOUNDS], "long"))
        self.duck = duckdb.connect().execute(f"CREATE TABLE t ({', '.join(f'{name} BIGINT' for name in ['id', *BOUNDS])}); {SHOPS}")
        ids = [np.arange(first, min(first + FILE_ROWS, rows)) for first in range(0, rows, FILE_ROWS)]
        self.files = [self.data_file(part, has_bounds=False, row_group_size=GROUP_ROWS) for part in ids]
        self.iceberg.commit(*self.files)
        self.next_id = rows
        self.unchanged = self.random.permutation(rows)

    def data_file(self, ids: Any, **options: Any) -> Any:
        rows = pa.table({"id": ids} | {name: self.random.integers(0, bound, len(ids)) for name, bound in BOUNDS.items()})
        self.duck.from_arrow(rows).insert_into("t")
        return self.iceberg.data_file(rows, **options)

    def commit(self, mode: str, rows: int) -> None:
        """Adds `rows` rows. Unless the mode only appends, it also replaces as many scattered rows."""
        replaced, self.unchanged = np.split(self.unchanged, [0 if mode == MODES[0] else rows])
        self.duck.execute("DELETE FROM t WHERE id IN (SELECT unnest(?::BIGINT[]))", [replaced.tolist()])
        files = [self.data_file(np.concatenate([replaced, np.arange(self.next_id, self.next_id + rows)]))]
        self.next_id += rows
        if mode == MODES[2]:
            files.append(self.iceberg.equality_deletes({"id": replaced}))
        for at in np.unique(replaced // FILE_ROWS) if mode == MODES[1] else []:
            deletes = self.iceberg.position_deletes(self.files[at], (replaced[replaced // FILE_ROWS == at] % FILE_ROWS).tolist())
            files.append(deletes | {"referenced_data_file": self.files[at]["file_path"]})
        self.iceberg.commit(*files)


def idle_cpu_seconds(server: nodes.Node) -> float:
    """Waits until the server is idle, and returns its CPU time."""
    before = -1.0
    while before != (before := server.cpu_seconds()):
        time.sleep(0.4)
    return before


def measure(program: str, mode: str, options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        table = Upserts(folder, options.rows)
        command = [program, "--source", f"file://{folder}/", "--capacity", "2GiB", *options.flags.split()]
        with nodes.running(command) as [server], psycopg.connect(server.addresses["postgres"], autocommit=True) as ours:
            ours.execute(f"CREATE EXTERNAL TABLE t STORED AS ICEBERG LOCATION 'file://{folder}/t/'")
            ours.execute(SHOPS)
            samples = []
            for commit in range(1, options.commits + 1):
                table.commit(mode, options.changed)
                is_sampled = SAMPLED < commit <= 2 * SAMPLED or commit > options.commits - SAMPLED
                if commit > 2 * SAMPLED and commit <= options.commits - 2 * SAMPLED:
                    continue
                began = idle_cpu_seconds(server)
                ours.execute("REFRESH TABLE t")
                times, found = [], []
                for sql in PANELS.values():
                    started = time.perf_counter()
                    found.append(ours.execute(sql).fetchall())
                    times.append(time.perf_counter() - started)
                times.append(idle_cpu_seconds(server) - began)
                began = time.process_time()
                expected = [table.duck.execute(sql).fetchall() for sql in PANELS.values()]
                times.append(time.process_time() - began)
                if not all(np.allclose(np.array(own, float), np.array(other, float), rtol=0, atol=0.002) for own, other in zip(found, expected, strict=True)):
                    raise SystemExit(f"the rows differ after commit {commit}")
                samples += [times] if is_sampled else []
    for commit, part in {SAMPLED + 1: samples[:SAMPLED], options.commits - SAMPLED + 1: samples[-SAMPLED:]}.items():
        means = [statistics.mean(column) * 1e3 for column in zip(*part, strict=True)]
        print(f"| {mode} | {commit} | {' | '.join(f'{mean:,.0f}' for mean in means)} | {means[-2] / means[-1]:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", help="builds of flightcache-server")
    parser.add_argument("--rows", type=int, default=8_000_000)
    parser.add_argument("--changed", type=int, default=1_000, help="the rows that a commit adds, and that it replaces")
    parser.add_argument("--commits", type=int, default=2 * SAMPLED, help="a second row of figures is for the last commits")
    parser.add_argument("--only", default="", help="measure only the modes whose names contain this text")
    parser.add_argument("--flags", default="", help="further flags of the server")
    options = parser.parse_args()
    for program in options.programs:
        print(f"\n{program}, in ms\n\n| | commit | {' | '.join(PANELS)} | CPU time | DuckDB's | ratio |\n|---|{'--:|' * (len(PANELS) + 4)}")
        for mode in MODES:
            if options.only in mode:
                measure(program, mode, options)


if __name__ == "__main__":
    main()
