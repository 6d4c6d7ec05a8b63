"""A Flightcache server and a real PostgreSQL with the same rows. Tests send both the same calls, and compare what the client returns."""

import contextlib
import datetime
import glob
import json
import math
import os
import pathlib
import re
import shutil
import subprocess
import tempfile
import uuid
from decimal import Decimal

import psycopg
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import Server, free_ports

UTC = datetime.UTC
MOMENT = datetime.datetime(2024, 2, 29, 13, 5, 7, 250_000)
# For each column: its Arrow type, the PostgreSQL type that the manual states for that, and two values. The third is NULL.
TYPES = {
    "flag": (pa.bool_(), "boolean", True, False),
    "i8": (pa.int8(), "smallint", -128, 127),
    "i16": (pa.int16(), "smallint", -(2**15), 7),
    "i32": (pa.int32(), "integer", -(2**31), 7),
    "i64": (pa.int64(), "bigint", -(2**63), 2**63 - 1),
    "u8": (pa.uint8(), "smallint", 0, 255),
    "u16": (pa.uint16(), "integer", 0, 2**16 - 1),
    "u32": (pa.uint32(), "bigint", 0, 2**32 - 1),
    "u64": (pa.uint64(), "numeric(20,0)", 0, 2**64 - 1),
    "f32": (pa.float32(), "real", 1.25e7, math.inf),
    "f64": (pa.float64(), "double precision", 0.1, math.nan),
    "d9": (pa.decimal128(9, 2), "numeric(9,2)", Decimal("-0.05"), Decimal("10000.00")),
    "d38": (pa.decimal128(38, 10), "numeric(38,10)", Decimal(f"{'9' * 28}.{'9' * 10}"), Decimal("1e-10")),
    "d76": (pa.decimal256(76, 38), "numeric(76,38)", Decimal(f"-{'9' * 38}.{'9' * 38}"), Decimal(0)),
    "s": (pa.string(), "text", 'it\'s "é", \\ \t\n', ""),
    "large": (pa.large_string(), "text", "NULL", "\\."),
    "coded": (pa.dictionary(pa.int32(), pa.string()), "text", "a", "b"),
    "bytes": (pa.binary(), "bytea", b"\x00\xff'", b""),
    "fixed": (pa.binary(2), "bytea", b"ab", b"\x00\x00"),
    "id": (pa.uuid(), "uuid", uuid.UUID(int=2**127 + 1), uuid.UUID(int=0)),
    "day": (pa.date32(), "date", datetime.date.min, datetime.date.max),
    "clock": (pa.time64("us"), "time", datetime.time(23, 59, 59, 999_999), datetime.time()),
    "coarse": (pa.time32("ms"), "time", datetime.time(1, 2, 3, 400_000), datetime.time()),
    "ts": (pa.timestamp("us"), "timestamp", MOMENT, datetime.datetime.max),
    "nanos": (pa.timestamp("ns"), "timestamp", MOMENT, datetime.datetime(1969, 12, 31, 23, 59, 59, 999_999)),
    "zoned": (pa.timestamp("ms", "Asia/Tokyo"), "timestamptz", MOMENT.replace(tzinfo=UTC), datetime.datetime(1880, 1, 1, tzinfo=UTC)),
    "span": (pa.duration("us"), "interval", datetime.timedelta(days=3, microseconds=1), datetime.timedelta(0)),
    "ints": (pa.list_(pa.int32()), "integer[]", [1, None, 3], []),
    "texts": (pa.list_(pa.string()), "text[]", ["a b", "", "NULL", None, '"\\{,'], ["x"]),
    "prices": (pa.list_(pa.decimal128(5, 2)), "numeric(5,2)[]", [Decimal("1.50")], [None]),
    "days": (pa.list_(pa.date32()), "date[]", [MOMENT.date()], []),
    "nested": (pa.list_(pa.list_(pa.int64())), "json", [[1], [], [2, 3]], [None]),
    "place": (pa.struct({"city": pa.string(), "zip": pa.int32()}), "json", {"city": 'a"b', "zip": 1}, {"city": None, "zip": 2}),
    "tags": (pa.map_(pa.string(), pa.int64()), "json", {"a": 1, "b": None}, {}),
}
EVENTS = {
    "id": (pa.int64(), "bigint", lambda n: n),
    "n": (pa.int32(), "integer", lambda n: None if n % 10 == 9 else n * 7 % 23 - 5),
    "kind": (pa.string(), "text", lambda n: [None, "click", "view", "buy_now", "100%"][n % 5]),
    "price": (pa.decimal128(9, 2), "numeric(9,2)", lambda n: Decimal(n * 135) / 100),
    "ratio": (pa.float64(), "double precision", lambda n: n / 8),
    "ok": (pa.bool_(), "boolean", lambda n: n % 3 == 0),
    "day": (pa.date32(), "date", lambda n: MOMENT.date() + datetime.timedelta(days=n * 11)),
    "at": (pa.timestamp("us"), "timestamp", lambda n: MOMENT + datetime.timedelta(hours=n * 77, seconds=n * 61)),
    "zoned": (pa.timestamp("us", "UTC"), "timestamptz", lambda n: MOMENT.replace(tzinfo=UTC) + datetime.timedelta(hours=n * 91)),
}
TABLES = {
    "types": {"k": (pa.int32(), "integer", [1, 2, 3])} | {name: (arrow, sql, [*values, None]) for name, (arrow, sql, *values) in TYPES.items()},
    "events": {name: (arrow, sql, [value(n) for n in range(100)]) for name, (arrow, sql, value) in EVENTS.items()},
}
VIEW = "CREATE VIEW clicks AS SELECT id, price FROM events WHERE kind = 'click'"


def program(name):
    """One of PostgreSQL's programs. Skips the test where there is none."""
    found = sorted(glob.glob(f"/usr/lib/postgresql/*/bin/{name}")) or [shutil.which(name)]
    return found[-1] or pytest.skip(f"there is no {name} here")


@contextlib.contextmanager
def postgres():
    """Yields the URL of a new server's database `flightcache`. The server refuses to run as root."""
    with tempfile.TemporaryDirectory() as directory:
        user = "nobody" if os.geteuid() == 0 else None
        if user:
            shutil.chown(directory, user)
        port = free_ports(1)

        def run(name, *arguments):
            subprocess.run([program(name), "-D", f"{directory}/data", *arguments], user=user, cwd=directory, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "--no-sync", "--locale=C", "--encoding=UTF8", "--auth=trust", "--username=analyst")
        run("pg_ctl", "start", "-l", f"{directory}/log", "-o", f"-p {port} -h 127.0.0.1 -k {directory} -F -c TimeZone=UTC")
        try:
            with psycopg.connect(f"postgresql://analyst@127.0.0.1:{port}/postgres", autocommit=True) as connection:
                connection.execute("CREATE DATABASE flightcache")
            yield f"postgresql://analyst@127.0.0.1:{port}/flightcache"
        finally:
            run("pg_ctl", "stop", "-m", "immediate")


def as_arrow(columns):
    def array(values, arrow):
        return pa.array([value.bytes if isinstance(value, uuid.UUID) else value for value in values], arrow)

    return pa.table({name: array(values, arrow) for name, (arrow, _, values) in columns.items()})


@contextlib.contextmanager
def serving(directory, *flags):
    """A server with the tables. Its `url` is that of its PostgreSQL port."""
    for name, columns in TABLES.items():
        pq.write_table(as_arrow(columns), directory / f"{name}.parquet", row_group_size=40)
    tables = "".join(f'{name} = "file://{directory}/{name}.parquet"\n' for name in TABLES)
    pathlib.Path(directory / "server.toml").write_text(f"[tables]\n{tables}")
    flags = ("--source", f"file://{directory}/", "--config", directory / "server.toml", "--postgres", "127.0.0.1:0", *flags)
    server = Server(*flags, env={})
    server.flags = flags
    server.url = server.postgres.replace("://", "://analyst@")
    try:
        yield server
    finally:
        server.stop()


class Sides:
    """The URLs of the two servers."""

    def __init__(self, server, reference):
        self.server = server
        self.ours = server.url
        self.reference = reference

    def agree(self, call):
        """Calls a function with each URL. Returns its result, which has to be the same."""
        expected = call(self.reference)
        differing = list(differences(comparable(call(self.ours)), comparable(expected)))
        assert not differing, differing
        return expected


def differences(found, expected, path=""):
    """The innermost parts that differ, each with its place."""
    if isinstance(found, str) and isinstance(expected, str) and found != expected and len(expected.split()) > 1:
        found, expected = re.split(r"(\s)", found), re.split(r"(\s)", expected)
    if isinstance(found, dict) and isinstance(expected, dict):
        found, expected = (sorted(it.items(), key=lambda item: str(item[0])) for it in (found, expected))
    if isinstance(found, (list, tuple)) and type(found) is type(expected) and len(found) == len(expected):
        for at, pair in enumerate(zip(found, expected, strict=True)):
            yield from differences(*pair, f"{path}[{at}]")
    elif found != expected:
        yield f"{path}: {found!r}, and PostgreSQL has {expected!r}"


def comparable(value):
    """A value with its type. NaN equals itself, and numbers that are not whole count to 12 places."""
    if isinstance(value, (list, tuple)):
        return [comparable(item) for item in value]
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items()}
    if isinstance(value, float):
        return f"float {value:.13g}"
    if isinstance(value, Decimal):
        return f"numeric {value:.12f}"
    return bytes(value) if isinstance(value, memoryview) else value


@pytest.fixture(scope="module")
def sides(tmp_path_factory):
    with postgres() as reference, serving(tmp_path_factory.mktemp("postgres"), "--scratch-capacity", "64MiB") as server:
        with psycopg.connect(reference, autocommit=True) as connection:
            for table, columns in TABLES.items():
                connection.execute(f"CREATE TABLE {table} ({', '.join(f'{name} {sql}' for name, (_, sql, _) in columns.items())})")
                values = [[json.dumps(it, separators=",:") if sql == "json" and it is not None else it for it in column] for _, sql, column in columns.values()]
                with connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
                    for row in zip(*values, strict=True):
                        copy.write_row(row)
        for url in (reference, server.url):
            with psycopg.connect(url, autocommit=True) as connection:
                connection.execute(VIEW)
        yield Sides(server, reference)
