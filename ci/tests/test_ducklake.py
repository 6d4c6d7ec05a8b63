"""The rows and types of DuckLake tables: random histories, each type in each form of storage, time travel, and version 1.1."""

import datetime
import operator
import random
import uuid

import duckdb
import pyarrow as pa
import pytest
from conftest import seed
from doors import comparable
from ducklake.fixtures import ORDERS, both_databases, postgres, site, writer  # noqa: F401
from ducklake.history import History
from ducklake.writer import orders
from formats.compare import assert_rows
from formats.reference import Reference

# ruff: noqa: F811

# Histories

HISTORIES = [(["sqlite", "postgres"][number % 2], number, 2 if number else 1, 3 if number > 6 else 1) for number in range(9)]
COMPARISONS = {"=": operator.eq, "<": operator.lt, ">=": operator.ge}


def random_filter(chance, commit):
    """Returns a condition on a column or a struct's field, and the recorded rows that meet it."""
    columns = {name: [row[at] for row in commit.rows] for at, name in enumerate(commit.columns)}
    structs = columns.pop("s")
    columns |= {f"s.{name}": [struct and struct[name] for struct in structs] for name in next(filter(None, structs), ())}
    path = chance.choice(list(columns))
    values = columns[path]
    constant = chance.choice(values or [None])
    if constant is None or isinstance(constant, list):
        return f"{path} IS NULL", [row for row, value in zip(commit.rows, values, strict=True) if value is None]
    symbol, holds = chance.choice(list(COMPARISONS.items()))
    literal = f"DATE '{constant}'" if isinstance(constant, datetime.date) else repr(constant) if isinstance(constant, str) else constant
    return f"{path} {symbol} {literal}", [row for row, value in zip(commit.rows, values, strict=True) if value is not None and holds(value, constant)]


def check_commit(clients, chance, table, commit):
    """Reads the rows, their number and two filters, each through a random door."""
    context = f"{table.sql}, at snapshot {commit.snapshot} after {commit.step}"
    for condition, rows in [(None, commit.rows), random_filter(chance, commit), random_filter(chance, commit)]:
        door = chance.choice(clients.over_flight)
        found = door(table, **({"filter": condition} if condition else {}))
        assert found.column_names == commit.columns, context
        assert_rows(found, rows, f"{door.__name__} of {context}, with the filter {condition}")
    assert clients.sql(f"SELECT count(*) FROM {table.sql}") == [(len(commit.rows),)], context


@pytest.mark.parametrize(("database", "number", "rounds", "nodes"), HISTORIES)
@pytest.mark.quick("sqlite-0-*")
@pytest.mark.seconds(60)
def test_each_snapshot_of_a_random_history(site, database, number, rounds, nodes):
    lake = site.lake(database)
    chance = random.Random(seed(number))
    history = History(lake, seed(number))
    follower = site.serve(lake, nodes=nodes)
    for commit in history.play(rounds):
        check_commit(follower, chance, Reference(f"lake.main.{commit.table}"), commit)
        earlier = chance.choice(history.commits)
        if chance.random() < 0.3 and earlier.snapshot in lake.snapshots():
            check_commit(follower, chance, Reference(f"lake.main.{earlier.table}", earlier.snapshot), earlier)

    times = lake.snapshots()
    newcomer = site.serve(lake, nodes=nodes)
    for commit in chance.sample(history.commits, len(history.commits)):
        name = f"lake.main.{commit.table}"
        if commit.snapshot not in times:
            assert [clients.refusal(Reference(name, commit.snapshot))[0] for clients in (follower, newcomer)] == ["NOT_FOUND"] * 2
            continue
        check_commit(newcomer, chance, Reference(name, commit.snapshot), commit)
        table = Reference(name, timestamp=times[commit.snapshot]) if commit.snapshot + 1 in times else Reference(name, commit.snapshot)
        assert_rows(follower.select(table), commit.rows, table.sql)


@both_databases
@pytest.mark.quick("postgres")
def test_overlapping_deletes_of_one_file(site, database):
    """These steps leave two delete files for one data file."""
    lake = site.lake(database)
    lake.create("orders", (0, 100))
    clients = site.serve(lake)
    expected = {lake.snapshot(): orders(100)}
    for end in (1, 21):
        lake.run(f"DELETE FROM orders WHERE id < {end}")
        expected[lake.snapshot()] = orders(end, 100)
    lake.call("rewrite_data_files", "delete_threshold => 0.1")
    clients.expect(ORDERS, orders(21, 100))
    lake.call("flush_inlined_data")
    for snapshot, rows in (expected | {None: orders(21, 100)}).items():
        table = Reference(ORDERS.url, snapshot)
        clients.expect(table, rows)
        assert clients.sql(f"SELECT count(*), min(id) FROM {table.sql}") == [(len(rows), rows[0][0])]


def test_inlining_that_starts_after_the_table_was_created(site):
    """The schema version of the inlined rows is then missing from the table's versions."""
    lake = site.lake("sqlite")
    lake.call("set_option", "'data_inlining_row_limit'", "0")
    lake.create("orders", (0, 2))
    lake.create("other")
    lake.call("set_option", "'data_inlining_row_limit'", "10")
    lake.insert("orders", 2, 4)
    lake.run("ALTER TABLE orders RENAME item TO product", "ALTER TABLE orders ADD item VARCHAR DEFAULT 'it''s new'")
    site.serve(lake).expect(ORDERS, [(*row, "it's new") for row in orders(4)])


def test_old_files_after_changes_of_type_that_parquet_does_not_widen(site):
    lake = site.lake("sqlite")
    lake.run("CREATE TABLE t AS SELECT range % 2 = 0 AS b, range::HUGEINT AS h FROM range(20)")
    lake.run("ALTER TABLE t ALTER b TYPE INTEGER", "ALTER TABLE t ALTER h TYPE DECIMAL(38, 2)")
    assert site.serve(lake).sql("SELECT sum(b), sum(h) FROM lake.main.t WHERE b < 2 AND h > 0.5") == [(9, 190)]


def test_an_added_folder_with_null_in_lower_case(site):
    lake = site.lake("sqlite")
    lake.create("orders")
    lake.add_file("orders", site.data / "added/item=null/1.parquet", "SELECT 1::BIGINT AS id")
    assert site.serve(lake).sql("SELECT * FROM lake.main.orders WHERE item IS NULL") == lake.run("FROM orders") == [(1, None)]


def test_snapshots_that_do_not_exist(site):
    lake = site.lake("sqlite")
    lake.create("orders", (0, 1), (1, 2), (2, 3), (3, 4))
    times = lake.snapshots()
    clients = site.serve(lake)
    expired = [Reference(ORDERS.url, 3), Reference(ORDERS.url, timestamp=times[3])]
    for table in expired:
        clients.expect(table, orders(2))
    # Expiry makes no snapshot.
    lake.expire(3)
    for table in [*expired, Reference(ORDERS.url, 0), Reference(ORDERS.url, 6), Reference(ORDERS.url, timestamp="2001-01-01")]:
        clients.expect_refusal(table, "NOT_FOUND")
    clients.expect(Reference(ORDERS.url, 1), [])
    clients.expect(Reference(ORDERS.url, 2), orders(1))
    clients.expect(Reference(ORDERS.url, timestamp=times[4]), orders(3))
    clients.expect(Reference(ORDERS.url, timestamp="2200-01-01"), orders(4))


# Types

TEXTS = ["'a, b'", "'it''s'", "'NULL'", "NULL", "''", r"'x\y\'", "' z '", "'q\"r'", "'[{k=1}]: é'", "'two' || chr(10) || 'lines'"]
BLOBS = [r"'\x00\xFF\x27a\x5C'::BLOB", "''::BLOB"]
MOMENT = "'2020-01-02 03:04:05"
UUID = "'01975f2e-8c1a-7b3e-9d41-0a1b2c3d4e5f'"
# For each type of DuckDB: the Arrow type that it is served as, unless that is text, binary or nested, and its values in SQL.
TYPES = {
    "BOOLEAN": (pa.bool_(), "true", "false"),
    "TINYINT": (pa.int8(), "-128", "127"),
    "SMALLINT": (pa.int16(), "-32768"),
    "INTEGER": (pa.int32(), "-2147483648"),
    "BIGINT": (pa.int64(), f"{-(2**63)}", f"{2**63 - 1}"),
    "UTINYINT": (pa.uint8(), "255"),
    "USMALLINT": (pa.uint16(), "65535"),
    "UINTEGER": (pa.uint32(), "4294967295"),
    "UBIGINT": (pa.uint64(), f"{2**64 - 1}"),
    # Files hold 128-bit integers as doubles, in which these values are exact.
    "HUGEINT": (pa.decimal128(38, 0), "-12345", f"{2**70}"),
    "UHUGEINT": (pa.decimal128(38, 0), f"{2**70}"),
    "FLOAT": (pa.float32(), "1.1", "'nan'", "'-inf'"),
    "DOUBLE": (pa.float64(), "0.1", "1e300", "'nan'", "'inf'"),
    "DECIMAL(4, 1)": (pa.decimal128(4, 1), "-0.5", "999.9"),
    "DECIMAL(18, 3)": (pa.decimal128(18, 3), "-123456789012345.678"),
    "DECIMAL(38, 10)": (pa.decimal128(38, 10), f"'{'9' * 28}.{'9' * 10}'", "'0.0000000001'"),
    "VARCHAR": (None, *TEXTS),
    "BLOB": (None, *BLOBS),
    "JSON": (None, "'{\"a\": [1, \"it''s\"]}'"),
    "UUID": (None, UUID),
    "DATE": (pa.date32(), "'2024-02-29'", "'0044-03-15 (BC)'", "'12345-01-01'", "'infinity'", "'-infinity'"),
    "TIME": (pa.time64("us"), "'01:02:03.5'", "'23:59:59.999999'"),
    "TIMETZ": (pa.time64("us"), "'01:02:03+00'"),
    "TIMESTAMP": (pa.timestamp("us"), f"{MOMENT}.678901'", "'1969-12-31 23:59:59.5'", "'infinity'"),
    "TIMESTAMP_S": (pa.timestamp("us"), f"{MOMENT}'"),
    "TIMESTAMP_MS": (pa.timestamp("ms"), f"{MOMENT}.678'"),
    "TIMESTAMP_NS": (pa.timestamp("ns"), f"{MOMENT}.123456789'"),
    "TIMESTAMPTZ": (pa.timestamp("us", "UTC"), f"{MOMENT}.5+05:30'"),
    "INTERVAL": (pa.month_day_nano_interval(), "'1 year 2 months 3 days 30:00:01.5'", "'0 seconds'"),
    "VARCHAR[]": (None, f"[{', '.join(TEXTS)}]", "[]", "[NULL]"),
    "BLOB[]": (None, f"[{', '.join(BLOBS)}]"),
    "INTEGER[][]": (None, "[[1, NULL], [], NULL]"),
    "MAP(VARCHAR, INTEGER)": (None, "MAP {'k=1': 2, 'it''s': NULL, '': 3}", "MAP {}"),
    "MAP(INTEGER, VARCHAR[])": (None, f"MAP {{1: [{', '.join(TEXTS)}]}}"),
    "STRUCT(x DATE, y VARCHAR)[]": (None, "[{x: DATE '2020-01-01', y: 'it''s'}, NULL, {x: NULL, y: 'NULL'}]"),
    'STRUCT(a INTEGER, "b c" VARCHAR)': (None, "{a: 1, 'b c': 'x}, y'}", "{a: NULL, 'b c': NULL}"),
}
# DuckDB cannot read these values once they are inlined, so it cannot flush them.
UNFLUSHABLE = {
    "STRUCT(t VARCHAR)": (None, *(f"{{t: {text}}}" for text in TEXTS)),
    "STRUCT(d DATE, t TIMESTAMP, u UUID, i INTERVAL)": (None, f"{{d: DATE '2020-01-01', t: TIMESTAMP {MOMENT}', u: UUID {UUID}, i: INTERVAL 1 DAY}}"),
    "STRUCT(b BLOB, n STRUCT(z DOUBLE, l VARCHAR[]))": (None, f"{{b: {BLOBS[0]}, n: {{z: 'nan'::DOUBLE, l: [{', '.join(TEXTS)}]}}}}"),
}


def plain(value):
    """Returns a value in which a UUID is its text, as DuckDB has it in Arrow."""
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    return str(value) if isinstance(value, uuid.UUID) else value


def values_of(column):
    """Dates and timestamps become numbers, because Python has no dates for some of them."""
    if pa.types.is_date(column.type) or pa.types.is_timestamp(column.type):
        column = column.cast(pa.int32() if pa.types.is_date(column.type) else pa.int64())
    return [comparable(plain(value)) for value in column.to_pylist()]


@both_databases
@pytest.mark.parametrize("storage", ["inlined values", "inlined query", "flushed", "file"])
@pytest.mark.quick("inlined values-*", "flushed-sqlite")
def test_each_type_has_the_inserted_values(site, database, storage):
    types = TYPES if storage == "flushed" else TYPES | UNFLUSHABLE
    rows = [", ".join([str(at), *(f"({[*values, *['NULL'] * 10][at]})::{kind}" for kind, (_, *values) in types.items())]) for at in range(10)]
    query = " UNION ALL ".join(f"SELECT {row}" for row in rows)
    lake = site.lake(database, f"DATA_INLINING_ROW_LIMIT {0 if storage == 'file' else 10}")
    lake.run(f"CREATE TABLE t (id INTEGER NOT NULL, {', '.join(f'c{at} {kind}' for at, kind in enumerate(types))})")
    lake.run("INSERT INTO t " + (f"VALUES ({'), ('.join(rows)})" if storage == "inlined values" else query))
    if storage == "flushed":
        lake.call("flush_inlined_data")
    assert any(lake.data.rglob("*.parquet")) != storage.startswith("inlined")

    # The other release of DuckDB evaluates the same literals, without a lake.
    expected = duckdb.sql(f"FROM ({query.replace('::UHUGEINT', '::HUGEINT')}) ORDER BY 1").to_arrow_table()
    clients = site.serve(lake)
    faults = []
    for at, (kind, (arrow_type, *_)) in enumerate(types.items()):
        column = clients.doors.execute(f"SELECT c{at} FROM lake.main.t ORDER BY id")[0]
        inserted = values_of(expected[at + 1].cast(arrow_type) if arrow_type else expected[at + 1])
        if values_of(column) != inserted or column.type != (arrow_type or column.type):
            faults.append(f"{kind} is {column.type} with {values_of(column)}, and not {inserted}")
    assert not faults, "\n".join(faults)
    table = clients.scan(Reference("lake.main.t"))
    assert table.num_rows == 10 and all(field.nullable for field in table.schema)


def test_a_time_with_an_offset_is_in_utc_wherever_it_is_stored(site):
    """DuckDB inlines the time with its offset, and converts it to UTC when it writes a file."""
    lake = site.lake("sqlite")
    lake.run("CREATE TABLE orders (clock TIMETZ)", "INSERT INTO orders VALUES ('01:02:03+02')")
    clients = site.serve(lake)
    for _ in range(2):
        clients.expect(ORDERS, [(datetime.time(23, 2, 3),)])
        lake.call("flush_inlined_data")


def test_filters_on_values_that_statistics_describe_badly(site):
    """Each row has a file of its own."""
    lake = site.lake("sqlite", "DATA_INLINING_ROW_LIMIT 0")
    long = "x" * 300
    lake.run("CREATE TABLE t (id INTEGER, f FLOAT, s VARCHAR, b BLOB, h HUGEINT)")
    for row in [f"1, 0.1, '{long}y', 'az', {2**70}", r"2, 'nan', 'a' || chr(0), '\xFF', 9", "3, NULL, NULL, NULL, 10"]:
        lake.run(f"INSERT INTO t VALUES ({row})")
    lake.run("ALTER TABLE t ALTER f TYPE DOUBLE", "ALTER TABLE t ADD added INTEGER", "ALTER TABLE t ADD filled INTEGER DEFAULT 5")
    lake.run("INSERT INTO t (id, added, filled) VALUES (4, 1, NULL)")
    clients = site.serve(lake)
    cases = {
        **{"f > 0.1 AND f < 1": [1], "f IS NOT NULL": [1, 2], f"s = '{long}y'": [1], f"s > '{long}'": [1], "s < 'b'": [2], "s IS NOT NULL": [1, 2]},
        **{"b = X'617A'": [1], "h > 9": [1, 3], "added IS NULL": [1, 2, 3], "filled = 5": [1, 2, 3], "filled IS NULL": [4]},
    }
    for condition, ids in cases.items():
        clients.expect_ids(Reference("lake.main.t"), ids, filter=condition)


@pytest.mark.parametrize("count", [2, 20], ids=["inlined", "file"])
def test_a_type_that_is_not_supported_fails_only_its_column(site, count):
    lake = site.lake("sqlite")
    lake.run("CREATE TABLE orders (id BIGINT, place GEOMETRY, later INTEGER)", f"INSERT INTO orders SELECT range, 'POINT (1 2)', 1 FROM range({count})")
    lake.in_catalog("UPDATE ducklake_column SET column_type = 'quaternion' WHERE column_name = 'later'")
    clients = site.serve(lake)
    clients.expect_ids(ORDERS, range(count))
    for column, kind in [("place", "geometry"), ("later", "quaternion")]:
        status, message = clients.refusal(ORDERS, columns=[column])
        assert status == "UNIMPLEMENTED" and column in message and kind in message.lower(), message


# Versions and refusals


def set_version(version):
    return f"UPDATE ducklake_metadata SET value = '{version}' WHERE key = 'version'"


def inlined_table(lake, table):
    """Returns a table's id, and the name of the catalog's table with its inlined rows."""
    tables = "ducklake_inlined_data_tables i JOIN ducklake_table t USING (table_id)"
    return lake.in_catalog(f"SELECT table_id, i.table_name FROM {tables} WHERE t.table_name = '{table}'")[0]


def migration(lake):
    """Returns the statements that make a catalog one of version 1.1."""
    added = {"schema": ["parent_schema_id BIGINT"], "data_file": ["row_group_count BIGINT"]}
    added["file_column_stats"] = ["min_is_exact BOOLEAN", "max_is_exact BOOLEAN"]
    inlined = lake.in_catalog("SELECT table_name FROM ducklake_inlined_data_tables")
    return [
        *(f"ALTER TABLE ducklake_{table} ADD {column}" for table, columns in added.items() for column in columns),
        *(f"ALTER TABLE {table} RENAME {column} TO _ducklake_{column}" for (table,) in inlined for column in ("row_id", "begin_snapshot", "end_snapshot")),
        set_version("1.1"),
    ]


@both_databases
def test_a_migration_to_version_1_1_under_a_running_server(site, database):
    lake = site.lake(database)
    lake.create("orders", (0, 20), (20, 23))
    lake.run("DELETE FROM orders WHERE id = 0")
    for at, schema in enumerate(["sales", "hr", "eu", "other_eu", '"a.b"']):
        lake.run(f"CREATE SCHEMA {schema}")
        lake.create(f"{schema}.staff", (at, at + 20))
    lake.run("CREATE TABLE novel (own BIGINT, empty INTEGER, clock TIMESTAMP, zoned TIMESTAMP, v BLOB)")
    # The blob is a variant: metadata without keys, and the 8-bit integer 42.
    lake.run(r"INSERT INTO novel VALUES (7, NULL, NULL, NULL, '\x01\x00\x00\x0C\x2A')")
    clients = site.serve(lake)
    clients.expect(ORDERS, orders(1, 23))

    _, novel = inlined_table(lake, "novel")
    new_types = {"empty": "null", "clock": "time_ns", "zoned": "timestamptz_ns", "v": "variant"}
    parents = {"eu": "sales", "other_eu": "hr"}
    ids = dict(lake.in_catalog("SELECT schema_name, schema_id FROM ducklake_schema"))
    lake.in_catalog(
        *migration(lake),
        *(f"UPDATE ducklake_schema SET schema_name = 'eu', parent_schema_id = {ids[parents[name]]} WHERE schema_id = {ids[name]}" for name in parents),
        *(f"UPDATE ducklake_column SET column_type = '{kind}' WHERE column_name = '{name}'" for name, kind in new_types.items()),
        "UPDATE ducklake_column SET column_name = 'row_id' WHERE column_name = 'own'",
        f"ALTER TABLE {novel} RENAME own TO row_id",
        f"UPDATE {novel} SET clock = '00:00:01.123456789', zoned = '1970-01-01 05:30:02.000000001+05:30'",
    )
    clients.expect(ORDERS, orders(1, 23), filter="id > 0")
    for at, schema in enumerate(["sales", "hr", '"sales.eu"', '"hr.eu"', '"a.b"']):
        assert_rows(clients.select(Reference(f"lake.{schema}.staff")), orders(at, at + 20), schema)
    assert_rows(clients.scan(Reference("lake.sales.eu.staff")), orders(2, 22))
    assert clients.refusal(Reference("lake.eu.staff"))[0] == "NOT_FOUND"
    assert clients.sql("SELECT row_id, empty, v::INTEGER FROM lake.main.novel") == [(7, None, 42)]
    times = clients.scan(Reference("lake.main.novel"), columns=["clock", "zoned"])
    assert times.schema.types == [pa.time64("ns"), pa.timestamp("ns", "UTC")]
    assert [column.cast(pa.int64())[0].as_py() for column in times.columns] == [1_123_456_789, 2_000_000_001]

    # A commit as a writer of 1.1 makes it: one inlined row ends, and another begins.
    [(snapshot,)] = lake.in_catalog("SELECT max(snapshot_id) + 1 FROM ducklake_snapshot")
    table_id, inlined = inlined_table(lake, "orders")
    lake.in_catalog(
        f"INSERT INTO ducklake_snapshot SELECT {snapshot}, snapshot_time, schema_version, next_catalog_id, next_file_id + 1 FROM ducklake_snapshot "
        f"WHERE snapshot_id = {snapshot - 1}",
        f"INSERT INTO ducklake_snapshot_changes (snapshot_id, changes_made) VALUES ({snapshot}, 'inlined_insert:{table_id},inlined_delete:{table_id}')",
        f"INSERT INTO {inlined} VALUES (23, {snapshot}, NULL, 23, 'item 23')",
        f"UPDATE {inlined} SET _ducklake_end_snapshot = {snapshot} WHERE id = 20",
    )
    clients.expect(ORDERS, orders(1, 20) + orders(21, 24))
    clients.expect(Reference(ORDERS.url, snapshot - 1), orders(1, 23))


def test_unknown_versions_are_refused_while_they_last(site):
    lake = site.lake("sqlite")
    lake.create("orders", (0, 2))
    clients = site.serve(lake)
    for version in ("0.3", "1.1-dev1", "2.0"):
        clients.expect(ORDERS, orders(2))
        lake.in_catalog(set_version(version))
        clients.expect_refusal(ORDERS, "UNIMPLEMENTED", "version", version)
        lake.in_catalog(set_version("1.0"))


def test_deletion_vectors_are_refused(site):
    lake = site.lake("sqlite")
    lake.call("set_option", "'write_deletion_vectors'", "true")
    lake.create("orders", (0, 100))
    lake.create("other", (0, 2))
    clients = site.serve(lake)
    clients.expect(ORDERS, orders(100))
    lake.run("DELETE FROM orders WHERE id < 50")
    assert any(lake.data.rglob("*.puffin"))
    clients.expect_refusal(ORDERS, "UNIMPLEMENTED", "deletion vector")
    clients.expect(Reference("lake.main.other"), orders(2))
