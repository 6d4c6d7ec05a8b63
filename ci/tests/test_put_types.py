"""Each Arrow type is read back equal, by the server, pyarrow and DuckDB, or is refused by name. Appends match their table's schema."""

import datetime as dt
import uuid
from decimal import Decimal

import conftest
import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from doors import cluster
from putting import delete, ids, ids_at, put

TIME = dt.datetime(2031, 4, 5, 6, 7, 8)
TEXTS = ["", None, "größer als zwölf Bytes" * 9]
LISTS = [[1, None], None, []]
CATEGORY = pa.dictionary(pa.int8(), pa.string())


def arrays(values, *types):
    return [pa.array(values, type) for type in types]


def nested(depth):
    return [nested(depth - 1)] if depth else 1


UNCHANGED = [
    pa.nulls(3),
    pa.array([True, None, False]),
    *(pa.array([np.iinfo(name).min, None, np.iinfo(name).max], name) for name in ["int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64"]),
    *(pa.array([1.5, None, float("-inf")]).cast(name) for name in ["float16", "float32", "float64"]),
    *arrays(TEXTS, pa.string(), pa.large_string(), pa.string_view(), pa.binary(), pa.large_binary(), pa.binary_view()),
    pa.array([b"a" * 99, None, b"\xff" * 99], pa.binary(99)),
    *arrays([Decimal("-0.5"), None], pa.decimal32(2, 1), pa.decimal64(12, 2), pa.decimal128(5, 2), pa.decimal128(38, 9)),
    *arrays([Decimal("-0.5"), None], pa.decimal256(9, 1), pa.decimal256(60, 1)),
    *arrays([TIME.date(), None, dt.date(1901, 1, 1)], pa.date32(), pa.date64()),
    *arrays([TIME.time(), None], pa.time32("ms"), pa.time64("us"), pa.time64("ns")),
    *arrays([TIME, None], pa.timestamp("ms"), pa.timestamp("ns"), pa.timestamp("us", "Asia/Tokyo")),
    *arrays([dt.timedelta(seconds=-5), None], pa.duration("s"), pa.duration("ns")),
    *arrays(LISTS, pa.list_(pa.int8()), pa.large_list(pa.int64())),
    pa.array([[1, 2], [None, 4]], pa.list_(pa.float32(), 2)),
    pa.array([[None], None, []]),
    pa.array([nested(12)]),
    pa.array([[("a", [1])], None, [("b", None), ("c", [])]], pa.map_(pa.string(), pa.list_(pa.int32()))),
    pa.array([{"a": TEXTS, "b": TIME.date()}, None, {}], pa.struct({"a": pa.list_(pa.string_view()), "b": pa.date64()})),
    pa.array([uuid.UUID(int=7).bytes, None], pa.uuid()),
    pa.array(['{"a":1}', None], pa.json_()),
]
RETYPED = [
    (pa.array([Decimal("-0.5"), None], pa.decimal32(1, 1)), pa.decimal64(1, 1)),
    (pa.array([TIME, None], pa.timestamp("s")), pa.timestamp("ms")),
    (pa.array([[TIME], None], pa.list_(pa.timestamp("s", "Asia/Tokyo"))), pa.list_(pa.timestamp("ms", "Asia/Tokyo"))),
    (pa.array([TIME.time(), None], pa.time32("s")), pa.time32("ms")),
    (pa.array(TEXTS, CATEGORY), pa.string()),
    (pa.array([None], CATEGORY), pa.string()),
    (pa.array([TEXTS, None], pa.list_(CATEGORY)), pa.list_(pa.string())),
    (pc.run_end_encode(pa.array(["a", "a", None, "b"])), pa.string()),
    (pa.array(LISTS, pa.list_view(pa.int8())), pa.list_(pa.int8())),
    (pa.array(LISTS, pa.large_list_view(pa.int8())), pa.large_list(pa.int8())),
]
REFUSED = [
    pa.UnionArray.from_sparse(pa.array([0], pa.int8()), [pa.array([1])]),
    pa.array([(1, 2, 3)], pa.month_day_nano_interval()),
    pa.array([{}], pa.struct([])),
    pa.array([b""], pa.binary(0)),
    pa.array([Decimal(100)], pa.decimal128(5, -2)),
    pa.array([nested(25)]),
    pa.array([{f"f{at}": 1 for at in range(1_025)}]),
    pa.StructArray.from_arrays([pa.array([1])] * 2, ["a", "a"]),
    pa.array([2**62], pa.timestamp("s")),
    pa.array([1]).view(pa.date64()),
    pa.array([Decimal(2**40)], pa.decimal128(20, 0)).view(pa.decimal128(5, 0)),
]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    root = f"file://{tmp_path_factory.getbasetemp()}/"
    with cluster(conftest, 1, "--source", root, "--writable", root, "--scratch-capacity=64MiB", env={}) as [node]:
        yield node


@pytest.fixture(params=["store", "scratch"])
def table_url(request, tmp_path):
    return f"file://{tmp_path}/t/" if request.param == "store" else f"scratch://{uuid.uuid4().hex}"


@pytest.mark.parametrize(("array", "stored"), [(array, array.type) for array in UNCHANGED] + RETYPED, ids=lambda value: str(getattr(value, "type", ""))[:40])
@pytest.mark.quick(every=2)
def test_a_type_reads_back(node, tmp_path, array, stored):
    path = tmp_path / "t.parquet"
    for chunks in [[array], [array, array.slice(1), array]]:
        table = pa.table({"c": pa.chunked_array(chunks)})
        put(node, f"file://{path}", table)
        read = node.scan(f"file://{path}")
        assert read["c"].type == stored
        assert read.to_pylist() == pq.read_table(path).to_pylist() == table.to_pylist()
    # Parquet has no durations, so only Arrow's readers see more than a number.
    if not pa.types.is_duration(stored):
        result = duckdb.sql(f"FROM '{path}'")
        values = [value for (value,) in result.fetchall()] if stored == pa.uuid() else pa.table(result)["c"].to_pylist()
        assert values == table["c"].to_pylist()


@pytest.mark.parametrize("array", REFUSED, ids=lambda array: str(array.type)[:40])
def test_what_would_change_is_refused_by_name(node, tmp_path, array):
    with pytest.raises((pa.ArrowInvalid, pa.ArrowNotImplementedError), match="column.*odd_one"):
        put(node, f"file://{tmp_path}/new/t", pa.table({"id": [1], "odd_one": array}))
    assert list(tmp_path.iterdir()) == []


def test_columns_have_to_exist_and_differ(node, table_url):
    for table, cause in [(pa.table({}), "no columns"), (pa.table([[1], [2]], ["twin", "twin"]), "duplicate.*twin")]:
        with pytest.raises(pa.ArrowInvalid, match=cause):
            put(node, table_url, table, mode="create")


def test_a_large_batch_of_nested_values_is_split_into_row_groups(node, tmp_path):
    some = pa.table({"list": [["a"], None, ["b", "c"]], "map": pa.array([[(1, 2)], [], None], pa.map_(pa.int8(), pa.int8())), "struct": [None, {"a": [1]}, {}]})
    rows = np.arange(1_100_000)
    table = some.take(rows % 3).append_column("id", pa.array(rows)).replace_schema_metadata({"origin": "a test"})
    put(node, f"file://{tmp_path}/t", table)
    file = pq.ParquetFile(tmp_path / "t")
    assert file.read() == table
    assert file.metadata.metadata[b"origin"] == b"a test"
    first, second = (file.metadata.row_group(at).column(4) for at in range(2))
    assert (first.compression, first.statistics.min, first.statistics.max + 1) == ("ZSTD", 0, second.statistics.min)


def test_an_append_takes_other_representations(node, table_url):
    point = pa.struct({"x": pa.int64(), "tags": pa.list_(pa.string())})
    schema = pa.schema([pa.field("id", pa.int64(), nullable=False), ("text", pa.string()), ("point", point)])
    put(node, table_url, schema.empty_table(), mode="create")
    assert node.scan(table_url) == schema.empty_table()
    expected = []
    for at, text in enumerate([pa.large_string(), pa.string_view(), CATEGORY]):
        expected.append({"id": at, "text": "a", "point": {"x": at, "tags": ["b"]}})
        other = pa.schema({"point": pa.struct({"tags": pa.large_list(text), "x": pa.int64()}), "text": text, "id": pa.int64()})
        put(node, table_url, pa.Table.from_pylist(expected[-1:], other), mode="append")
    put(node, table_url, pa.table({"ID": [3], "text": [None], "point": [None]}), mode="append")
    assert node.scan(table_url).sort_by("id") == pa.Table.from_pylist([*expected, {"id": 3}], schema)
    with pytest.raises(pa.ArrowInvalid, match="id.*NOT NULL"):
        put(node, table_url, pa.table({"id": [4, None], "text": [None] * 2, "point": [None] * 2}), mode="append")


def test_an_append_of_another_schema_is_refused_by_name(node, table_url):
    put(node, table_url, pa.table({"id": [1], "note": [None]}), mode="append")
    put(node, table_url, pa.table({"id": [2], "note": ["a"]}), mode="append")
    for columns, cause in [
        ({"id": [3], "note": ["a"], "more": [1]}, "no column.*more"),
        ({"id": [3.5], "note": ["a"]}, "3.5 does not fit.*cast"),
        ({"id": [3], "note": [b"a"]}, "note.*Binary"),
    ]:
        with pytest.raises(pa.ArrowInvalid, match=cause):
            put(node, table_url, pa.table(columns), mode="append")
    assert node.scan(table_url).sort_by("id").to_pydict() == {"id": [1, 2], "note": [None, "a"]}


def test_a_bare_name_is_pointed_to_scratch(node):
    with pytest.raises(pa.ArrowInvalid, match="scratch://sales"):
        put(node, "sales", ids(1))


def test_datasets_below_a_prefix_are_deleted_recursively(node):
    for name in ["team/a", "team/b/c", "teams"]:
        put(node, f"scratch://{name}", ids(1))
    with pytest.raises(pa.ArrowInvalid, match="recursive"):
        delete(node, "scratch://team/")
    assert delete(node, "scratch://team/", recursive=True)["objects"] == 2
    with pytest.raises(pa.ArrowKeyError):
        delete(node, "scratch://team/", recursive=True)
    assert ids_at(node, "scratch://teams") == [1]
