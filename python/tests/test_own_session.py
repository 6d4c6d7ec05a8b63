"""Cached tables in the user's own session of the `datafusion` package, with and without `push_down`.

What is promised is that session's own result, so the reference is the same session over the files themselves.
"""

import collections
import gc
import gzip
import json
import os
import subprocess
import sys
import types
import weakref

import datafusion
import flightcache
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset
import pytest
from conftest import load, parquet, servers
from datafusion.object_store import AmazonS3
from datafusion.user_defined import WindowEvaluator

mock_store = load("mock_store", "ci/lab/mock_store.py").mock_store

ROWS = 200_000
CHAIN = "WITH RECURSIVE r AS (SELECT id FROM staff WHERE id = 1 UNION ALL SELECT s.id FROM {} ON s.boss = r.id {}) SELECT id FROM r"


@pytest.fixture(scope="module")
def lake():
    rng = np.random.default_rng(servers.seed(11))
    texts = pa.array(rng.integers(0, 1 << 62, ROWS)).cast(pa.string())
    events = pa.table({
        "id": np.arange(ROWS),
        "ts": pa.array(1_700_000_000_000_000 + np.arange(ROWS) * 1_000_000, pa.timestamp("us")),
        "kind": pa.array(rng.integers(0, 9, ROWS)).cast(pa.string()),
        "cents": rng.integers(0, 100_000, ROWS),
        "note": texts,
        "device": pa.StructArray.from_arrays([pa.array(rng.integers(0, 8, ROWS)), texts], ["model", "serial"]),
    })
    with mock_store() as store:
        for part in range(4):
            store.put(f"events/{part}.parquet", parquet(events.slice(part * ROWS // 4, ROWS // 4), row_group_size=10_000))
        for number in range(1, 6):
            store.put(f"staff/{number}.parquet", parquet(pa.table({"id": [number], "boss": [number - 1]})))
        server = servers.Server("--source", "s3://lake/", "--freshness", "always", env=store.env)
        with flightcache.connect(server.uri) as cache:
            yield types.SimpleNamespace(store=store, cache=cache)
        server.stop()


def sessions(lake, tables=("events", "staff"), runtime=None):
    """Returns a session that reads the store, and one that reads the cache."""
    config = datafusion.SessionConfig().with_target_partitions(2).with_information_schema(True)
    plain, ours = (datafusion.SessionContext(config.set("datafusion.execution.parquet.schema_force_view_types", "false"), runtime) for _ in range(2))
    keys = {"access_key_id": "testkey", "secret_access_key": "testsecret"}
    for ctx in (plain, ours):
        ctx.register_object_store("s3://", AmazonS3("lake", "us-east-1", **keys, endpoint=f"http://{lake.store.address}", allow_http=True))
        ctx.from_pydict({"id": [70_001, 70_005, 70_900]}, "picked")
    for name in tables:
        plain.register_parquet(name, f"s3://lake/{name}/")
        ours.register_table(name, lake.cache.table(f"s3://lake/{name}/"))
    return plain, ours


def rows(table):
    columns = [[f"{value:.9g}" if isinstance(value, float) else repr(value) for value in column.to_pylist()] for column in table.columns]
    return collections.Counter(zip(*columns, strict=True))


def pushed(lake, ctx, text):
    df = ctx.sql(text)
    result = lake.cache.push_down(ctx, df)
    assert result is not df
    return result


def check_same(lake, ctx, text):
    found, expected = pushed(lake, ctx, text).to_arrow_table(), ctx.sql(text).to_arrow_table()
    assert (found.column_names, found.schema.types, rows(found)) == (expected.column_names, expected.schema.types, rows(expected))


@pytest.mark.parametrize("join", ["staff s JOIN r", "r JOIN staff s"])
@pytest.mark.parametrize("condition", ["", "WHERE s.id > 1", "WHERE s.id <= (SELECT max(id) FROM staff)"])
def test_a_recursive_query_reads_the_table_in_each_round(lake, join, condition):
    _, ctx = sessions(lake, ["staff"])
    text = CHAIN.format(join, condition)
    lake.cache.register("staff", "s3://lake/staff/")
    results = [ctx.sql(text).to_arrow_table(), pushed(lake, ctx, text).to_arrow_table(), lake.cache.sql(text).to_arrow()]
    inner = pushed(lake, ctx, "SELECT id, max(boss) AS boss FROM staff GROUP BY id")
    ctx.deregister_table("staff")
    ctx.register_view("staff", inner)
    for result in [*results, ctx.sql(text).to_arrow_table()]:
        assert sorted(result["id"].to_pylist()) == [1, 2, 3, 4, 5]


def test_a_plan_gives_its_rows_at_each_execution(lake):
    _, ctx = sessions(lake, ["staff"])
    for df in (ctx.table("staff"), pushed(lake, ctx, "SELECT * FROM staff ORDER BY id LIMIT 5")):
        plan = df.execution_plan()
        for _ in range(3):
            assert sum(batch.to_pyarrow().num_rows for part in range(plan.partition_count) for batch in ctx.execute(plan, part)) == 5


@pytest.mark.parametrize("text", [
    "SELECT kind, sum(cents) FROM events GROUP BY kind",
    "SELECT * FROM events ORDER BY ts DESC LIMIT 10",
    "SELECT e.* FROM events e JOIN picked USING (id)",
    "SELECT * FROM events WHERE id IN (SELECT id FROM picked)",
    "SELECT sum(device['model']) FROM events",
    "SELECT * FROM events WHERE ts = (SELECT max(ts) FROM events)",
    "SELECT * FROM events WHERE ts > (SELECT max(ts) FROM events) - INTERVAL '1 minute' AND upper(kind) = '3'",
    "SELECT count(note) FROM (SELECT * FROM events LIMIT 5)",
])
def test_no_more_bytes_arrive_than_from_the_store(lake, text):
    plain, ctx = sessions(lake)
    lake.cache.register("events", "s3://lake/events/")
    lake.cache.register("picked", ctx.table("picked"))
    lake.store.take_counts()
    expected = rows(plain.sql(text).to_arrow_table())
    plain_bytes = lake.store.take_counts()["bytes"]
    for read in (lambda: pushed(lake, ctx, text).to_arrow_table(), lambda: lake.cache.sql(text).to_arrow()):
        before = lake.cache.stats()["served_bytes"]
        assert rows(read()) == expected
        assert lake.cache.stats()["served_bytes"] - before <= 1.1 * plain_bytes


@pytest.mark.parametrize("text", [
    "SELECT id / 2, 1.5 * id, avg(id::DECIMAL(9, 2)), 9223372036854775807 + id FROM staff GROUP BY id",
    "SELECT * FROM staff a LEFT JOIN staff b ON a.boss = b.id",
    'SELECT id AS "Odd. Name", boss AS column_0 FROM staff WHERE id > 1 ORDER BY id OFFSET 1',
    "SELECT count(*) FROM staff WHERE boss > 2",
    "SELECT id FROM staff WHERE id > 99",
    "SELECT id FROM staff WHERE id = (SELECT max(id) FROM staff WHERE id > 99)",
    "SELECT id FROM staff WHERE id NOT IN (SELECT nullif(boss, 0) FROM staff)",
    "SELECT id, (SELECT count(*) FROM staff b WHERE b.boss = a.id) FROM staff a",
    "SELECT id FROM staff UNION ALL SELECT 0.5 UNION ALL SELECT value FROM generate_series(1, 2)",
    "SELECT id % 2, boss % 3, sum(id) FILTER (WHERE id > 1) FROM staff GROUP BY ROLLUP (id % 2, boss % 3)",
    "SELECT unnest([id, boss]), lag(nullif(id, 2)) IGNORE NULLS OVER (ORDER BY id DESC) FROM staff",
    "SELECT to_timestamp(id), date_trunc('day', to_timestamp(id)), concat(NULL, id) FROM staff",
])
def test_names_types_and_meaning_are_the_sessions(lake, text):
    _, ctx = sessions(lake, ["staff"])
    ctx.sql("SET datafusion.execution.time_zone = 'Asia/Tokyo'")
    check_same(lake, ctx, text)


def test_the_result_is_an_ordinary_dataframe_over_the_current_files(lake):
    lake.store.put("growing/0.parquet", parquet(pa.table({"id": range(30_000)})))
    _, ctx = sessions(lake, ["growing"])
    df = pushed(lake, ctx, "SELECT g.id FROM growing g ORDER BY id DESC")
    gc.collect()
    assert df.to_pydict() == {"id": list(reversed(range(30_000)))}
    lake.store.put("growing/1.parquet", parquet(pa.table({"id": [-1]})))
    assert (df.count(), df.filter("g.id < 0").to_pydict(), df.limit(1).to_pydict()) == (30_001, {"id": [-1]}, {"id": [29_999]})
    assert ctx.logical_extension_codec_ids() == []


class Product(datafusion.Accumulator):
    def __init__(self):
        self.value = 1

    def update(self, values):
        self.value *= pc.product(values, min_count=0).as_py()

    def merge(self, states):
        self.update(states[0])

    def state(self):
        return [self.evaluate()]

    def evaluate(self):
        return pa.scalar(self.value)


class Reverse(WindowEvaluator):
    def evaluate_all(self, values, num_rows):
        return values[0][::-1]


def test_the_users_functions_run_themselves_even_under_built_in_names(lake):
    _, ctx = sessions(lake, ["staff"])
    calls = []

    def negate(values):
        calls.append(len(values))
        return pc.negate(values)

    built_in = ctx.table("staff").select(datafusion.functions.abs(datafusion.col("id")).alias("a"))
    ctx.register_udf(datafusion.udf(negate, [pa.int64()], pa.int64(), "immutable", "abs"))
    ctx.register_udaf(datafusion.udaf(Product, [pa.int64()], pa.int64(), [pa.int64()], "immutable", "sum"))
    ctx.register_udwf(datafusion.udwf(Reverse, [pa.int64()], pa.int64(), "immutable", "lag"))
    ctx.register_view("built_in", built_in)
    assert pushed(lake, ctx, "SELECT sum(a) AS p FROM built_in WHERE abs(a) < -2").to_pydict() == {"p": [3 * 4 * 5]}
    assert sum(calls) == 5
    assert pushed(lake, ctx, "SELECT lag(id) OVER (ORDER BY id) AS r FROM staff ORDER BY id").to_pydict() == {"r": [5, 4, 3, 2, 1]}
    check_same(lake, ctx, "SELECT abs(id), count(*) FROM staff GROUP BY GROUPING SETS ((abs(id)), (abs(id), boss))")
    ctx.register_udf(datafusion.udf(lambda values: 1 / 0, [pa.int64()], pa.int64(), "immutable", "broken"))
    with pytest.raises(Exception, match="ZeroDivisionError"):
        pushed(lake, ctx, "SELECT broken(id) FROM staff").collect()


def test_the_users_tables_are_read_and_released(lake, tmp_path):
    _, ctx = sessions(lake, ["staff"])
    (tmp_path / "t.csv").write_text("id;v\n1;a\n2;b\n")
    (tmp_path / "t.parquet").write_bytes(parquet(pa.table({"id": [1, 2], "v": ["a", "b"]})))
    ids = np.array([1, 2])
    ctx.register_csv("text", tmp_path / "t.csv", delimiter=";")
    ctx.register_parquet("file", tmp_path / "t.parquet")
    ctx.register_dataset("dataset", pyarrow.dataset.dataset(tmp_path / "t.parquet"))
    ctx.from_arrow(pa.table({"id": ids, "v": ["a", "b"]}), "memory")
    for name in ("text", "file", "dataset", "memory"):
        assert pushed(lake, ctx, f"SELECT boss, v FROM staff JOIN {name} USING (id) WHERE v = 'b'").to_pydict() == {"boss": [1], "v": ["b"]}
    ctx.from_arrow(pa.table({"id": (unread := ids.copy())}), "unread")
    lake.cache.push_down(ctx, ctx.table("unread"))
    ctx.deregister_table("unread")
    alive = weakref.ref(unread)
    del unread
    gc.collect()
    assert alive() is None


@pytest.mark.parametrize(("text", "cause"), [
    ("SELECT * FROM picked", "no table of Cache.table"),
    ("EXPLAIN SELECT * FROM staff", "not a query"),
    ("SELECT * FROM staff JOIN remote USING (id)", "remote needs an object store"),
    ("SELECT * FROM staff JOIN packed USING (id)", "packed has compressed"),
    ("SELECT * FROM staff JOIN matched USING (id)", "matched is a local folder or glob"),
    ("SELECT * FROM staff, information_schema.schemata", "system table"),
    ("SELECT concat(id::TEXT, nullif(id::TEXT, '1')) FROM staff", "function concat"),
])
def test_what_cannot_be_pushed_down_is_returned_with_a_warning(lake, tmp_path, caplog, text, cause):
    _, ctx = sessions(lake, ["staff"])
    (tmp_path / "t.csv").write_bytes(gzip.compress(b"id\n1\n"))
    ctx.register_csv("packed", tmp_path / "t.csv", file_compression_type="gzip")
    (tmp_path / "a1.parquet").write_bytes(parquet(pa.table({"id": [1]})))
    ctx.register_parquet("matched", f"{tmp_path}/a*.parquet")
    ctx.register_parquet("remote", "s3://lake/staff/")
    ctx.enable_spark_functions()
    df = ctx.sql(text)
    assert lake.cache.push_down(ctx, df) is df and cause in caplog.text
    assert df.collect()
    with pytest.raises(TypeError, match="not SessionContext and str"):
        lake.cache.push_down(ctx, text)


def test_the_sessions_memory_limit_holds(lake):
    _, ctx = sessions(lake, runtime=datafusion.RuntimeEnvBuilder().with_greedy_memory_pool(1 << 20))
    with pytest.raises(Exception, match="Resources exhausted"):
        pushed(lake, ctx, "SELECT a.note, b.note FROM events a JOIN events b USING (id)").collect()


@pytest.mark.parametrize(("runtime", "pool"), [
    (datafusion.RuntimeEnvBuilder().with_greedy_memory_pool(1_900 << 10), "1900.0 KB"),
    (datafusion.RuntimeEnvBuilder().with_fair_spill_pool(1_900 << 10), "1900.0 KB"),
    (datafusion.RuntimeEnvBuilder().with_greedy_memory_pool(1_900 << 10).with_disk_manager_disabled(), "2.0 MB"),
    (datafusion.RuntimeEnvBuilder().with_greedy_memory_pool(1_900 << 20), "1900.0 MB"),
])
def test_the_pool_is_as_large_as_the_sessions(lake, runtime, pool):
    config = datafusion.SessionConfig().set("datafusion.execution.sort_spill_reservation_bytes", str(1 << 40))
    ctx = datafusion.SessionContext(config, runtime)
    ctx.register_table("staff", lake.cache.table("s3://lake/staff/"))
    settings = repr(ctx)
    with pytest.raises(Exception, match=f"pool_size: {pool}"):
        pushed(lake, ctx, "SELECT id FROM staff ORDER BY id").collect()
    assert repr(ctx) == settings


def test_metadata_reaches_the_result_and_functions(lake):
    _, ctx = sessions(lake, ["staff"])
    unit = {"unit": "person"}
    doubled = (datafusion.col("id") * 2).alias("a", unit)
    named = ctx.table("staff").select(doubled, datafusion.literal_with_metadata(1, unit).alias("b"), "boss")
    totals = named.aggregate([datafusion.col("a")], [datafusion.functions.sum(datafusion.col("boss")).alias("total", {"of": "bosses"})])
    ctx.register_view("named", named)
    read = ctx.sql("SELECT a, arrow_metadata(a, 'unit') AS of_a, arrow_metadata(b, 'unit') AS of_b FROM (SELECT * FROM named ORDER BY a LIMIT 2)")
    for df in (named, named.union(named).union(named), totals, read):
        result = lake.cache.push_down(ctx, df)
        found, expected = result.to_arrow_table(), df.to_arrow_table()
        assert result is not df and rows(found) == rows(expected)
        assert [field.metadata for field in found.schema] == [field.metadata for field in result.schema()] == [field.metadata for field in df.schema()]
        assert found.schema.field("a").metadata == {b"unit": b"person"}


@pytest.mark.parametrize("text", [
    "SELECT * FROM tagged",
    "SELECT tags['a'], map_keys(tags), [tags], named_struct('t', tags) FROM tagged WHERE id > 0",
    "SELECT md5(id::TEXT), md5(NULL), sha256(id::TEXT), count(*) FROM tagged WHERE md5(id::TEXT) <> md5('1') GROUP BY 1, 2, 3",
])
def test_maps_and_hash_functions_are_no_obstacle(lake, text):
    tags = pa.array([[("a", 1)], None, []], pa.map_(pa.string(), pa.int64()))
    lake.store.put("tagged/0.parquet", parquet(pa.table({"id": range(3), "tags": tags}), store_schema=False))
    check_same(lake, sessions(lake, ["tagged"])[1], text)


@pytest.mark.parametrize(("steps", "name"), [(45, "c{}"), (70, "c{}"), (45, "id"), (150, "id")])
def test_long_chains_of_columns_are_pushed_down(lake, steps, name):
    _, ctx = sessions(lake, ["staff"])
    df, last = ctx.table("staff"), "id"
    for step in range(steps):
        df = df.with_column(name.format(step), (datafusion.col(last) + step) % 1_000)
        last = name.format(step)
    result = lake.cache.push_down(ctx, df)
    assert result is not df and sorted(result.to_pydict()[last]) == [(sum(range(steps)) + number) % 1_000 for number in range(1, 6)]


@pytest.mark.parametrize(("text", "cause"), [
    ("SELECT * FROM picked", "it reads no table of Cache.table"),
    ("SELECT digest(id::TEXT, 'md5') FROM staff", "the function digest runs only in your session"),
    ("SELECT id FROM staff UNION ALL SELECT * FROM deep", "its plan is nested too deeply"),
    ("COPY staff TO 'never.csv'", "DataFusion cannot serialise its plan"),
])
def test_a_warning_is_one_short_sentence(lake, caplog, text, cause):
    _, ctx = sessions(lake, ["staff"])
    deep = datafusion.col("id")
    for _ in range(260):
        deep = deep * 3 + 1
    ctx.register_view("deep", ctx.table("staff").select(deep.alias("id")))
    df = ctx.sql(text)
    assert lake.cache.push_down(ctx, df) is df
    assert caplog.messages == [f"push_down returns the DataFrame unchanged: {cause}"]


def test_explain_shows_what_is_pushed_down(lake, capfd):
    _, ctx = sessions(lake, ["events"])
    pushed(lake, ctx, "SELECT date_bin(INTERVAL '1 day', ts), sum(cents) FROM events WHERE id > 7 GROUP BY 1").explain()
    shown = capfd.readouterr().out
    assert "aggregate=[sum(events.cents)]" in shown and "predicate=id@0 > 7" in shown


GENERATE_TPCDS = """
import duckdb, json, pathlib, sys
duckdb.load_extension(str(next(pathlib.Path(sys.argv[1]).rglob("tpcds.duckdb_extension"))))
duckdb.sql("CALL dsdgen(sf = 0.02)").fetchall()
for (name,) in duckdb.sql("SHOW TABLES").fetchall():
    duckdb.table(name).write_parquet(f"{name}.parquet")
pathlib.Path("queries.json").write_text(json.dumps(duckdb.sql("FROM tpcds_queries()").fetchall()))
"""


@pytest.mark.slow
@pytest.mark.long
def test_tpcds(lake, tmp_path):
    packages = servers.installed("tpcds")
    subprocess.run([sys.executable, "-c", GENERATE_TPCDS, packages], cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(packages)}, check=True)
    for path in (files := list(tmp_path.glob("*.parquet"))):
        lake.store.put(f"{path.stem}/0.parquet", path.read_bytes())
    plain, ctx = sessions(lake, [path.stem for path in files])
    queries = json.loads((tmp_path / "queries.json").read_text())
    unchanged, different = [], []
    for number, text in queries:
        df = ctx.sql(text)
        result = lake.cache.push_down(ctx, df)
        unchanged += [number] * (result is df)
        different += [number] * (rows(result.to_arrow_table()) != rows(plain.sql(text).to_arrow_table()))
    assert (len(queries), unchanged, different) == (99, [], [])
