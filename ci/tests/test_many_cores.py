"""Servers that see 16 cores spread their joins, sorts and small scans over them, and return DuckDB's rows."""

import contextlib
import pathlib
import subprocess
import sys
from collections.abc import Iterator

import numpy as np
import pyarrow as pa
import pytest
from beside_duckdb import Pair, pair

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the number of cores is set with LD_PRELOAD")

ROWS = 150_000
JOIN = "SELECT count(*), sum(t.id * u.id), max(u.name) FROM t JOIN u USING (key)"
SORT = "SELECT id, key FROM t ORDER BY key DESC, id"
# Each statement has the words that its `EXPLAIN ANALYZE` shows on one node.
STATEMENTS = [
    (JOIN, ["ranked_table=", "parallel_table=", "SharedScanExec: tasks=3"]),
    ("SELECT t.id, u.id FROM t FULL JOIN u USING (key) ORDER BY 1, 2", ["parallel_table=", "SharedScanExec"]),
    ("SELECT id FROM u WHERE EXISTS (SELECT 1 FROM t WHERE t.key = u.key AND t.id > 5 * u.id) ORDER BY id", ["LeftSemi", "parallel_table="]),
    ("SELECT count(*), sum(t.id * u.id) FROM t JOIN u ON u.name = 'name ' || t.id", ["parallel_table="]),
    (SORT, ["parallel_sorts=1"]),
]


@contextlib.contextmanager
def serve(directory: pathlib.Path, nodes: int, *flags: str) -> Iterator[Pair]:
    """Serves two tables of three row groups. Their keys have gaps, duplicates and NULLs."""
    chance = np.random.default_rng(0)

    def keys(rows: int) -> pa.Array:
        return pa.array(chance.integers(-10_000, 20_000, rows) * 50, mask=chance.random(rows) < 0.05)

    # The padding makes the files large enough to be split into 16 partitions.
    t = {"id": chance.permutation(ROWS), "key": keys(ROWS), "padding": [chance.bytes(80) for _ in range(ROWS)]}
    u = {"id": chance.permutation(20_000), "key": keys(20_000), "name": [f"name {row}" for row in range(20_000)]}
    subprocess.run(["cc", "-std=gnu23", "-shared", "-fPIC", "-o", directory / "cores.so", pathlib.Path(__file__).with_name("many_cores.c")], check=True)
    with contextlib.ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LD_PRELOAD", str(directory / "cores.so"))
            both = stack.enter_context(pair(directory, {"t": t, "u": u}, nodes, flags, row_group_rows=ROWS))
        yield both


@pytest.fixture(scope="module")
def one(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with serve(tmp_path_factory.mktemp("cores"), 1) as both:
        if "16 groups" not in analyzed(both, "SELECT id FROM t"):
            pytest.skip("a CPU quota limits the number of cores")
        yield both


def analyzed(both: Pair, sql: str) -> str:
    return str(both.ours(f"EXPLAIN ANALYZE {sql}")[-1][-1])


def check(both: Pair, sql: str) -> None:
    for ours, right in zip(both.table(sql).columns, both.duck.sql(sql).to_arrow_table().columns, strict=True):
        assert ours.equals(right.cast(ours.type)), sql


@pytest.mark.parametrize(("sql", "words"), STATEMENTS)
def test_large_work_is_spread(one: Pair, sql: str, words: list[str]) -> None:
    check(one, sql)
    shown = analyzed(one, sql)
    assert all(word in shown for word in words), shown


def test_small_work_is_not_spread(one: Pair) -> None:
    shown = analyzed(one, "SELECT a.name FROM u AS a JOIN u AS b USING (key) WHERE b.id < 100 ORDER BY 1")
    assert "parallel_" not in shown and "SharedScanExec" not in shown, shown


def test_a_limit_ends_a_shared_scan(one: Pair) -> None:
    assert len(one.ours("SELECT t.id FROM t JOIN u USING (key) LIMIT 5")) == 5


@pytest.mark.parametrize(("nodes", "flags"), [(3, ()), (1, ("--sql-memory", "16MiB"))], ids=["cluster", "little memory"])
@pytest.mark.seconds(20)
@pytest.mark.quick("little memory")
def test_the_rows_are_the_same_elsewhere(tmp_path: pathlib.Path, nodes: int, flags: tuple[str, ...]) -> None:
    with serve(tmp_path, nodes, *flags) as both:
        for sql, _ in STATEMENTS:
            check(both, sql)
