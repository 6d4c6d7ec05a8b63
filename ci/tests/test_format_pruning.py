"""A table's metadata decides which data files a query opens."""

import itertools
import uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest
from formats.clients import serving
from formats.compare import assert_rows
from formats.delta import Delta
from formats.filters import COMPARISONS, literal
from formats.iceberg import Iceberg
from formats.store import data_files_opened, key_of, recording_bucket

NUMBERS = itertools.count()
both_formats = pytest.mark.parametrize("kind", [Iceberg, Delta])


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, store):
    with serving(request.param, "--source", "s3://lake/", env=store.env) as clients:
        yield clients


@pytest.fixture
def url(store):
    store.objects.clear()
    return f"s3://lake/pruning/{next(NUMBERS)}"


def opened_by(request, clients, store, writer):
    """The data files that a request opens when nothing is cached."""
    clients.evict(writer.table.url)
    store.opened.clear()
    request()
    return data_files_opened(store)


def keys_of(writer, files):
    return {key_of(writer.url_of(file)) for file in files}


def check_opens_only(clients, store, writer, where, ids, files, doors):
    for door in doors:

        def request(door=door):
            assert_rows(door(writer.table, columns=["id"], filter=where), [(number,) for number in ids], f"{door.__name__}: {where}")

        assert opened_by(request, clients, store, writer) == keys_of(writer, files), f"{door.__name__}: {where}"


@both_formats
@pytest.mark.parametrize(("partitions", "files"), [(50, 4), pytest.param(500, 20, marks=pytest.mark.slow)], ids=["200-files", "10000-files"])
@pytest.mark.quick("*-Iceberg")
@pytest.mark.seconds(25)
def test_one_partition_of_many(clients, store, url, kind, partitions, files):
    writer = kind(store, url, {"id": "long", "k": "long"}, ["k"])
    written = [[writer.data_file({"id": [number], "k": [k]}, has_bounds=False) for number in range(files)] for k in range(partitions)]
    for first in range(0, partitions, 10):
        writer.commit(*itertools.chain(*written[first : first + 10]))
    table = writer.table

    check_opens_only(clients, store, writer, "k = 25", range(files), written[25], [*clients.over_flight, clients.get])
    check_opens_only(clients, store, writer, "k IN (9, 10) AND id >= 0", [*range(files)] * 2, written[9] + written[10], [clients.scan, clients.select])
    check_opens_only(clients, store, writer, "k < 0", [], [], clients.over_flight)

    def all_columns():
        clients.expect(table, [(number, 25) for number in range(files)], filter="k = 25")
        assert clients.sql(f"SELECT k, sum(id) FROM {table.sql} WHERE k = 25 GROUP BY k") == [(25, sum(range(files)))]

    assert opened_by(all_columns, clients, store, writer) == keys_of(writer, written[25])
    assert opened_by(lambda: clients.sql(f"DESCRIBE {table.sql}"), clients, store, writer) == set()


@both_formats
def test_bounds_of_files(clients, store, url, kind):
    writer = kind(store, url, {"id": "long"})
    written = [writer.data_file({"id": range(first, first + 10)}) for first in range(0, 100, 10)]
    writer.commit(*written)
    check_opens_only(clients, store, writer, "id = 39", [39], written[3:4], clients.over_flight)
    check_opens_only(clients, store, writer, "id > 29 AND id <= 40", range(30, 41), written[3:5], [clients.scan, clients.select])
    # A file without bounds may have any value.
    unbounded = writer.append({"id": [39, 500]}, has_bounds=False)
    check_opens_only(clients, store, writer, "id = 39", [39, 39], [written[3], unbounded], [clients.scan, clients.select])


@both_formats
def test_bounds_prove_nothing_through_a_cast_that_changes_the_order(clients, store, url, kind):
    writer = kind(store, url, {"id": "long", "at": "timestamp"})
    file = writer.append({"id": [9, 50, 100], "at": [datetime(2031, 5, 6, 20), datetime(2031, 5, 7, 9), datetime(2031, 5, 7, 22)]})
    for where in ["CAST(at AS TIME) < TIME '12:00:00'", "CAST(id AS VARCHAR) = '50'", "TRY_CAST(id * 2 AS TINYINT) > 20"]:
        check_opens_only(clients, store, writer, where, [50], [file], [clients.scan, clients.select])


def test_delete_files_of_other_partitions_stay_closed(clients, store, url):
    writer = Iceberg(store, url, {"id": "long", "k": "long"}, ["k"])
    files = [writer.append({"id": [1, 2], "k": [k, k]}) for k in range(3)]
    deletes = [writer.position_deletes(file, [0]) for file in files]
    writer.commit(*deletes)
    check_opens_only(clients, store, writer, "k = 1", [2], [files[1], deletes[1]], clients.over_flight)


# Hidden partitioning

TICK = timedelta(microseconds=1)
# Both sides of the start of an hour, a day, a month and a year, before and after 1970.
STARTS = [datetime(1969, 12, 1), datetime(1970, 1, 1), datetime(2024, 3, 1), datetime(2024, 3, 1, 1), datetime(2024, 3, 2)]
WALL_TIMES = [moment for start in STARTS for moment in (start - TICK, start)]
INTEGERS = [-(2**31) + 8, -11, -10, -1, 0, 9, 10, 34, 2**31 - 1]
# Each type's Arrow type and values, in ascending order.
COLUMNS = {
    "timestamp": (pa.timestamp("us"), WALL_TIMES),
    "timestamptz": (pa.timestamp("us", "UTC"), [moment.replace(tzinfo=UTC) for moment in WALL_TIMES]),
    "date": (pa.date32(), [date(1969, 11, 30), date(1969, 12, 31), date(1970, 1, 1), date(2017, 11, 16), date(2024, 2, 29), date(2024, 3, 1)]),
    "int": (pa.int32(), INTEGERS),
    "long": (pa.int64(), [-(2**62), *INTEGERS, 2**62]),
    "decimal(9, 2)": (pa.decimal128(9, 2), [Decimal(text) for text in ("-1.29", "-1.28", "-0.01", "0.00", "0.09", "1.27", "1.28", "14.20")]),
    "string": (pa.string(), ["", "a", "ab", "abc", "ac", "iceberg", "üö", "üöä", "üü", "日本語"]),
    "uuid": (pa.uuid(), [uuid.UUID(int=number * (2**128 // 7)) for number in range(7)]),
}
TRANSFORMS = [
    *itertools.product(["hour", "day", "month", "year"], ["timestamp", "timestamptz"]),
    *itertools.product(["day", "month", "year"], ["date"]),
    *itertools.product(["bucket[16]"], ["int", "long", "string", "date", "timestamptz", "decimal(9, 2)", "uuid"]),
    *itertools.product(["truncate[10]"], ["int", "long", "decimal(9, 2)"]),
    ("truncate[2]", "string"),
]


@pytest.mark.parametrize(("transform", "column_type"), TRANSFORMS)
@pytest.mark.quick("*-day-timestamptz", "*-bucket*-long", "*-truncate*-string")
@pytest.mark.seconds(2)
def test_hidden_partitioning(clients, store, url, transform, column_type):
    """Each row has a file of its own, without bounds: only its partition can exclude it."""
    arrow_type, values = COLUMNS[column_type]
    writer = Iceberg(store, url, {"id": "long", "v": column_type}, [f"{transform}(v)"])
    column = pa.array([*(value.bytes if column_type == "uuid" else value for value in values), None], arrow_type)
    *files, null_file = [writer.data_file({"id": [number], "v": column.slice(number, 1)}, has_bounds=False) for number in range(len(column))]
    # Two manifests, so that the bounds in the manifest list matter too.
    writer.commit(*files[:4])
    writer.commit(*files[4:], null_file)

    def partition_of(file):
        [value] = file["partition"].values()
        return value

    def sharing_a_partition(*numbers):
        return [file for file in files if any(may_hold(partition_of(file), partition_of(files[number])) for number in numbers)]

    def may_hold(partition, wanted):
        if transform in ("year", "month", "day", "hour") and partition != wanted:
            # Old writers put times before 1970 into the following period.
            first, second = ((period - date(1970, 1, 1)).days if isinstance(period, date) else period for period in (wanted, partition))
            return second == first + 1 <= 0
        # The upper bound of a prefix is the next prefix.
        return partition == wanted or (partition, wanted) == ("ab", "ac")

    for number, value in enumerate(values):
        doors = [clients.scan, clients.select] if number == 1 else [clients.scan]
        check_opens_only(clients, store, writer, f"v = {literal(value)}", [number], sharing_a_partition(number), doors)
    ends = [0, len(values) - 1]
    check_opens_only(clients, store, writer, f"v IN ({literal(values[0])}, {literal(values[-1])})", ends, sharing_a_partition(*ends), [clients.scan])
    check_opens_only(clients, store, writer, "v IS NULL", [len(values)], [null_file], [clients.scan])
    if not transform.startswith("bucket"):
        between = f"v >= {literal(values[2])} AND v <= {literal(values[4])}"
        check_opens_only(clients, store, writer, between, [2, 3, 4], sharing_a_partition(2, 3, 4), [clients.scan, clients.select])

    for symbol, probe in itertools.product(["<", ">", "<>"], values):
        expected = [(number,) for number, value in enumerate(values) if COMPARISONS[symbol](value, probe)]
        assert_rows(clients.scan(writer.table, columns=["id"], filter=f"v {symbol} {literal(probe)}"), expected, f"v {symbol} {probe}")
