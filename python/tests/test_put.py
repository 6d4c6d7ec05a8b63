"""`put`, `delete`, and statements that write."""

import datetime
import itertools
import re
import signal
import sqlite3
import subprocess
import sys
import time

import datafusion
import duckdb
import flightcache
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, servers, values
from flightcache import answers

ROWS = pa.table({"id": [1, 2, 3], "name": ["a", None, "longer than twelve bytes"]})
BATCH = pa.record_batch({"id": range(10_000)})


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    lake = tmp_path_factory.mktemp("lake")
    (lake / "trips").mkdir()
    pq.write_table(pa.table({"payer": ["card", "cash"], "fare": [150.0, 5.0], "tip": [9.0, 0.0]}), lake / "trips/a.parquet")
    return lake


@pytest.fixture(scope="module")
def writable(lake):
    server = servers.Server("--source", f"file://{lake}/", "--writable", f"file://{lake}/out/", "--scratch-capacity", "256MiB", env={})
    yield server
    server.stop()


@pytest.fixture
def cache(writable):
    with flightcache.connect(writable.uri) as cache:
        yield cache


def reader(batches):
    return pa.RecordBatchReader.from_batches(BATCH.schema, batches)


def ids(rows):
    return sorted(pa.table(rows)["id"].to_pylist())


class Only:
    """An object with one method of another."""

    def __init__(self, method):
        setattr(self, method.__name__, method)


def test_everything_with_an_arrow_stream(cache, lake):
    cache.put("scratch://rows", ROWS)
    [batch] = ROWS.to_batches()
    generated = pa.RecordBatchReader.from_batches(ROWS.schema, iter([batch]))
    ours = [cache.scan("scratch://rows"), cache.sql("SELECT * FROM 'scratch://rows'"), duckdb.connect().from_arrow(cache.dataset("scratch://rows"))]
    others = [ROWS, batch, ROWS.to_reader(), ROWS.to_pandas(), pl.DataFrame(ROWS), Only(batch.__arrow_c_array__), Only(generated.__arrow_c_stream__)]
    for number, data in enumerate(ours + others):
        written = cache.put(f"file://{lake}/out/{number}.parquet", data)
        assert pq.read_table(lake / f"out/{number}.parquet").to_pydict() == ROWS.to_pydict(), data
        assert written["rows"] == 3 and set(written) == answers.Written.__required_keys__


def test_types_and_slices(cache, lake, table):
    table = table.append_column("coded", table["text"].dictionary_encode()).append_column("view", table["text"].cast(pa.string_view()))
    table = table.append_column("nothing", pa.nulls(len(table))).append_column("empty", pa.array([[]] * len(table)))
    for data in (table.slice(7, 12_000), pl.DataFrame(table).slice(7, 100), table.slice(0, 0)):
        cache.put(f"file://{lake}/out/types.parquet", data)
        written = pq.read_table(lake / "out/types.parquet")
        assert written.column_names == table.column_names and values(written) == values(table.slice(7, len(data)))


def test_every_reader_sees_a_put_and_a_delete(cache):
    url = "scratch://seen"
    cache.put(url, pa.table({"other": [0.5]}))
    cache.register("mine", url)
    cache.put(url, ROWS)
    ctx = datafusion.SessionContext()
    ctx.register_table("t", cache.table(url))
    readers = [cache.dataset(url).to_table, cache.scan_polars(url).collect, lambda: ctx.sql("SELECT * FROM t"), lambda: cache.scan("seen")]
    readers += [lambda one=one: cache.scan(url, in_one_request=one) for one in (False, True)]
    readers += [lambda name=name: cache.sql(f"SELECT * FROM {name}") for name in ("seen", "mine", f"'{url}'")]
    for mode, expected in [("append", [1, 1, 2, 3]), ("replace", [1])]:
        cache.put(url, ROWS.slice(0, 1), mode=mode)
        assert [ids(read()) for read in readers] == [expected] * len(readers)
    assert cache.delete(url)["objects"] == 1
    for read in readers:
        with pytest.raises(Exception, match="seen"):
            ids(read())
    with pytest.raises(flightcache.NotFound):
        cache.delete(url)


def test_options_and_listings(cache):
    url = "scratch://options/t"
    for ttl in ("1h 30m", 5400, 5400.0, datetime.timedelta(minutes=90)):
        assert cache.put(url, ROWS, ttl=ttl, redundancy=1)["expires_ms"] / 1000 == pytest.approx(time.time() + 5400, abs=60)
    assert [cache.put(url, ROWS, mode="append", token="once")["duplicate"] for _ in range(2)] == [False, True]
    for name, value in [("ttl", 0), ("ttl", True), ("ttl", datetime.timedelta(-1)), ("mode", "merge"), ("redundancy", "9")]:
        with pytest.raises(flightcache.InvalidRequest, match=name):
            cache.put(url, ROWS, **{name: value})
    with pytest.raises(TypeError, match="Arrow stream"):
        cache.put(url, [1])
    for column in (pa.array([1]), ROWS["id"]):
        with pytest.raises(flightcache.InvalidRequest, match="as a table"):
            cache.put(url, column)
    [entry] = cache.ls("scratch://options/")
    scratch = cache.stats()["scratch"]
    assert entry["dataset"]["rows"] == 6 and entry["dataset"] in scratch["datasets"]
    assert (set(entry["dataset"]), set(scratch)) == (answers.DatasetInfo.__required_keys__, answers.ScratchStats.__required_keys__)
    assert set(cache.delete("scratch://options/", recursive=True)) == answers.Deleted.__required_keys__


def test_a_generator_runs_on_the_calling_thread(cache):
    cursor = sqlite3.connect(":memory:").execute("VALUES (1), (2)")
    cache.put("scratch://cursor", reader(pa.record_batch({"id": row}) for row in cursor))
    assert ids(cache.scan("scratch://cursor")) == [1, 2]


def test_an_input_that_fails_raises_its_error_and_writes_nothing(cache):
    def failing():
        yield from [BATCH] * 20
        raise LookupError("as asked")

    cache.put("scratch://kept", ROWS)
    for data, error, text in [
        (reader(failing()), LookupError, "as asked"),
        (Only(reader(failing()).__arrow_c_stream__), flightcache.InvalidRequest, "as asked"),
        (reader([BATCH, pa.record_batch({"id": [0.5]})]), (flightcache.InvalidRequest, pa.ArrowException), "id"),
        (cache.sql("SELECT id % (id - 3) + CAST(name AS INT) FROM kept"), flightcache.InvalidRequest, "zero|cast"),
    ]:
        with pytest.raises(error, match=text):
            cache.put("scratch://kept", data)
        assert ids(cache.scan("scratch://kept")) == [1, 2, 3]


def test_a_refusal_ends_an_endless_input(cache, lake):
    cache.put("scratch://taken", ROWS)
    for url, options, error in [
        (f"file://{lake}/t.parquet", {}, flightcache.Denied),
        ("scratch://taken", {"mode": "create"}, flightcache.InvalidRequest),
        ("scratch://wide", {"redundancy": "4+2"}, flightcache.Unavailable),
    ] * 5:
        with pytest.raises(error, match=re.escape(url)):
            cache.put(url, reader(itertools.repeat(BATCH)), **options)


def test_ctrl_c_aborts(cache, writable):
    script = f"""
import itertools, flightcache, pyarrow as pa
batch = pa.record_batch({{"id": range(10_000)}})
def first():
    yield from [batch] * 20
    print(flush=True)
try:
    batches = pa.RecordBatchReader.from_batches(batch.schema, itertools.chain(first(), itertools.repeat(batch)))
    flightcache.connect({writable.uri!r}).put("scratch://endless", batches)
except KeyboardInterrupt:
    raise SystemExit(7)
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as put:
        put.stdout.readline()
        put.send_signal(signal.SIGINT)
        assert put.wait(timeout=60) == 7
    with pytest.raises(flightcache.NotFound):
        cache.scan("scratch://endless")


def test_statements_write_at_the_server_and_once(cache, writable, lake):
    cache.sql("COPY (SELECT 1 AS id) TO 'scratch://made'")
    inserted = cache.sql("INSERT INTO made VALUES (2), (3)")
    assert [inserted.to_arrow().to_pydict() for _ in range(2)] == [{"count": [2]}] * 2
    cache.sql(f"COPY made TO 'file://{lake}/out/made.parquet'")
    assert ids(writable.scan("scratch://made")) == ids(pq.read_table(lake / "out/made.parquet")) == [1, 2, 3]


def test_queries_and_writes_have_the_connections_time_zone(cache):
    hour = "SELECT hour(TIMESTAMPTZ '2024-07-01 00:00:00+00') AS id"
    cache.sql("SET TIME ZONE 'asia/tokyo'")
    cache.sql(f"COPY ({hour}) TO 'scratch://zoned'")
    assert ids(cache.sql(hour)) == ids(cache.sql("FROM zoned")) == [9]
    with pytest.raises(flightcache.InvalidRequest, match="no time zone"):
        cache.sql("SET TimeZone = 'Mars/Olympus'")
    cache.sql("SET TIME ZONE DEFAULT")
    assert ids(cache.sql(hour)) == [0]


def test_names_of_the_connection_never_mean_the_servers(cache, writable, caplog):
    cache.sql("CREATE TEMPORARY TABLE twice AS SELECT 9 AS id")
    cache.put("scratch://twice", ROWS)
    for statement in ("INSERT INTO twice VALUES (4, 'd')", "INSERT INTO u SELECT * FROM twice", "COPY twice TO 'scratch://u'"):
        with pytest.raises(flightcache.InvalidRequest, match="cache.put"):
            cache.sql(statement)
    with pytest.raises(flightcache.InvalidRequest, match="parameters"):
        cache.sql("INSERT INTO u SELECT $1", [1])
    assert ids(cache.sql("FROM twice")) == [9]
    cache.sql("DROP TABLE twice")
    assert ids(cache.sql("FROM twice")) == [1, 2, 3]

    assert not caplog.text
    cache.sql("DROP TABLE IF EXISTS twice")
    cache.sql("CREATE TABLE private AS SELECT 1")
    assert len(writable.scan("twice")) == 3 and "stays at the server" in caplog.text and "connection's memory" in caplog.text
    with pytest.raises(flightcache.NotFound):
        cache.scan("scratch://private")


def test_a_server_that_only_reads(lake, caplog):
    server = servers.Server("--source", f"file://{lake}/", env={})
    try:
        cache = flightcache.connect(server.uri)
        for write in (lambda: cache.put("scratch://t", ROWS), lambda: cache.delete("scratch://t")):
            with pytest.raises(flightcache.Unsupported, match="read only"):
                write()
        cache.sql("CREATE TABLE t AS SELECT 1 AS id")
        assert ids(cache.sql("FROM t")) == [1] and not caplog.text
    finally:
        server.stop()


def test_the_page_and_the_example(cache, writable, lake):
    block = re.search(r"## Write\n+```python\n(.*?)```", (ROOT / "python/README.md").read_text(), re.DOTALL)[1]
    exec(block.replace("s3://lake/", f"file://{lake}/").replace("grpc://localhost:50051", writable.uri), {"cache": cache, "polars": pl})
    assert pq.read_table(lake / "out/fees").to_pydict() == {"payer": ["card"], "fee": [3.0]}
    assert "card" in subprocess.check_output([sys.executable, ROOT / "examples/put_and_join.py", writable.uri, f"file://{lake}/trips/"], text=True)
