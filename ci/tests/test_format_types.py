"""Types that have changed, and types that are not supported. A column of such a type fails only the requests that read it."""

import io
import itertools
import json
from datetime import datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from bucket import put as put_files
from doors import ERRORS
from formats import spark
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import IcebergV3
from formats.reference import Reference
from formats.store import key_of, put, recording_bucket
from writers import by_pyarrow, like_spark

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, store):
    with serving(request.param, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        yield clients


@pytest.fixture
def url():
    return f"s3://lake/types/{next(NUMBERS)}"


def struct(name, kind, metadata=()):
    return {"type": "struct", "fields": [{"name": name, "type": kind, "nullable": True, "metadata": dict(metadata)}]}


def changed(before, after):
    return {"delta.typeChanges": [{"fromType": before, "toType": after}]}


def test_decimal_partition_values_of_any_spelling(clients, store, url):
    writer = Delta(store, url, {"id": "long", "k": "decimal(12,2)"}, ["k"], ["typeWidening"], {"k": changed("integer", "decimal(12,2)")})
    texts = ["5", "1.5", "-0.25", "1E+3", "2.500", "", None]
    writer.commit(*(writer.data_file({"id": [number], "k": [0]}) | {"partitionValues": {"k": text}} for number, text in enumerate(texts)))
    clients.expect(writer.table, [(number, Decimal(text) if text else None) for number, text in enumerate(texts)])
    clients.expect_ids(writer.table, [1, 4], filter="k BETWEEN 1.5 AND 4")
    writer.append({"id": [9], "k": ["1.555"]})
    clients.expect_refusal(writer.table, "DATA_LOSS", "1.555")


WIDENINGS = [
    ("byte", "double", pa.array([7], pa.int8()), 7.0),
    ("long", "decimal(22,2)", pa.array([2**62]), Decimal(2**62)),
    ("decimal(4,1)", "decimal(6,3)", pa.array([Decimal("123.4")]), Decimal("123.4")),
    ("date", "timestamp_ntz", pa.array([datetime(2031, 5, 6).date()]), datetime(2031, 5, 6)),
]
OTHER_CHANGES = [("long", "double"), ("integer", "float"), ("double", "float"), ("long", "integer"), ("integer", "decimal(11,2)"), ("date", "timestamp")]
OTHER_CHANGES += [("decimal(6,3)", "decimal(9,2)"), ("decimal(6,2)", "decimal(6,3)"), ("integer", "string"), ("teleport", "long")]


@pytest.mark.parametrize(("before", "after", "stored", "expected"), WIDENINGS)
def test_a_widening_is_read(clients, store, url, before, after, stored, expected):
    writer = Delta(store, url, {"v": after}, features=["typeWidening", "timestampNtz"], notes={"v": changed(before, after)})
    writer.append({"v": stored})
    clients.expect(writer.table, [(expected,)])


@pytest.mark.parametrize(("before", "after"), OTHER_CHANGES)
@pytest.mark.parametrize("is_nested", [False, True], ids=["column", "in-a-list"])
@pytest.mark.quick(every=3)
def test_any_other_change_is_refused(clients, store, url, before, after, is_nested):
    items = {"type": "array", "elementType": struct("v", after, changed(before, after)), "containsNull": True}
    columns, notes = ({"l": items}, {}) if is_nested else ({"v": after}, {"v": changed(before, after)})
    writer = Delta(store, url, columns, features=["typeWidening"], notes=notes)
    clients.expect_refusal(writer.table, "UNIMPLEMENTED", "typeChanges", '"v"', before.partition("(")[0])


def check_only_its_readers_fail(clients, table, ids, type_name):
    """The column `odd` is of that type."""
    clients.expect_ids(table, ids)
    clients.expect_ids(table, ids[1:], filter=f"id > {ids[0]}")
    assert clients.sql(f"SELECT count(*) FROM {table.sql}") == [(len(ids),)]
    assert "odd" in [column for column, *_ in clients.sql(f"DESCRIBE {table.sql}")]
    clients.expect_refusal(table, "UNIMPLEMENTED", '"odd"', type_name)
    for door in clients.over_flight:
        with pytest.raises(ERRORS, match=type_name):
            door(table, columns=["id"], filter="odd IS NULL")


@pytest.mark.parametrize(
    "kind",
    ["geometry(srid:4326)", {"type": "list", "element-id": 3, "element": "geometry", "element-required": False}, {"type": "geometry", "rings": 1}],
    ids=["column", "in-a-list", "object"],
)
@pytest.mark.quick("*-column")
def test_in_iceberg(clients, store, url, kind):
    writer = IcebergV3(store, url, {"id": "long", "odd": "binary"}, ["odd"] if isinstance(kind, str) else [])
    writer.metadata["schemas"][0]["fields"][1] |= {"type": kind, "required": True, "initial-default": "POINT (1 2)"}
    writer.delete(writer.append({"id": [1, 2, 3], "odd": [b"a"] * 3}), [0])
    check_only_its_readers_fail(clients, writer.table, [2, 3], "geometry")


UDT = {"type": "udt", "class": "org.apache.spark.ml.linalg.VectorUDT", "pyClass": "pyspark.ml.linalg.VectorUDT", "sqlType": struct("size", "integer")}
DELTA_TYPES = {
    "geometry": "geometry(OGC:CRS84)",
    "interval day": "interval day to second",
    "VectorUDT": UDT,
    "teleport": struct("m", {"type": "map", "keyType": "string", "valueType": "teleport", "valueContainsNull": True}),
}


@pytest.mark.parametrize("name", DELTA_TYPES)
@pytest.mark.quick("*-geometry")
def test_in_delta(clients, store, url, name):
    writer = Delta(store, url, {"odd": DELTA_TYPES[name], "id": "long"}, ["odd"] if "interval" in name else [], ["geospatial"])
    writer.append({"id": [1, 2], "odd": ["a", "a"]})
    check_only_its_readers_fail(clients, writer.table, [1, 2], name)
    checksum = {"tableSizeBytes": 1, "numFiles": 1, "numMetadata": 1, "numProtocol": 1, "metadata": writer.metadata, "protocol": writer.protocol}
    put(store, writer.commit_url(1).replace(".json", ".crc"), json.dumps(checksum).encode())
    clients.expect_ids(writer.table, [1, 2])


def test_in_a_checkpoint_of_delta(clients, store, url):
    files = spark.files_of("delta/checkpoint")
    [path] = [path for path in files if path.endswith(".checkpoint.parquet")]
    checkpoint = pq.read_table(io.BytesIO(files[path]))
    actions = checkpoint.to_pylist()
    [metadata] = [action["metaData"] for action in actions if action["metaData"]]
    schema = json.loads(metadata["schemaString"])
    metadata["schemaString"] = json.dumps(schema | {"fields": schema["fields"] + struct("odd", UDT)["fields"]})
    put_files(store, key_of(url), files | {path: by_pyarrow(pa.Table.from_pylist(actions, checkpoint.schema), store_schema=False)})
    check_only_its_readers_fail(clients, Reference(f"{url}/"), list(range(30)), "VectorUDT")


def of_unknown_type(data):
    """Turns each UINT_32 of a footer into the logical type 99, which the format has not assigned, and drops its converted type."""
    # In Thrift's compact form: the converted type 13, and the logical type 10 with 32 bits and no sign.
    known, unknown = b"\x25\x1a\x4c\xac\x13\x20\x12\x00\x00", b"\x6c\x0c\xc6\x01\x13\x20\x12\x00\x00"
    assert known in data
    return data.replace(known, unknown)


@pytest.mark.parametrize("is_nested", [False, True], ids=["column", "in-a-struct"])
@pytest.mark.quick("*-in-a-struct")
def test_in_plain_parquet(clients, store, url, is_nested):
    odd = pa.array([5, 6], pa.uint32())
    odd = pa.StructArray.from_arrays([odd, pa.array(["a", "b"])], ["n", "text"]) if is_nested else odd
    # These timestamps are read by their leaf's physical type, and do not fit nanoseconds.
    far = pa.array([datetime(9999, 1, 1)] * 2)
    put(store, f"{url}/a.parquet", of_unknown_type(like_spark({"odd": odd, "far": far, "id": [1, 2]})))
    file = Reference(f"{url}/a.parquet")
    check_only_its_readers_fail(clients, file, [1, 2], "INT32")
    clients.expect(file, [(datetime(9999, 1, 1),)] * 2, columns=["far"])
    # Another file gives the column a type.
    put(store, f"{url}/b.parquet", by_pyarrow({"odd": odd, "id": [3, 4]}))
    clients.expect_ids(Reference(f"{url}/"), [1, 2, 3, 4])
    clients.expect_refusal(Reference(f"{url}/"), "UNIMPLEMENTED", '"odd"', "a.parquet")
    clients.expect(Reference(f"{url}/"), [(value,) for value in odd.to_pylist()], columns=["odd"], filter="id > 2")


def test_the_other_columns_keep_their_arrow_types(clients, store, url):
    rows = pa.table({"odd": pa.array([5], pa.uint32()), "at": pa.array([0], pa.timestamp("ms", "Europe/Oslo"))})
    put(store, f"{url}/a.parquet", of_unknown_type(by_pyarrow(rows)))
    assert clients.scan(Reference(f"{url}/a.parquet"), columns=["at"]) == rows.select(["at"])
