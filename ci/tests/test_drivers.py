"""ADBC, pandas and SQLAlchemy, and the Flight SQL calls of Grafana and of the ODBC driver that Power BI uses."""

import datetime
import json
import os
import subprocess
import sys
from decimal import Decimal

import adbc_driver_flightsql.dbapi as adbc
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from conftest import BIN, ROOT, installed
from driver_lake import ODD, START, oracle, serving
from pyarrow import flight

PREFIX = b"ARROW:FLIGHT:SQL:"


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    return tmp_path_factory.mktemp("drivers")


@pytest.fixture(scope="module")
def cache(lake):
    with serving(lake) as server:
        yield server


@pytest.fixture
def cursor(cache):
    # Without autocommit, as by default.
    with adbc.connect(cache.uri) as connection, connection.cursor() as cursor:
        yield cursor


def field(number, value):
    """A field of a protobuf message: a text, or a flag."""
    if value is True:
        return bytes([number << 3, 1])
    value = value.encode() if isinstance(value, str) else value
    head = [number << 3 | 2]
    length = len(value)
    while length >= 128:
        head.append(length % 128 + 128)
        length //= 128
    return bytes([*head, length]) + value


def descriptor(command, *fields):
    return flight.FlightDescriptor.for_command(field(1, f"type.googleapis.com/arrow.flight.protocol.sql.{command}") + field(2, b"".join(fields)))


def call(cache, command, *fields, headers=()):
    options = flight.FlightCallOptions(headers=list(headers))
    info = cache.client.get_flight_info(descriptor(command, *fields), options)
    table = cache.client.do_get(info.endpoints[0].ticket).read_all()
    assert table.schema.equals(info.schema, check_metadata=True)
    assert cache.client.get_schema(descriptor(command, *fields), options).schema.equals(info.schema, check_metadata=True)
    return table


def described(column):
    return {key.removeprefix(PREFIX).decode(): value.decode() for key, value in column.metadata.items()}


def test_all_calls_agree_on_the_types_of_drivers(cache, cursor):
    table = call(cache, "CommandStatementQuery", field(1, "SELECT * FROM odd"))
    assert table.to_pylist() == [{name: value for name, (_, _, value) in ODD.items()}] * 2
    listed = cursor.connection.adbc_get_table_schema("odd")
    for schema in (table.schema, listed, cursor.adbc_execute_schema("SELECT * FROM odd")):
        assert schema.types == [sent for _, sent, _ in ODD.values()]
    flags = {"IS_AUTO_INCREMENT": "0", "IS_CASE_SENSITIVE": "0", "IS_READ_ONLY": "1", "IS_SEARCHABLE": "1"}
    expected = {"TYPE_NAME": "DECIMAL", "PRECISION": "7", "SCALE": "2", "unit": "m"} | flags
    assert described(table.schema.field("d32")) == expected
    assert described(listed.field("d32")) == expected | {"CATALOG_NAME": "flightcache", "SCHEMA_NAME": "public", "TABLE_NAME": "odd"}


def test_scans_and_our_clients_keep_the_exact_types(cache, lake):
    columns = ["large", "d32", "half", "words"]
    stored = [ODD[name][0] for name in columns]
    sql = f"SELECT {', '.join(columns)} FROM odd"
    assert cache.scan(f"file://{lake}/odd.parquet", columns=columns).schema.types == stored
    assert call(cache, "CommandStatementQuery", field(1, sql), headers=[(b"flightcache-accept", b"exact-types")]).schema.types == stored
    done = subprocess.run([BIN / "flightcache", "--server", cache.uri, "sql", sql, "--format", "arrow"], check=True, capture_output=True)
    schema = pa.ipc.open_stream(done.stdout).schema
    assert schema.types == stored
    assert "TYPE_NAME" not in described(schema.field("d32"))


def test_headings_and_equal_names_are_kept(cache):
    table = call(cache, "CommandStatementQuery", field(1, "SELECT d32 AS x, large AS x, 1 + 1 FROM odd"))
    assert table.column_names[:2] == ["x", "x"]
    assert [column[0].as_py() for column in table.columns] == [ODD["d32"][2], ODD["large"][2], 2]
    assert described(table.schema.field(2))["flightcache.heading"] == "1 + 1"


def test_the_flight_of_a_long_statement_holds_it_once(cache):
    long = descriptor("CommandStatementQuery", field(1, f"SELECT 1 /* {'x' * 1_100_000} */"))
    info = cache.client.get_flight_info(long)
    assert info.descriptor.command == b""
    assert cache.client.do_get(info.endpoints[0].ticket).read_all().num_rows == 1


def test_a_wide_answer_fits_its_first_message(cursor, lake):
    names = [f"column_with_a_long_name_{at}" for at in range(4_000)]
    pq.write_table(pa.table({name: [1] for name in names}), lake / "wide.parquet")
    cursor.execute(f"SELECT * FROM 'file://{lake}/wide.parquet'")
    table = cursor.fetch_arrow_table()
    assert table.column_names == names
    assert described(table.schema.field(0))["TYPE_NAME"] == "BIGINT"


def test_a_batch_of_more_than_the_largest_row_is_converted_in_parts(cursor):
    cursor.execute("SELECT value, arrow_cast(repeat('x', 13500 + value % 7), 'LargeUtf8') AS s FROM generate_series(1, 8000)")
    table = cursor.fetch_arrow_table()
    assert table["value"].to_pylist() == list(range(1, 8001))
    assert pc.binary_length(table["s"]).to_pylist() == [13500 + value % 7 for value in range(1, 8001)]
    assert table["s"].type == pa.string()


def test_adbc_binds_values_in_their_own_types(cursor):
    duck = oracle()
    moment = START + datetime.timedelta(hours=7, microseconds=7)
    for condition, *values in [
        ("ts = ?", moment),
        ("nanos <= ?", moment),
        ("zoned = ?", moment.replace(tzinfo=datetime.UTC)),
        ("clock = ?", moment.time()),
        ("day < ?", moment),
        ("ts + ? < '2024-03-01 05:00:00'", datetime.timedelta(minutes=90)),
        ("a < ?", 2.5),
        ("a / ? = 1.5", 2.0),
        ("price < ?", Decimal("0.300000000000000000001")),
        ("? IS NULL OR s = ?", None, None),
        ("coalesce(a, ?) = 0.5", 0.5),
        ("a = ANY(?)", [1, 2, 300]),
    ]:
        sql = f"SELECT tiny FROM events WHERE {condition} ORDER BY tiny"
        expected = duck.execute(sql, values).fetchall()
        cursor.execute(sql, values)
        assert expected
        assert cursor.fetchall() == expected, condition
    exact = pa.scalar(moment, pa.timestamp("ns")).value
    for nanoseconds, count in [(exact, 7), (exact + 1, 8)]:
        cursor.execute("SELECT count(*) FROM events WHERE nanos < ?", pa.record_batch({"0": pa.array([nanoseconds], pa.timestamp("ns"))}))
        assert cursor.fetchall() == [(count,)]


def test_announced_parameters(cursor):
    parameters = cursor.adbc_prepare("SELECT ? FROM events WHERE nanos < ? AND clock < ? AND day < ? AND s = ? LIMIT ?")
    assert parameters.types == [pa.string(), pa.timestamp("ms"), pa.time32("ms"), pa.date32(), pa.string(), pa.int64()]
    assert cursor.adbc_execute_schema("SELECT lower(?), coalesce(f, ?) FROM events").types == [pa.string(), pa.float64()]


def test_adbc_has_a_current_catalog_and_schema(cursor):
    connection = cursor.connection
    assert (connection.adbc_current_catalog, connection.adbc_current_db_schema) == ("flightcache", "public")
    connection.adbc_current_catalog = "flightcache"
    connection.adbc_current_db_schema = "public"
    option = "adbc.flight.sql.session.option."
    connection.adbc_connection.set_options(**{option + "timezone": "UTC"})
    for name, value, refusal in [("schema", "other", "invalid value"), ("timezone", "Asia/Tokyo", "invalid value"), ("colour", "red", "invalid name")]:
        with pytest.raises(adbc.Error, match=refusal):
            connection.adbc_connection.set_options(**{option + name: value})


def test_pandas_reads_through_adbc(cursor):
    frame = pd.read_sql("SELECT tiny, s FROM events ORDER BY tiny LIMIT 2", cursor.connection)
    assert frame.to_dict("list") == {"tiny": [0, 1], "s": ["name 0", "name 1"]}
    assert pd.read_sql_table("odd", cursor.connection, columns=["large", "half"]).to_dict("list") == {"large": ["é"] * 2, "half": [1.5] * 2}
    assert len(pd.read_sql("recent", cursor.connection)) == 9


def test_grafana(cache):
    assert call(cache, "CommandStatementQuery", field(1, "select 1")).column(0).to_pylist() == [1]
    assert call(cache, "CommandGetTables", field(4, "BASE TABLE"), field(4, "table"))["table_name"].to_pylist() == ["events", "odd"]
    [schema] = call(cache, "CommandGetTables", field(3, "recent"), field(5, True))["table_schema"].to_pylist()
    assert pa.ipc.read_schema(pa.py_buffer(schema)).names == ["a", "s", "price"]
    # Its editor completes keywords, and functions of four kinds.
    info = {row["info_name"]: row["value"] for row in call(cache, "CommandGetSqlInfo").to_pylist()}
    assert all(info[name] for name in range(508, 513))
    series = "SELECT date_bin(interval '1 day', ts, timestamp '1970-01-01T00:00:00Z'), count(*) FROM events GROUP BY 1 ORDER BY 1"
    with adbc.connect(cache.uri, autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute(series)
        assert [count for _, count in cursor.fetchall()] == [24, 24, 24, 24, 4]


def test_odbc_finds_the_type_of_each_column_and_can_cast_to_it(cache, cursor):
    names = call(cache, "CommandGetXdbcTypeInfo")["type_name"].to_pylist()
    assert {described(column)["TYPE_NAME"] for column in cursor.connection.adbc_get_table_schema("events")} <= set(names)
    cursor.execute("SELECT " + ", ".join(f'CAST(NULL AS {name}) AS "{name}"' for name in names))
    casts = {column.name: described(column)["TYPE_NAME"] for column in cursor.fetch_arrow_table().schema}
    # Without a zone of its own, a timestamp is in UTC.
    assert casts.pop("TIMESTAMP WITH TIME ZONE").startswith("TIMESTAMP")
    assert list(casts) == list(casts.values())
    assert call(cache, "CommandGetPrimaryKeys", field(3, "events")).num_rows == 0


@pytest.mark.slow
@pytest.mark.seconds(12)
def test_sqlalchemy_and_superset(cache):
    command = [sys.executable, ROOT / "ci/tests/with_sqlalchemy.py", cache.uri.rsplit(":", 1)[1]]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(installed("sqlalchemy"))}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert (found["schemas"], found["tables"]) == (["information_schema", "public"], ["events", "odd", "recent"])
    assert [found["types"][name] for name in ("large", "viewed", "blob", "d32", "half")] == ["TEXT", "TEXT", "BINARY", "DECIMAL", "FLOAT"]
    assert found["chart"] == [["name 0", 2], ["name 1", 2]]
    assert found["frame"] == {"large": ["é"] * 2, "half": [1.5] * 2}
