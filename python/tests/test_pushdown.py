"""`dataset` and `scan_polars`: the results of the same engine over the plain file, from a fraction of the bytes."""

import datetime as dt
import math
import os
import pickle
import random
import struct
import subprocess
import sys
from decimal import Decimal
from zoneinfo import ZoneInfo

import duckdb
import flightcache
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
from conftest import ROWS, servers, values
from flightcache._remote import RemoteTable

ODD = "a.b \"c'; --"
ZURICH = ZoneInfo("Europe/Zurich")
NEGATIVE_NAN = struct.unpack("<d", struct.pack("<Q", 0xFFF8 << 48))[0]
FLOATS = [0.0, -0.0, 1.5, -1.5, 0.1, math.nan, NEGATIVE_NAN, math.inf, -math.inf]
TEXTS = ["", "it's", "a%", "a_", "a\\", "ab", "Ab", "é", "x' OR '1'='1", "a\0b"]
# The clocks of Zurich go back within these.
TIMES = [dt.datetime(2024, 10, 27) + dt.timedelta(minutes=45 * step, milliseconds=step) for step in range(5)]
CHOICES = {
    "i": (pa.int8(), [-128, -1, 0, 1, 2, 127]),
    "I2": (pa.int8(), [0, 1, 2]),
    "u": (pa.uint64(), [0, 1, 2**53 + 1, 2**63, 2**64 - 1]),
    "f": (pa.float64(), FLOATS),
    "g": (pa.float32(), FLOATS),
    "s": (pa.string(), TEXTS),
    "view": (pa.string_view(), TEXTS),
    "views": (pa.list_(pa.string_view()), [[], TEXTS]),
    "coded": (pa.dictionary(pa.int32(), pa.string()), TEXTS),
    "bytes": (pa.binary(), [b"", b"\xff", b"a"]),
    "price": (pa.decimal128(12, 2), [Decimal("-0.01"), Decimal("1.00"), Decimal("1.25"), Decimal("1.26")]),
    "zoned": (pa.timestamp("us", "Europe/Zurich"), TIMES),
    "millis": (pa.timestamp("ms"), TIMES),
    "nanos": (pa.timestamp("ns"), [1_729_987_200 * 10**9 + step for step in (-1, 0, 1, 999, 1000)]),
    "day": (pa.date32(), [dt.date(1969, 12, 31), dt.date(2024, 2, 29)]),
    "clock": (pa.time64("us"), [dt.time(0), dt.time(12, 30)]),
    "flag": (pa.bool_(), [True, False]),
    "point": (pa.struct([("x", pa.float64())]), [{"x": x} for x in FLOATS]),
    ODD: (pa.int32(), [1, 2]),
}


class Served:
    """Counts what the server sends, and the rows that reach this process."""

    def __init__(self, cache, monkeypatch):
        self.cache = cache
        self.rows = 0
        conformed = RemoteTable.conformed

        def counted(*arguments):
            for batch in conformed(*arguments):
                self.rows += batch.num_rows
                yield batch

        monkeypatch.setattr(RemoteTable, "conformed", counted)

    def bytes_of(self, read):
        before = self.cache.stats()["served_bytes"]
        read()
        return self.cache.stats()["served_bytes"] - before


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("pushdown")


@pytest.fixture(scope="module")
def cache(directory):
    """Of a server that only these tests ask."""
    server = servers.Server("--source", f"file://{directory}/", "--freshness", "always", env={})
    with flightcache.connect(server.uri) as cache:
        yield cache
    server.stop()


@pytest.fixture
def served(cache, monkeypatch):
    return Served(cache, monkeypatch)


@pytest.fixture(scope="module")
def edges(directory):
    """A file of the values on which engines differ. It has no statistics of floats, by which other readers would skip NaN."""
    rng = random.Random(servers.seed(5))
    columns = {name: pa.array(rng.choices([*choices, None], k=600), data_type) for name, (data_type, choices) in CHOICES.items()}
    with_statistics = [name for name in CHOICES if name not in ("f", "g", "point")]
    pq.write_table(pa.table({"id": range(600), **columns}), directory / "edges.parquet", row_group_size=200, write_statistics=with_statistics)
    return directory / "edges.parquet"


@pytest.fixture(scope="module")
def large(directory, table):
    pq.write_table(table, directory / "large.parquet", row_group_size=9_000)
    return directory / "large.parquet"


f = pc.field
COMPARISONS = ["__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__"]
# The server has all of these.
ARROW_EXACT = [
    *(getattr(f(name), compare)(value) for name in "fg" for compare in COMPARISONS for value in (0.0, -0.0, 1.5, math.inf, -math.inf)),
    *(getattr(f(name), compare)(text) for name in ("s", "coded") for compare in ("__eq__", "__lt__") for text in TEXTS),
    *(test(f("s"), text) for test in (pc.starts_with, pc.ends_with, pc.match_substring) for text in ("a%", "a_", "a\\", "'", "", "a")),
    *(f("i").isin(pa.array(items, pa.int64())) for items in ([1, 2], [1, None], [None], [])),
    pc.is_in(f("i"), value_set=pa.array([1, None]), skip_nulls=True),
    f("f").isin([1.5, 0.1]),
    f("s").isin(["it's", "x' OR '1'='1"]),
    f("coded").isin(["é", None]),
    f("f").is_nan(),
    f("g").is_null(nan_is_null=True),
    f("point").is_valid(),
    f("f") > 1,
    pc.scalar(1) < f("i"),
    f("i") < f("I2"),
    f("u") > pa.scalar(2**63, pa.uint64()),
    f("bytes") >= b"a",
    f("price") <= Decimal("1.25"),
    f("price") == pa.scalar(1, pa.int8()),
    f("zoned") > pa.scalar(TIMES[2], pa.timestamp("ms", "Europe/Zurich")),
    f("millis") <= TIMES[2],
    f("nanos") > TIMES[0],
    f("day") < dt.date(1970, 1, 1),
    f("clock") == dt.time(12, 30),
    f("flag"),
    f(ODD) == 2,
    (f("i") > 0) | f("flag") & (f("f") != 0.0),
]
# And none, or a part, of these.
ARROW_PARTLY = [
    f("g") <= 0.1,
    f("f") != math.nan,
    f("f").isin([0.0, math.nan]),
    f("i") < 1.5,
    f("i") < 1_000,
    f("i") == pa.scalar(None, pa.int8()),
    f("price") > Decimal("1.255"),
    f("millis") >= TIMES[2] + dt.timedelta(microseconds=1),
    f("f") < f("g"),
    f("point", "x") > 0,
    f(1) > 0,
    pc.starts_with(f("s"), "a", ignore_case=True),
    (f("i") > 0) & (pc.utf8_length(f("s")) > 1),
    (f("i") > 0) & (pc.utf8_length(f("s")) > 1) | f("flag"),
]


def test_pyarrow_gets_its_own_results(cache, edges, served):
    ours = cache.dataset(edges.as_uri())
    plain = ds.dataset(edges)
    assert values(ours.to_table(filter=f("id") + 1 > 0)) == values(plain.to_table())
    # pyarrow 27 fails on string views if a filter rules out all row groups.
    plain = ds.dataset(edges, schema=ours.schema)
    for is_exact, filters in [(True, ARROW_EXACT), (False, ARROW_PARTLY)]:
        # A negation tells NULL from false.
        for condition in [*filters, *(~each for each in filters)]:
            expected = plain.to_table(["id"], condition)
            served.rows = 0
            assert ours.to_table(["id"], condition) == expected, condition
            assert not is_exact or served.rows == expected.num_rows, condition


DUCKDB_FILTERS = [
    *(f"{name} {operator} {value}" for name in ("f", "g", "point.x") for operator in ("=", "<>", "<", ">", ">=") for value in (0, 1.5, "'nan'", "'inf'")),
    *(f"{name} {test} ({items})" for name, items in [("f", "0, 1.5"), ("i", "1, 127"), ("i", "1, NULL"), ("s", "'it''s', 'é'")] for test in ("IN", "NOT IN")),
    *(f"{name} {test}" for name in ("s", "view", "coded") for test in ("= 'it''s'", "> 'a%'", "LIKE 'a%'", "IS NULL", "IS NOT NULL")),
    "i = 1 OR i > 100",
    "f < 0 OR f > 1",
    "i > 0 AND length(s) > 1",
    "u >= 9223372036854775808",
    "price > 1.255",
    "price = 1.25",
    "zoned > '2024-10-27 02:30:00+02'",
    "millis >= TIMESTAMP '2024-10-27 01:30:00.0021'",
    "nanos > '2024-10-27'",
    "day < '1970-01-01' AND clock = '12:30'",
    "bytes = '\\xFF'::BLOB",
    "flag",
    "\"a.b \"\"c'; --\" = 2",
    # DuckDB makes filters of its own from joins and from the bound of a top-k.
    "i IN (SELECT * FROM (VALUES (1::TINYINT), (127::TINYINT)))",
    "f IN (SELECT * FROM (VALUES (0::DOUBLE), ('nan'::DOUBLE), (1.5::DOUBLE)))",
    "id IN (SELECT id FROM t ORDER BY f DESC, id LIMIT 20)",
]


def test_duckdb_gets_its_own_results(cache, edges):
    ours = duckdb.connect()
    ours.register("t", cache.dataset(edges.as_uri()))
    plain = duckdb.connect()
    plain.read_parquet(str(edges)).to_table("t")
    for query in [*(f"SELECT id FROM t WHERE {each} ORDER BY id" for each in DUCKDB_FILTERS), "SELECT count(*) FROM t", "SELECT t::TEXT FROM t ORDER BY id"]:
        assert ours.sql(query).fetchall() == plain.sql(query).fetchall(), query


@pytest.mark.slow
@pytest.mark.long
def test_duckdb_1_5(tmp_path):
    """It passes other filters than 2.0, and expects NaN to be the greatest number in them."""
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", tmp_path, "duckdb==1.5.5"], check=True)
    tests = [f"{__file__}::{test}" for test in ("test_duckdb_gets_its_own_results", "test_only_what_is_asked_for_travels")]
    subprocess.run([sys.executable, "-m", "pytest", "--quiet", *tests], env={**os.environ, "PYTHONPATH": str(tmp_path)}, check=True)


c = pl.col
POLARS_EXACT = [
    *(getattr(c(name), compare)(value) for name in "fg" for compare in COMPARISONS for value in (0.0, -0.0, 0.1)),
    *(c(name) == text for name in ("s", "view", "coded") for text in TEXTS),
    *(c("i").is_in(items, nulls_equal=equal) for items in ([1, 2], [1, None]) for equal in (False, True)),
    *(c("i").is_between(0, 2, closed) for closed in ("both", "left", "right", "none")),
    c("s").is_in(["it's", "é"]),
    c("i").is_in(pl.Series([1, 127, None]).implode()),
    c("s") < "a_",
    c("s").str.starts_with("a\\"),
    c("s").str.ends_with("%"),
    c("s").str.contains("_", literal=True),
    c("f").is_nan(),
    c("f").is_between(-1.5, 1.5),
    c("point").is_null(),
    c("i") < c("I2"),
    c("u") > 2**63,
    c("bytes") == b"\xff",
    c("price") >= Decimal("1.25"),
    c("zoned") > dt.datetime(2024, 10, 27, 2, 30, tzinfo=ZURICH),
    c("millis") <= TIMES[2],
    c("nanos") > TIMES[0],
    c("nanos").is_between(TIMES[0], TIMES[0]),
    c("day") < dt.date(1970, 1, 1),
    c("clock") == dt.time(12, 30),
    c(ODD) == 2,
    (c("i") > 0) | c("flag") & (c("f") != 0.0),
]
POLARS_PARTLY = [
    c("f") == math.nan,
    c("f") < math.inf,
    c("f").is_in([0.0, math.nan]),
    c("i") < 1.5,
    c("i") < 1_000,
    c("i").is_in([]),
    c("i").eq_missing(None),
    c("i") > c("i").mean(),
    c("coded") < "a_",
    c("price") > Decimal("1.255"),
    c("millis") >= TIMES[2] + dt.timedelta(microseconds=1),
    c("i").is_in(pl.Series([1, 1_000]).implode()),
    c("s").str.contains("^a."),
    c("point").struct.field("x") > 0,
    c("i").map_elements(lambda i: i % 3 == 1 and bool(TEXTS), pl.Boolean),
    (c("i") > 0) & (c("s").str.len_chars() > 1) | c("flag"),
]


def test_polars_gets_its_own_results(cache, edges, served):
    ours = cache.scan_polars(edges.as_uri())
    # The server sends a dictionary's values.
    plain = pl.read_parquet(edges).cast({"coded": pl.String})
    assert ours.collect().equals(plain) and ours.collect_schema() == plain.schema
    for is_exact, filters in [(True, POLARS_EXACT), (False, POLARS_PARTLY)]:
        for condition in [*filters, *(~each for each in filters)]:
            expected = plain.filter(condition).select("id")
            served.rows = 0
            assert ours.filter(condition).select("id").collect().equals(expected), condition
            assert not is_exact or served.rows == expected.height, condition


@pytest.mark.parametrize("engine", ["in-memory", "streaming"])
def test_polars_keeps_the_order_of_limits_and_filters(cache, large, engine):
    for query in [
        lambda frame: frame.head(100).filter(c("small") > 50),
        lambda frame: frame.filter(c("small") > 50).head(100),
        lambda frame: frame.head(10_000).filter(c("small") > 50).slice(3, 100),
        lambda frame: frame.filter(c("text").str.len_chars() > 60).select("word", "id").head(3),
        lambda frame: frame.head(0),
        lambda frame: frame.tail(2),
        lambda frame: frame.select(pl.len()),
        lambda frame: frame.filter("flag").sort("id", descending=True).head(2),
        lambda frame: frame.head(5).join(frame.filter(c("id") > 2), on="id").sort("id"),
    ]:
        assert query(cache.scan_polars(large.as_uri())).collect(engine=engine).equals(query(pl.read_parquet(large).lazy()).collect())


def test_only_what_is_asked_for_travels(cache, large, served):
    trips = cache.dataset(large.as_uri())
    frame = cache.scan_polars(large.as_uri())
    session = duckdb.connect()
    session.register("trips", trips)
    whole = served.bytes_of(trips.to_table)
    for share, read in [
        (0.1, lambda: session.sql("SELECT max(small) FROM trips").fetchall()),
        (0.03, lambda: session.sql("SELECT text, price FROM trips WHERE small = 7").fetchall()),
        (0.03, lambda: session.sql("SELECT text FROM trips WHERE small IN (7, 9) AND length(word) > 4").fetchall()),
        (0.1, lambda: trips.to_table(["small"])),
        (0.03, lambda: trips.to_table(filter=f("small") == 7)),
        (0.01, lambda: trips.head(10, filter=f("small") > 0)),
        (0.01, lambda: trips.count_rows(f("small") > 0)),
        (0.1, lambda: frame.select("small").collect()),
        (0.03, lambda: frame.filter(c("small") == 7, c("word").str.len_chars() > 4).collect()),
        (0.01, lambda: frame.head(10).collect()),
    ]:
        assert served.bytes_of(read) < share * whole, share


def test_the_methods_of_a_dataset(cache, large, tmp_path):
    ours = cache.dataset(large.as_uri())
    plain = ds.dataset(large)
    long = pc.utf8_length(f("text")) > 68
    for read in [
        lambda data: data.head(3),
        lambda data: data.head(0),
        lambda data: data.head(9_001, ["id"], f("small") > 0),
        lambda data: data.head(5, ["word"], long & (f("small") > 0)),
        lambda data: data.take([9_000, 1], ["id", "point"]),
        lambda data: data.filter(f("id") < 900).filter(long).to_table(["text", "id"], f("flag")),
        lambda data: data.to_table({"twice": f("small").cast("int32") * 2, "x": f("point", "x")}, f("id") < 5),
        lambda data: data.filter(f("id") < 20).sort_by([("id", "descending")]).to_table(["id"]),
        lambda data: pickle.loads(pickle.dumps(ours.filter(f("id") == 7) if data is ours else plain.to_table(filter=f("id") == 7))).take([0]),
    ]:
        assert values(read(ours)) == values(read(plain))
    assert [ours.count_rows(each) for each in (None, f("flag"), long)] == [plain.count_rows(each) for each in (None, f("flag"), long)]
    assert {batch.num_rows for batch in ours.to_batches(["id"], batch_size=1)} == {1} and ours.to_table([]).num_rows == ROWS
    with pytest.raises(pa.ArrowInvalid, match="none"):
        ours.to_table(["none"])
    # pyarrow's own ways to a dataset's files end in an error, and not in a crash or an empty table.
    for read in [lambda: ds.Scanner.from_dataset(ours).to_table(), lambda: ds.dataset([ours]).to_table(), ours.get_fragments]:
        with pytest.raises((flightcache.Unsupported, OSError), match="to_reader"):
            read()
    ds.write_dataset(ours.scanner(["id"]).to_reader(), tmp_path, format="parquet")
    assert ds.dataset(tmp_path).count_rows() == ROWS


def test_rows_are_read_as_they_are_taken(cache, large, served):
    reader = cache.dataset(large.as_uri()).scanner(filter=pc.utf8_length(f("text")) > 0).to_reader()
    assert served.rows == 0
    reader.read_next_batch()
    assert 0 < served.rows < ROWS


def test_filters_too_large_to_send_are_applied_here(cache, large):
    trips = cache.dataset(large.as_uri())
    deep = f("id") < 10
    for _ in range(20):
        deep = ~(~deep | (f("id") == 3))
    assert [trips.count_rows(each) for each in (deep, f("id").isin(range(0, 300_000, 2)), f("id").isin(range(0, 40_000, 2)))] == [9, ROWS // 2, 20_000]


def test_a_table_whose_files_differ_and_change(cache, directory):
    for year, columns in [(2023, {"n": pa.array([1], pa.int32())}), (2024, {"n": [2**40], "note": ["new"]})]:
        (directory / f"drift/year={year}").mkdir(parents=True)
        pq.write_table(pa.table(columns), directory / f"drift/year={year}/a.parquet")
    url = f"file://{directory}/drift/"
    trips = cache.dataset(url)
    frame = cache.scan_polars(url)
    whole = cache.scan(url).to_arrow()
    assert trips.to_table().to_pylist() == whole.to_pylist()
    assert trips.to_table(filter=f("year") == 2023) == trips.head(1) == whole.slice(0, 1).cast(trips.schema)
    assert frame.filter(c("year") == 2023).collect().equals(pl.DataFrame(whole).head(1))
    pq.write_table(pa.table({"n": [3]}), directory / "drift/year=2024/b.parquet")
    assert trips.count_rows() == frame.collect().height == 3
    with pytest.raises(flightcache.NotFound):
        cache.dataset(f"{url}none/")


def test_ls(cache, edges):
    assert cache.ls() == [{"kind": "source", "name": f"{edges.parent.as_uri()}/"}]
    [entry] = [entry for entry in cache.ls(edges.parent.as_uri()) if entry["name"] == edges.as_uri()]
    assert entry == {"kind": "object", "name": edges.as_uri(), "size_bytes": edges.stat().st_size, "modified_ms": edges.stat().st_mtime_ns // 10**6}
