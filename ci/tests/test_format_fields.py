"""Fields of structs, and floats, in the metadata of Iceberg and Delta tables: as bounds, and as partitions."""

import itertools
import json
import math

import pyarrow as pa
import pytest
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg
from formats.store import put, recording_bucket
from pyiceberg.conversions import to_bytes
from test_format_pruning import check_opens_only
from writers import by_pyarrow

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
    return f"s3://lake/fields/{next(NUMBERS)}"


class Nested(Iceberg):
    """A table `id, s STRUCT(other, t STRUCT(n))`. Manifests know fields by id alone, so they are written as those of flat columns."""

    def __init__(self, store, url, partitioned_by=()):
        super().__init__(store, url, {"id": "long", "other": "long", "n": "long"}, partitioned_by)
        self.field_ids |= {"s": 4, "t": 5}
        first, other, n = self.metadata["schemas"][0]["fields"]
        self.metadata["schemas"][0]["fields"] = [first, self.struct("s", other, self.struct("t", n))]

    def struct(self, name, *fields):
        return {"id": self.field_ids[name], "name": name, "required": False, "type": {"type": "struct", "fields": fields}}

    def with_id(self, field):
        field = field.with_type(pa.struct(map(self.with_id, field.type))) if pa.types.is_struct(field.type) else field
        return field.with_metadata({"PARQUET:field_id": str(self.field_ids[field.name])})

    def nested_file(self, rows, stated, **options):
        """A file of `rows`. The manifest describes it as if it had the flat columns `stated`."""
        file = self.data_file(stated, **options)
        rows = pa.Table.from_pylist(rows)
        data = by_pyarrow(rows.cast(pa.schema(map(self.with_id, rows.schema))), store_schema=False)
        put(self.store, file["file_path"], data)
        return file | {"file_size_in_bytes": len(data), "record_count": rows.num_rows}


def row(number):
    return {"id": number, "s": {"other": -number, "t": {"n": number}}}


def counts(field_id, **maps):
    return {name: [{"key": field_id, "value": value}] for name, value in maps.items()}


def manifests_opened(store):
    return sum("/metadata/m" in key for key in store.opened)


def test_bounds_of_fields_in_iceberg(clients, store, url):
    writer = Nested(store, url)
    files = [writer.nested_file([row(n), row(n + 1)], {"n": [n, n + 1]}) | counts(3, value_counts=2, null_value_counts=0) for n in (0, 10, 20)]
    # Java's writer of floats counts only the rows whose struct is there.
    files.append(writer.nested_file([row(30), {"id": 31, "s": None}], {"n": [30]}) | counts(3, value_counts=1, null_value_counts=0))
    writer.commit(*files)
    check_opens_only(clients, store, writer, "s.t.n BETWEEN 11 AND 20", [11, 20], files[1:3], clients.over_flight)
    check_opens_only(clients, store, writer, "s.t.n IS NULL", [31], files[3:], clients.over_flight)
    check_opens_only(clients, store, writer, "s.other = -1", [1], files, clients.over_flight)


@pytest.mark.parametrize("transform", ["n", "bucket[97](n)", "truncate[10](n)"])
@pytest.mark.quick("*-bucket*")
def test_partitions_of_fields_prune_manifests(clients, store, url, transform):
    writer = Nested(store, url, [transform])
    files = [writer.nested_file([row(n)], {"n": [n]}, has_bounds=False) for n in (0, 10, 20)]
    assert len({str(file["partition"]) for file in files}) == 3
    for file in files:
        writer.commit(file)
    check_opens_only(clients, store, writer, "s.t.n = 10", [10], files[1:2], clients.over_flight)
    assert manifests_opened(store) == 1


def test_a_field_that_a_file_lacks_has_its_partitions_value(clients, store, url):
    writer = Nested(store, url, ["n"])
    written = [(row(1), 1), ({"id": 2, "s": {"other": 5}}, 7), ({"id": 3, "s": {"other": 6}}, 8), ({"id": 4}, 9), ({"id": 5}, None)]
    writer.commit(*(writer.nested_file([stored], {"n": [n]}, has_bounds=False) for stored, n in written))
    expected = [(1, row(1)["s"]), (2, {"other": 5, "t": {"n": 7}}), (3, {"other": 6, "t": {"n": 8}}), (4, {"other": None, "t": {"n": 9}}), (5, None)]
    clients.expect(writer.table, expected)
    clients.expect_ids(writer.table, [3, 4], filter="s.t.n >= 8")
    clients.expect_ids(writer.table, [5], filter="s.t.n IS NULL")
    writer.commit(writer.nested_file([row(7)], {"n": [7]}, has_bounds=False) | {"content": 2, "equality_ids": [3]})
    clients.expect_ids(writer.table, [1, 3, 4, 5])


@pytest.mark.parametrize("prefix", ["", "col-"], ids=["own-names", "mapped"])
@pytest.mark.quick("*-mapped")
def test_bounds_of_fields_in_delta(clients, store, url, prefix):
    ids = itertools.count(1)

    def note(name):
        return {"delta.columnMapping.id": next(ids), "delta.columnMapping.physicalName": prefix + name} if prefix else {}

    def struct(**fields):
        return {"type": "struct", "fields": [{"name": name, "type": kind, "nullable": True, "metadata": note(name)} for name, kind in fields.items()]}

    def stored(value):
        if isinstance(value, list):
            return list(map(stored, value))
        return {prefix + name: stored(inner) for name, inner in value.items()} if isinstance(value, dict) else value

    columns = {"id": "long", "s": struct(other="long", t=struct(n="long")), "l": {"type": "array", "elementType": struct(n="long"), "containsNull": True}}
    writer = Delta(store, url, columns, features=["columnMapping"], notes={name: note(name) for name in columns} if prefix else {})
    writer.metadata["configuration"]["delta.columnMapping.mode"] = "name" if prefix else "none"
    files = []
    for n in (0, 10, 20):
        rows = [row(n) | {"l": [{"n": n}]}, row(n + 1) if n < 20 else {"id": 21}]
        stated = {"minValues": n, "maxValues": n + 1, "nullCount": int(n == 20)}
        statistics = {"numRecords": 2} | {key: stored({"s": {"t": {"n": value}}}) for key, value in stated.items()}
        files.append(writer.data_file(pa.Table.from_pylist(stored(rows))) | {"stats": json.dumps(statistics)})
    writer.write_commit({"metaData": writer.metadata}, *({"add": file} for file in files))
    check_opens_only(clients, store, writer, "s.t.n BETWEEN 11 AND 20", [11, 20], files[1:], clients.over_flight)
    check_opens_only(clients, store, writer, "s.t.n IS NULL", [21], files[2:], clients.over_flight)
    check_opens_only(clients, store, writer, "l[1]['n'] = 10", [10], files, clients.over_flight)


@pytest.mark.parametrize(("kind", "arrow_type"), [("float", pa.float32()), ("double", pa.float64())])
@pytest.mark.quick("*-double-*")
def test_one_bound_of_floats_prunes_files_without_nan(clients, store, url, kind, arrow_type):
    writer = Iceberg(store, url, {"id": "long", "x": kind})

    def file(number, values, nans):
        bounds = {name: to_bytes(writer.schema.find_type("x"), values[0]) for name in ("lower_bounds", "upper_bounds")}
        stated = counts(2, **bounds, **({} if nans is None else {"nan_value_counts": nans}))
        return writer.data_file({"id": [number] * len(values), "x": pa.array(values, arrow_type)}) | stated

    files = [file(0, [-0.0], 0), file(1, [5.5], 0), file(2, [1.0, math.nan], 1), file(3, [1.0, math.nan], None)]
    writer.commit(*files)
    doors = [clients.scan, clients.select]
    check_opens_only(clients, store, writer, "x > 5", [1, 2, 3], files[1:], doors)
    check_opens_only(clients, store, writer, "x = 'NaN'::DOUBLE", [2, 3], files[2:], doors)
    check_opens_only(clients, store, writer, "x >= 0", [0, 1, 2, 2, 3, 3], files, doors)


@pytest.mark.parametrize(("kind", "arrow_type"), [("float", pa.float32()), ("double", pa.float64())])
@pytest.mark.quick("*-float-*")
def test_one_bound_of_floats_prunes_manifests_without_nan(clients, store, url, kind, arrow_type):
    writer = Iceberg(store, url, {"id": "long", "x": kind}, ["x"])
    files = [writer.data_file({"id": [number], "x": pa.array([x], arrow_type)}) for number, x in enumerate([-0.0, 1.5, 7.5, 2.5, math.nan])]
    writer.commit(*files[:2])
    writer.commit(files[2])
    writer.commit(*files[3:])
    for where, ids, manifests in [("x > 5", [2, 4], 2), ("x <= 0", [0], 2), ("x = 'NaN'::DOUBLE", [4], 1)]:
        for door in (clients.scan, clients.select):
            check_opens_only(clients, store, writer, where, ids, [files[number] for number in ids], [door])
            assert manifests_opened(store) == manifests, where
