"""Results outlast deletes: after each commit of a random history they are DuckDB's, and they come from the earlier ones where that is exact."""

import copy
import decimal
import itertools
import re

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from beside_duckdb import plain
from conftest import seed
from ducklake.fixtures import postgres, site, writer  # noqa: F401
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.store import recording_bucket

# ruff: noqa: F811

NUMBERS = itertools.count()
COLUMNS = {"id": "long", "k": "long", "u": "long", "n": "long", "d": "decimal(9,2)", "x": "double", "s": "string"}
GROUP_ROWS = 10_000
SUBTRACTED = [
    "SELECT count(*), count(n), sum(n), avg(n), sum(d), sum(n) FILTER (WHERE id = 3) FROM {}",
    "SELECT k, sum(n), avg(n), sum(d), count(s), sum(u) FILTER (WHERE id % 5000 = 3) FROM {} WHERE u <> 7 GROUP BY 1",
    "SELECT DISTINCT k, s FROM {} WHERE s LIKE 's1%'",
    "SELECT x, sum(n // u) FROM {} WHERE u > 0 AND n // u < 1000 GROUP BY 1",
]
BY_USER = "SELECT u, sum(n), count(*) FROM {} GROUP BY 1 ORDER BY 2 DESC NULLS LAST, 1 LIMIT 2000"
DISTINCT = "SELECT id % 2, count(DISTINCT u), count(DISTINCT k) FROM {} GROUP BY 1"
TOP = "SELECT id, n FROM {} ORDER BY n DESC NULLS LAST, id LIMIT 20"
PANELS = [
    *SUBTRACTED,
    BY_USER,
    DISTINCT,
    TOP,
    "SELECT k, min(id), max(n), max(s), min(x), min(d) FROM {} GROUP BY 1",
    "SELECT u, max(n) FROM {} WHERE id >= 15000 GROUP BY 1 ORDER BY 2 DESC NULLS LAST, 1 LIMIT 2000",
    "SELECT k, sum(x), count(*) FROM {} GROUP BY 1",
    "SELECT v, sum(n) FROM {} JOIN (VALUES (1, 'a'), (2, 'b'), (99, 'c')) AS dimension(k, v) USING (k) GROUP BY 1",
    "SELECT id FROM {} WHERE u = 11",
]


def new_rows(random, ids):
    """The group `k = 99` has few rows, so that deletes empty it, or leave it without a value."""

    def column(values):
        return pa.array(values, mask=random.random(len(ids)) < 0.1)

    ids = np.asarray(ids)
    cents = column(random.integers(-999, 999, len(ids)).astype("int32")).cast(pa.decimal128(12, 0)).to_pylist()
    return pa.table({
        "id": ids,
        "k": np.where(ids < 4, 99, random.integers(0, 6, len(ids))),
        "u": random.integers(0, 9_000, len(ids)),
        "n": column(random.integers(-(10**9), 10**9, len(ids))),
        "d": pa.array([None if value is None else value / decimal.Decimal(100) for value in cents], pa.decimal128(9, 2)),
        "x": column(random.choice([-0.5, 0.25, 2.0], len(ids))),
        "s": column(np.char.add("s", random.integers(0, 30, len(ids)).astype(str))),
    })


class Files:
    """A table that the tests' own writers change, and its live rows."""

    def __init__(self, store, kind, random, rows=80_000):
        self.kind, self.random = kind, random
        writers = {"positions": Iceberg, "equality": Iceberg, "vectors": IcebergV3, "delta": Delta}
        self.writer = writers[kind](store, f"s3://lake/upserts/{next(NUMBERS)}", COLUMNS)
        self.name = self.writer.table.sql
        self.files, self.past, self.next_id = [], [], rows
        for ids in np.split(np.arange(rows), 2):
            self.insert(new_rows(random, ids))

    def rows(self):
        return pa.concat_tables(rows.filter(live) for _, rows, live in self.files)

    def insert(self, rows):
        self.files.append((self.writer.append(rows, row_group_size=GROUP_ROWS), rows, np.ones(len(rows), bool)))

    def delete(self, ids):
        self.past.append(copy.deepcopy((self.files, getattr(self.writer, "manifests", None))))
        for file, rows, live in self.files:
            lost = np.isin(rows["id"], ids) & live
            live &= ~lost
            if lost.any() and self.kind != "equality":
                self.writer.delete(file, np.flatnonzero(lost if self.kind == "positions" else ~live).tolist())
        if self.kind == "equality":
            self.writer.commit(self.writer.equality_deletes({"id": np.asarray(ids)}))

    def compact(self):
        file, rows, live = self.files.pop(0)
        self.writer.commit(removed=[file])
        self.insert(rows.filter(live))

    def roll_back(self):
        files, manifests = self.past.pop()
        if self.kind == "delta":
            before, now = ([file for file, _, _ in state] for state in (files, self.files))
            self.writer.commit(*(file for file in before if file not in now), removed=[file for file in now if file not in before])
        else:
            self.writer.manifests = manifests
            self.writer.commit()
        self.files = files


class DuckLake:
    """A table that DuckDB changes."""

    name = "lake.main.t"

    def __init__(self, lake, path, random, rows=80_000):
        self.lake, self.path, self.random, self.past, self.next_id = lake, path, random, [], rows
        lake.run(f"CREATE TABLE t ({', '.join(f'{name} {kind}' for name, kind in COLUMNS.items())})")
        for ids in np.split(np.arange(rows), 8):
            self.insert(new_rows(random, ids))

    def rows(self):
        self.lake.run(f"COPY t TO '{self.path}'")
        return pq.read_table(self.path)

    def insert(self, rows):
        pq.write_table(rows, self.path)
        self.lake.run(f"INSERT INTO t FROM '{self.path}'")

    def delete(self, ids):
        self.past.append(self.lake.snapshot())
        self.lake.run(f"DELETE FROM t WHERE id IN ({', '.join(map(str, ids))})")

    def compact(self):
        # DuckDB fails to rewrite a table that has inlined floats in SQLite.
        self.lake.call("flush_inlined_data")
        self.lake.call("rewrite_data_files", "delete_threshold => 0.0")

    def roll_back(self):
        self.lake.run(f"INSERT INTO t FROM t AT (VERSION => {self.past.pop()}) WHERE id NOT IN (SELECT id FROM t)")


def check(clients, table, panels=PANELS):
    duck = duckdb.connect().register("t", table.rows())
    for sql in panels:
        assert sorted(map(plain, clients.sql(sql.format(table.name))), key=repr) == sorted(map(plain, duck.sql(sql.format("t")).fetchall()), key=repr), sql


def counts(clients, table, sql, *names):
    """Runs a statement for the first time since a commit, and returns some of its counters. Checks its rows after that."""
    plan = "".join(str(cell) for row in clients.sql(f"EXPLAIN ANALYZE {sql.format(table.name)}") for cell in row)
    check(clients, table, [sql])
    return [sum(map(int, re.findall(rf"\b{name}=(\d+)", plan))) for name in names]


def play(clients, table, rounds):
    def some_ids(count):
        return table.random.choice(table.rows()["id"].to_numpy(), count, replace=False).tolist()

    def insert(count):
        table.insert(new_rows(table.random, range(table.next_id, table.next_id + count)))
        table.next_id += count

    def update():
        table.delete(ids := some_ids(40))
        table.insert(new_rows(table.random, ids))

    def delete_top_rows():
        table.delete(table.rows().sort_by([("n", "descending")])["id"].to_pylist()[:150])

    steps = [update, update, delete_top_rows, table.compact, lambda: table.past and table.roll_back(), lambda: insert(50), lambda: insert(9_000)]
    steps += [lambda: table.delete([0, 1, 3, *some_ids(2)]), lambda: table.delete([2, *range(20_000, 30_000)])]
    for _ in range(2):
        check(clients, table, [f"{sql} -- {next(NUMBERS)}".replace("FROM {}", f"FROM {{}} AS t{next(NUMBERS)}") for sql in PANELS])
    update()
    for at in itertools.chain.from_iterable(table.random.permutation(len(steps)) for _ in range(rounds)):
        steps[at]()
        check(clients, table)


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, store):
    with serving(request.param, "--source", "s3://lake/", "--freshness", "always", "--prefetch", "off", env=store.env) as clients:
        yield clients


@pytest.mark.parametrize("kind", ["positions", "equality", "vectors", "delta"])
@pytest.mark.quick("*equality*")
@pytest.mark.seconds(60)
def test_each_commit_of_a_random_history(clients, store, kind):
    play(clients, Files(store, kind, np.random.default_rng(seed(len(kind)))), 1)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.seconds(90)
def test_each_commit_of_a_random_ducklake(site, tmp_path, nodes):
    lake = site.lake("sqlite")
    table = DuckLake(lake, tmp_path / "rows.parquet", np.random.default_rng(seed(nodes)))
    play(site.serve(lake, nodes=nodes), table, 1)


@pytest.mark.parametrize("kind", ["positions", "equality", "delta"])
@pytest.mark.quick("*positions*")
def test_deleted_rows_are_subtracted_from_the_row_groups_that_lost_them(clients, store, kind):
    table = Files(store, kind, np.random.default_rng(1))
    check(clients, table, [*SUBTRACTED, TOP])
    for lost in [[0, 15_000], [1, 2, 3, 79_999]]:
        table.delete(lost)
        for sql in SUBTRACTED:
            assert counts(clients, table, sql, "states_subtracted") == [2], sql
        assert counts(clients, table, TOP, "top_rows_reused")[0] >= 7


def test_a_mask_outlasts_deletes_only_if_it_cannot_fail(clients, store):
    table = Files(store, "positions", np.random.default_rng(2), rows=20_000)
    safe, failing = "SELECT id FROM {} WHERE u = 11", "SELECT id FROM {} WHERE 100 // id > 50"
    table.delete([0])
    check(clients, table, [safe, failing])
    table.delete([5])
    assert [counts(clients, table, sql, "masks_reused") for sql in (safe, failing)] == [[2], [1]]


def test_equality_deletes_search_only_the_row_groups_of_their_keys(clients, store):
    table = Files(store, "equality", np.random.default_rng(3))
    table.delete(range(0, 80_000, 1_000))
    check(clients, table, SUBTRACTED[:1])
    table.delete([5, 7])
    before = clients.stat("chunks_hit")
    assert clients.sql(f"SELECT count(*) FROM {table.name}") == [(80_000 - 82,)]
    assert clients.stat("chunks_hit") - before <= 2 * len(clients.nodes)


@pytest.mark.parametrize("sql", [BY_USER, DISTINCT], ids=["sum", "distinct"])
def test_many_groups_are_reused_from_the_third_run_and_after_commits(clients, store, sql):
    table = Files(store, "positions", np.random.default_rng(4), rows=400_000)
    chunks = ("chunks_hit", "chunks_missed")
    counts(clients, table, sql)
    assert counts(clients, table, sql, *chunks) == [0, 0]
    for first, count in [(400_000, 50), (500_000, 20_000)]:
        table.insert(new_rows(table.random, range(first, first + count)))
        assert sum(counts(clients, table, sql, *chunks)) <= 9
    if sql == BY_USER:
        table.delete([7, 399_999])
        assert counts(clients, table, sql, "states_subtracted") == [2]
        clients.evict(table.writer.url_of(table.files[0][0]))
        assert counts(clients, table, sql, "chunks_missed")[0] >= 20


def test_a_sliding_window_keeps_most_merged_states(clients, store):
    table = Files(store, "positions", np.random.default_rng(5), rows=600_000)
    window = "SELECT u, sum(n) FROM {{}} WHERE id >= {} GROUP BY 1".format
    for start in (5_000, 5_001):
        counts(clients, table, window(start))
    assert counts(clients, table, window(5_002), "states_reused") == [59]
    assert counts(clients, table, window(15_000), "states_reused")[0] > 0
