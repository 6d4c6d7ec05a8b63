"""Random tables, split into files by random writers' habits, read equal to the rows that went in, under random filters."""

import operator
import random
import urllib.parse
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import conftest
import pyarrow as pa
import pytest
from doors import Doors, check, cluster, upload, write
from lakes.parts import MORNING, Ask, sql
from writers import by_duckdb, by_polars, by_pyarrow, like_spark

STRINGS = [pa.string(), pa.large_string(), pa.string_view(), pa.dictionary(pa.int16(), pa.string())]
INTEGERS = [pa.int8(), pa.uint8(), pa.int16(), pa.int32(), pa.uint32(), pa.int64()]
MOMENTS = [MORNING, MORNING + timedelta(milliseconds=1), MORNING + timedelta(microseconds=1), datetime(1969, 12, 31, 23, 59, 59), datetime(9999, 12, 31)]
POINTS = [[("x", pa.int64()), ("y", pa.string())], [("y", pa.large_string()), ("x", pa.int16())], [("x", pa.int32())]]

# For each column: the values that it may have, and the types that writers may give it. A file has only values that its type holds exactly.
COLUMNS = {
    "amount": ([-129, -1, 0, 1, 127, 128, 255, 70_000, 2**31, 2**40], INTEGERS),
    "ratio": ([-2, 0.1, 0.5, 1, 3, 16_777_217, 1e100], [pa.int32(), pa.int64(), pa.float32(), pa.float64()]),
    "price": (
        [Decimal(text) for text in ("-1.5", "0", "0.001", "1.5", "99.99", "12345678.5")],
        [pa.decimal128(*each) for each in [(4, 2), (9, 1), (18, 3), (25, 5)]],
    ),
    "label": (["", "a", "B", "ab", "é", "it's", "a text of more than twelve bytes"], STRINGS),
    "moment": (MOMENTS, [pa.timestamp(unit) for unit in ("ms", "us", "ns")]),
    "instant": ([moment.replace(tzinfo=UTC) for moment in MOMENTS], [pa.timestamp(unit, zone) for unit in ("ms", "us", "ns") for zone in ("UTC", "+00:00")]),
    "flag": ([False, True], [pa.bool_()]),
    "items": ([[], [1], [None, 300], [2**40]], [kind(item) for kind in (pa.list_, pa.large_list) for item in (pa.int16(), pa.int64())]),
    "point": ([{"x": 1, "y": None}, {"x": 70_000, "y": None}, {"x": None, "y": "a"}], [pa.struct(fields) for fields in POINTS]),
}
PARTITIONS = {"shard": [-1, 7, 10], "region": ["eu", "a/b", "x y", "50%"], "day": [date(2024, 2, 29), date(2024, 3, 1)]}
NAMES = ["part-{}.parquet", "part-{}.snappy.parquet", "00000{}_0", "data_{}.PARQUET", "{}.parq", "[{}].pq"]
COMPARISONS = {"=": operator.eq, "<>": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def holds(kind, value):
    try:
        [back] = pa.array([value], kind).to_pylist()
    except (pa.ArrowException, OverflowError):
        return False
    return (back | {"y": back.get("y")} if isinstance(back, dict) else back) == value


def random_file(chance, rows, names, partition):
    """Adds some rows to `rows`, and returns their file. The first file has all columns and fields."""
    is_first = not rows
    added = [{"id": len(rows) + at} | dict.fromkeys(names) | partition for at in range(chance.randint(is_first, 12))]
    columns = {"id": pa.array([row["id"] for row in added], chance.choice(INTEGERS))}
    for name in names:
        if is_first or chance.random() < 0.85:
            kind = chance.choice(COLUMNS[name][1][: 2 if is_first and name == "point" else None])
            possible = [value for value in COLUMNS[name][0] if holds(kind, value)]
            for row in added:
                row[name] = chance.choice([*possible, None])
            columns[name if is_first or chance.random() < 0.8 else name.title()] = pa.array([row[name] for row in added], kind)
    if chance.random() < 0.2:
        columns |= {name: pa.array([value] * len(added)) for name, value in partition.items() if value is not None}
    rows += added
    columns = dict(chance.sample(list(columns.items()), len(columns)))
    options = {"row_group_size": chance.choice([3, 100]), "write_statistics": chance.random() < 0.8, "use_dictionary": chance.random() < 0.5}
    habits = [
        lambda: by_pyarrow(columns, **options),
        lambda: by_pyarrow(columns, store_schema=False, use_compliant_nested_type=False, **options),
        lambda: by_polars(columns),
        lambda: by_duckdb(columns),
    ]
    # INT96 has no time zone.
    return chance.choice(habits if "instant" in names else [*habits, lambda: like_spark(columns, **options)])()


def random_lake(chance):
    """The files of a table, and its rows."""
    names = chance.sample(list(COLUMNS), 4)
    keys = chance.sample(list(PARTITIONS), chance.randrange(3))
    files, rows = {}, []
    for number in range(chance.randint(2, 6)):
        partition = {key: chance.choice(PARTITIONS[key] + [None] * bool(number)) for key in keys}
        directories = []
        for key, value in partition.items():
            null = chance.choice(["NULL", "__HIVE_DEFAULT_PARTITION__", None])
            if text := null if value is None else urllib.parse.quote(str(value), safe=""):
                directories.append(f"{key}={text}")
        files["/".join([*directories, chance.choice(NAMES).format(number)])] = random_file(chance, rows, names, partition)
    return files | {"_SUCCESS": b"", "_temporary/0.parquet": next(iter(files.values()))}, rows


def literal(value):
    if isinstance(value, datetime):
        return f"'{value.isoformat()}'" if value.tzinfo else f"TIMESTAMP '{value}'"
    return "'" + str(value).replace("'", "''") + "'" if isinstance(value, str | date) else str(value)


def random_filter(chance, names, depth=2):
    """A filter as SQL, and as a function of a row. The function returns 1, 0, or 0.5 for NULL, which makes AND the least and OR the greatest."""
    if depth and chance.random() < 0.5:
        (left, first), (right, second) = (random_filter(chance, names, depth - 1) for _ in range(2))
        return chance.choice(
            [
                (f"({left} AND {right})", lambda row: min(first(row), second(row))),
                (f"({left} OR {right})", lambda row: max(first(row), second(row))),
                (f"NOT ({left})", lambda row: 1 - first(row)),
            ]
        )
    name = chance.choice(names)
    if name == "items" or chance.random() < 0.15:
        return f"{name} IS NULL", lambda row: row[name] is None
    if name == "point":
        return "point['x'] > 1", lambda row: 0.5 if row[name] is None or row[name]["x"] is None else row[name]["x"] > 1
    some = chance.choices(PARTITIONS[name] if name in PARTITIONS else COLUMNS[name][0], k=chance.choice([1, 1, 1, 2, 5]))
    if len(some) > 1:
        return f"{name} IN ({', '.join(map(literal, some))})", lambda row: 0.5 if row[name] is None else row[name] in some
    sign = chance.choice(list(COMPARISONS))
    return f"{name} {sign} {literal(some[0])}", lambda row: 0.5 if row[name] is None else COMPARISONS[sign](row[name], some[0])


def random_asks(chance, rows):
    names = list(rows[0])[1:]
    yield Ask(sql=f"SELECT id, {', '.join(names)} FROM {{t}}", rows=[tuple(row.values()) for row in rows])
    for _ in range(4):
        where, truth = random_filter(chance, names)
        kept = [row for row in rows if truth(row) == 1]
        name = chance.choice(names)
        yield Ask([(row["id"], row[name]) for row in kept], ["id", name], where)
    if name not in ("items", "point"):
        for clause, among in [("", rows), (f"WHERE {where}", kept)]:
            present = [row[name] for row in among if row[name] is not None]
            expected = (min(present, default=None), max(present, default=None), len(present))
            yield sql(f"SELECT min({name}), max({name}), count({name}) FROM {{t}} {clause}", expected)


@pytest.fixture(scope="module", params=[("files", 1), pytest.param(("s3", 3), marks=pytest.mark.slow)], ids=["files-1", "s3-3"])
def site(request, files):
    store, size = request.param
    s3 = request.getfixturevalue("s3") if store == "s3" else None
    with cluster(conftest, size, "--source", "s3://lake/" if s3 else f"file://{files}/", env=s3.env if s3 else {}) as nodes:
        doors = Doors(nodes[0], None)
        doors.place = lambda name, lake: upload(s3, name, lake) if s3 else write(files / name, lake)
        yield doors
        doors.connection.close()


@pytest.mark.parametrize("number", [*range(8), *(pytest.param(number, marks=pytest.mark.slow) for number in range(8, 200))])
@pytest.mark.quick(every=2)
def test_a_random_lake_reads_as_it_was_written(site, number):
    chance = random.Random(f"{conftest.seed(0)} {number}")
    files, rows = random_lake(chance)
    check([site.do_get, site.endpoints, site.flight_sql], site.place(f"random/{number}", files), random_asks(chance, rows))
