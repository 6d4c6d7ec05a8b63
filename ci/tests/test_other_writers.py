"""The habits of writers that are not installed, edited into pyarrow's files. The right values are the writers' inputs."""

import io
import struct
from datetime import date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest
from doors import write
from tenants import team
from writers import BINARY, CREATED_BY, I32, I64, LIST, MAX_VALUE, MIN_VALUE, NULL_COUNT, STATISTICS, STRUCT, TRUE, by_pyarrow, edited, like_spark, read_thrift

# Field ids and values of parquet.thrift.
SCHEMA, KEY_VALUES = 2, 5
REPETITION, NAME, CONVERTED_TYPE = 3, 4, 6
REPEATED, ENUM = 2, 4
IS_EXACT = 7, 8


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def table(request, tmp_path_factory):
    """Stores a file, and returns a user and the file's quoted URL."""
    with team(tmp_path_factory.mktemp("writers"), nodes=request.param) as lake:
        yield lambda name, file: (lake.user("admin"), f"'{write(lake.directory / 'lake' / name, {'a.parquet': file})}'")


def with_schema(file, change):
    """`change` edits the list of the schema's elements."""
    elements = read_thrift(io.BytesIO(file[-8 - struct.unpack("<I", file[-8:-4])[0] :]), STRUCT)[SCHEMA][1][1]
    change(elements)
    return edited(file, {SCHEMA: (LIST, (STRUCT, elements))})


def with_two_levels(column, removed):
    """Removes each `list` group, and with `removed` also its parent. The element becomes repeated in their place."""

    def change(elements):
        for at in reversed([at for at, element in enumerate(elements) if element[NAME][1] == b"list"]):
            elements[at + 1] |= {REPETITION: (I32, 2 * REPEATED), NAME: elements[at - 1][NAME] if removed else (BINARY, b"array")}
            del elements[at - removed : at + 1]

    return with_schema(by_pyarrow({"v": column}, store_schema=False), change)


def required(kind):
    return pa.field("item", kind, nullable=False)


@pytest.mark.parametrize(("writer", "nulls"), [("latest", 0), ("latest", 2), ("18.4.0", -3)])
def test_false_counts_of_nulls(table, writer, nulls):
    statistics = {STATISTICS: (STRUCT, {NULL_COUNT: (I64, nulls << 1 ^ nulls >> 63)})}
    footer = {CREATED_BY: (BINARY, f"parquet-go version {writer}".encode())}
    user, url = table(f"nulls{nulls}", edited(by_pyarrow({"id": [0, 1], "p": [5, None]}), footer, statistics))
    assert user.rows(f"SELECT count(p) FROM {url}") == user.rows(f"SELECT id FROM {url} WHERE p IS NULL") == [(1,)]
    assert user.rows(f"SELECT id FROM {url} WHERE p > 4") == [(0,)]


def bounded(column, least, greatest, writer):
    """A file whose footer states no NULLs, and these bounds as exact."""
    statistics = {NULL_COUNT: (I64, 0), MAX_VALUE: (BINARY, greatest), MIN_VALUE: (BINARY, least)}
    statistics |= dict.fromkeys(IS_EXACT, (TRUE, b""))
    return edited(by_pyarrow({"x": column}), {CREATED_BY: (BINARY, writer.encode())}, {STATISTICS: (STRUCT, statistics)})


WIDE = Decimal(10**30)
FALSE_BOUNDS = {
    "dictionary": (pa.array(["b", "z"]), b"b", b"c", "parquet-cpp-arrow version 10.0.1"),
    "uncounted": (pa.array(["b", None, "z"]), b"b", b"z", "parquet-cpp-arrow version 5.0.0"),
    "enum": (pa.array(["b"]), b"a", b"c", "DuckDB version v1.5.2 (build 8a58)"),
    "cut": (pa.array([WIDE], pa.decimal128(38, 0)), *[(10**30).to_bytes(16)[:8]] * 2, "parquet-rs version 48.0.0"),
    "overflow": (pa.array([Decimal("123.45")], pa.decimal128(6, 2)), *[b"\x7f\x00\x00"] * 2, "hyparquet"),
}


@pytest.mark.parametrize("name", FALSE_BOUNDS)
def test_false_bounds(table, name):
    user, url = table(name, bounded(*FALSE_BOUNDS[name]))
    values = FALSE_BOUNDS[name][0].drop_null().to_pylist()
    assert user.rows(f"SELECT min(x), max(x), count(x) FROM {url}") == [(min(values), max(values), len(values))]
    assert user.rows(f"SELECT count(*) FROM {url} WHERE x = '{max(values)}'") == [(1,)]


def test_deltas_that_may_span_pages_are_refused(table):
    file = by_pyarrow({"x": ["aa1", "aa2"]}, use_dictionary=False, column_encoding="DELTA_BYTE_ARRAY")
    user, old = table("deltas7", edited(file, {CREATED_BY: (BINARY, b"parquet-mr version 1.7.0 (build 0)")}))
    assert "parquet-mr before 1.8" in user.refusal(f"FROM {old}")
    user, new = table("deltas8", edited(file, {CREATED_BY: (BINARY, b"parquet-mr version 1.8.0 (build 0)")}))
    assert user.rows(f"FROM {new}") == [("aa1",), ("aa2",)]


def by_spark(writer, **entries):
    """The Julian 1 January 1 and 15 June 1500, and a modern day."""
    times = pa.array([datetime(1500, 6, 25, 8), datetime(2026, 1, 2)], pa.timestamp("us", "UTC"))
    days = pa.array([-719_164, 20_455], pa.date32())
    file = writer({"d": days, "ts": times, "l": pa.ListArray.from_arrays([0, 1, 2], days)})
    pairs = [{1: (BINARY, f"org.apache.spark.{key}".encode()), 2: (BINARY, value.encode())} for key, value in entries.items()]
    return edited(file, {KEY_VALUES: (LIST, (STRUCT, pairs))})


@pytest.mark.parametrize("writer", [like_spark, by_pyarrow])
@pytest.mark.parametrize("entries", [{"version": "2.4.8"}, {"version": "4.0.1", "legacyDateTime": "", "legacyINT96": "", "timeZone": "UTC"}])
def test_sparks_legacy_calendar(table, writer, entries):
    user, url = table(f"{writer.__name__}{len(entries)}", by_spark(writer, **entries))
    for _ in range(2):
        assert user.rows(f"SELECT d, l[1], ts::TIMESTAMP(6) FROM {url} WHERE d = DATE '0001-01-01'") == [(date.min, date.min, datetime(1500, 6, 15, 8))]
        assert user.rows(f"SELECT min(d), max(d) FROM {url}") == [(date.min, date(2026, 1, 2))]


def test_old_times_of_another_zone_are_refused(table):
    user, url = table("zoned", by_spark(like_spark, version="4.0.1", legacyDateTime="", legacyINT96="", timeZone="Asia/Tokyo"))
    assert "legacy calendar" in user.refusal(f"SELECT ts FROM {url}")
    assert user.rows(f"SELECT min(d) FROM {url}") == [(date.min,)]


def test_an_enum_is_text(table):
    file = by_pyarrow({"l": [[b"A"]], "e": [b"OPEN"]}, store_schema=False)
    user, url = table("enums", with_schema(file, lambda elements: [leaf.update({CONVERTED_TYPE: (I32, 2 * ENUM)}) for leaf in elements[-2:]]))
    assert user.rows(f"SELECT e, lower(e), list_contains(l, 'A') FROM {url} WHERE e = 'OPEN'") == [("OPEN", "open", True)]


def test_an_unknown_converted_type_is_ignored(table):
    file = by_pyarrow({"a": [1], "b": [None]}, store_schema=False)
    user, url = table("converted", with_schema(file, lambda elements: elements[-1].update({CONVERTED_TYPE: (I32, 2 * 24)})))
    assert user.rows(f"FROM {url}") == [(1, None)]


@pytest.mark.parametrize(("name", "kind", "value", "removed"), [
    ("maps", pa.list_(required(pa.map_(pa.string(), pa.int32()))), [[("a", 1)], []], False),
    ("deep", pa.list_(required(pa.list_(required(pa.list_(required(pa.list_(required(pa.int32())))))))), [[[[1], []], []], [[[2, 3]]]], False),
    ("in_map", pa.map_(pa.string(), pa.list_(required(pa.map_(pa.string(), pa.int32())))), [("k", [[("a", 1)]]), ("n", None)], False),
    ("slices", pa.map_(pa.string(), required(pa.list_(required(pa.int32())))), [("k", [1, 2]), ("e", [])], True),
])
def test_lists_of_two_levels(table, name, kind, value, removed):
    user, url = table(name, with_two_levels(pa.array([value, None, []], kind), removed))
    for _ in range(2):
        assert user.table(f"FROM {url}")["v"].to_pylist() == [value, None, []]
