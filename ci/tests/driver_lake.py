"""Tables for the tests of drivers: one of everyday columns, and one of types that drivers do not know."""

import contextlib
import datetime
import subprocess
from decimal import Decimal

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
from conftest import BIN, Server

ROWS = 100
START = datetime.datetime(2024, 3, 1)


def events():
    moments = [START + datetime.timedelta(hours=row, microseconds=row) for row in range(ROWS)]
    instants = [moment.replace(tzinfo=datetime.UTC) for moment in moments]
    return pa.table(
        {
            "id": [2**60 + row for row in range(ROWS)],
            "a": pa.array([None if row % 10 == 9 else row for row in range(ROWS)], pa.int32()),
            "tiny": pa.array(range(ROWS), pa.int8()),
            "unsigned": pa.array(range(ROWS), pa.uint8()),
            "f": [row / 4 for row in range(ROWS)],
            "s": pa.array([f"name {row % 7}" for row in range(ROWS)], pa.large_string()),
            "bytes": pa.array([bytes([row]) for row in range(ROWS)], pa.large_binary()),
            "flag": [row % 3 == 0 for row in range(ROWS)],
            "price": pa.array([Decimal(row) / 10 for row in range(ROWS)], pa.decimal128(9, 2)),
            "wide": pa.array([10**20 + Decimal(row) / 100 for row in range(ROWS)], pa.decimal128(30, 2)),
            "day": [moment.date() for moment in moments],
            "clock": pa.array([moment.time() for moment in moments], pa.time64("us")),
            "ts": pa.array(moments, pa.timestamp("us")),
            "nanos": pa.array(moments, pa.timestamp("ns")),
            "zoned": pa.array(instants, pa.timestamp("us", "America/New_York")),
        }
    )


# A column's type in its file, the type that drivers get, and a value.
ODD = {
    "large": (pa.large_string(), pa.string(), "é"),
    "viewed": (pa.string_view(), pa.string(), "longer than twelve bytes"),
    "blob": (pa.large_binary(), pa.binary(), b"\x00\xff"),
    "d32": (pa.decimal32(7, 2), pa.decimal128(7, 2), Decimal("-12345.67")),
    "d64": (pa.decimal64(15, 4), pa.decimal128(15, 4), Decimal("12345678901.2345")),
    "d256": (pa.decimal256(50, 1), pa.decimal256(50, 1), Decimal("1.5")),
    "half": (pa.float16(), pa.float32(), 1.5),
    "halves": (pa.list_(pa.float16(), 2), pa.list_(pa.float32(), 2), [0.5, 2.0]),
    "words": (pa.large_list(pa.large_string()), pa.large_list(pa.string()), ["a", None]),
    "record": (
        pa.struct([("s", pa.large_string()), ("d", pa.decimal32(3, 1))]),
        pa.struct([("s", pa.string()), ("d", pa.decimal128(3, 1))]),
        {"s": "a", "d": Decimal("1.5")},
    ),
    "pairs": (pa.map_(pa.large_string(), pa.decimal64(12, 1)), pa.map_(pa.string(), pa.decimal128(12, 1)), [("k", Decimal("2.5"))]),
    "listed": (pa.list_view(pa.large_string()), pa.list_(pa.string()), ["b"]),
    "coded": (pa.dictionary(pa.int32(), pa.large_string()), pa.string(), "c"),
    "nothing": (pa.null(), pa.null(), None),
}


def odd():
    # As in a file that was written from another server's answer.
    metadata = {"ARROW:FLIGHT:SQL:PRECISION": "many", "ARROW:FLIGHT:SQL:REMARKS": "a label", "unit": "m"}
    schema = pa.schema([pa.field(name, stored, metadata=metadata) for name, (stored, _, _) in ODD.items()])
    return pa.table([[value, value] for _, _, value in ODD.values()], schema=schema)


@contextlib.contextmanager
def serving(directory):
    """A server with the tables `events` and `odd`, and the view `recent`."""
    tables = {"events": events(), "odd": odd()}
    for name, table in tables.items():
        pq.write_table(table, directory / f"{name}.parquet")
    config = directory / "server.toml"
    config.write_text("[tables]\n" + "".join(f'{name} = "file://{directory}/{name}.parquet"\n' for name in tables))
    server = Server("--source", f"file://{directory}/", "--config", config, env={})
    try:
        view = "CREATE VIEW recent AS SELECT a, s, price FROM events WHERE a >= 90"
        subprocess.run([BIN / "flightcache", "--server", server.uri, "sql", view], check=True, capture_output=True)
        yield server
    finally:
        server.stop()


def oracle():
    """DuckDB with the table `events`."""
    connection = duckdb.connect(config={"threads": 1})
    connection.register("events", events())
    return connection
