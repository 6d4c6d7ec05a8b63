"""Arithmetic gives DuckDB's result or an error, wherever it is computed: above the scan, in it, at the row group, and on other nodes."""

import decimal
import random

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import ERRORS, until
from formats.clients import serving

ROWS = 12_000
MAX = 2**63 - 1
# The row whose integers are at their limits.
EDGE = 7_777
INTEGERS = {
    "i8": pa.int8(),
    "i16": pa.int16(),
    "i32": pa.int32(),
    "i64": pa.int64(),
    "u8": pa.uint8(),
    "u16": pa.uint16(),
    "u32": pa.uint32(),
    "u64": pa.uint64(),
}


def table():
    noise = random.Random(1)

    def column(value, data_type=None):
        return pa.array([value(row) for row in range(ROWS)], data_type)

    def integers(data_type):
        greatest = 2 ** (data_type.bit_width - pa.types.is_signed_integer(data_type)) - 1
        return column(lambda row: greatest if row == EDGE else None if row % 13 == 0 else noise.randrange(1, 11), data_type)

    return pa.table(
        {
            "id": column(lambda row: row),
            "k": column(lambda row: row % 5),
            "z": column(lambda row: noise.randrange(10)),
            "low": column(lambda row: -MAX - 1 if row == EDGE else noise.randrange(1, 11)),
            # Its total is small. Those of the first row groups are not.
            "swing": column(lambda row: (1 if row < ROWS // 2 else -1) * 2**62 + row),
            "wide": column(lambda row: decimal.Decimal(10**35 + row), pa.decimal128(38, 0)),
            "text": column(lambda row: "edge" if row == EDGE else "plain"),
        }
        | {name: integers(data_type) for name, data_type in INTEGERS.items()}
    )


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    lake = tmp_path_factory.mktemp("overflow")
    pq.write_table(table(), lake / "t.parquet", row_group_size=2_000)
    pq.write_table(pa.table({"key": [0, 1, 3, 4], "name": ["a", "a", "b", "b"]}), lake / "d.parquet")
    return lake


@pytest.fixture(scope="module", params=[(1, "off"), (1, "on"), (2, "on")], ids=["one node", "reuse", "two nodes"])
def clients(request, lake):
    nodes, reuse = request.param
    with serving(nodes, "--source", f"file://{lake}/", env={"FLIGHTCACHE_REUSE": reuse, "AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"}) as clients:
        yield clients


def over(statement, prefix):
    return statement.format(t=f"'{prefix}/t.parquet' t", d=f"'{prefix}/d.parquet' d")


CHAIN = " + ".join(["i64"] * 60)
# The dimension lacks the key of the row at the edge.
JOIN = "{t} JOIN {d} ON k = key"

# Each with the operation that fails. DuckDB's sums of integers have 128 bits, so a cast makes them fail there.
FAILING = [
    *((f"SELECT max({name} + {name}) FROM {{t}}", "addition") for name in INTEGERS),
    ("SELECT i16 * i16 FROM {t}", "multiplication"),
    ("SELECT u32 - u8 FROM {t}", "subtraction"),
    ("SELECT -low FROM {t}", "negation"),
    ("SELECT i64 << 1 FROM {t}", "left shift"),
    ("SELECT max(wide * 1500) FROM {t}", "multiplication"),
    ("SELECT count(*) FROM {t} WHERE i64 + id < 0", "addition"),
    ("SELECT id FROM {t} ORDER BY i64 * i64 LIMIT 3", "multiplication"),
    ("SELECT count(*) FROM {t} GROUP BY low - id", "subtraction"),
    ("SELECT count(*) FROM {t} JOIN {d} ON i64 + id = key", "addition"),
    ("SELECT sum(i64 * id) OVER (PARTITION BY k) FROM {t}", "multiplication"),
    (f"SELECT max({CHAIN}) FROM {{t}}", "addition"),
    ("SELECT sum(i64)::BIGINT FROM {t}", "sum"),
    ("SELECT sum(swing)::BIGINT FROM {t} GROUP BY id < 100", "sum"),
    ("SELECT sum(DISTINCT i64)::BIGINT, count(DISTINCT k) FROM {t}", "sum"),
    ("SELECT (sum(swing) FILTER (WHERE id < 3))::BIGINT FROM {t}", "sum"),
    ("SELECT (sum(swing) OVER (ORDER BY id ROWS 1 PRECEDING))::BIGINT FROM {t}", "sum"),
    ("SELECT sum(wide) FROM {t}", "sum"),
    ("SELECT sum(wide) FROM {t} GROUP BY k", "sum"),
    (f"SELECT sum(swing)::BIGINT FROM {JOIN} WHERE id < 6000 GROUP BY name", "sum"),
]

FITTING = [
    "SELECT sum(swing), sum(i32), sum(u32), sum(low + i64) FROM {t}",
    "SELECT sum(DISTINCT swing), sum(DISTINCT i8) FROM {t}",
    "SELECT k, sum(swing), sum(wide) FILTER (WHERE id < 900) FROM {t} GROUP BY k",
    "SELECT id % 6000, sum(swing) FROM {t} GROUP BY 1",
    "SELECT sum(swing) OVER (ORDER BY id % 6000, id ROWS 1 PRECEDING) FROM {t} WHERE id % 6000 < 50",
    f"SELECT name, sum(swing), sum(id * id) FROM {JOIN} GROUP BY name",
    f"SELECT name, sum(i64 * i64) FROM {JOIN} GROUP BY name",
    f"SELECT i64 * i64 FROM {JOIN} ORDER BY 1 DESC NULLS LAST LIMIT 3",
    f"SELECT max({CHAIN}) FROM {{t}} WHERE id <> {EDGE}",
    "SELECT sum(CASE WHEN i64 < 99 THEN i64 * i64 END), count(CASE WHEN i64 < 99 THEN i64 * i64 > 9 END) FROM {t}",
    "SELECT sum(CASE WHEN z <> 0 AND 10 % z = 1 THEN 1 WHEN i64 < 99 AND i64 * i64 > 9 THEN 2 END) FROM {t}",
    "SELECT count(*) FROM {t} WHERE i64 < 99 AND i64 * i64 > 9",
    "SELECT count(*) FROM {t} WHERE i64 > 99 OR i64 * i64 > 9",
    "SELECT count(*) FROM {t} WHERE text ~ '^p.*n$' AND i64 * i64 > 9",
    "SELECT count(*) FROM {t} WHERE abs(z) > 0 AND 10 % z = 1",
    "SELECT sum(-(id & 5)), sum(i64 >> 70) FROM {t}",
]


def as_text(rows):
    """Sorted, and without the difference between integers and decimals."""
    return sorted([str(value) for value in row] for row in rows)


def check(clients, lake, limit):
    """The limit keeps the whole answer from being reused."""
    for statement, operation in FAILING:
        with pytest.raises(ERRORS, match=f"overflow in {operation}: .*; cast an operand.*InvalidArgument"):
            print(statement, clients.sql(over(statement, f"file://{lake}"))[:3])
    for statement in FITTING:
        found = clients.sql(over(statement, f"file://{lake}") + ("" if "LIMIT" in statement else f" LIMIT {limit}"))
        assert as_text(found) == as_text(duckdb.sql(over(statement, lake)).fetchall()), statement


def test_duckdb_refuses_the_same(lake):
    for statement, _ in FAILING:
        with pytest.raises(duckdb.Error, match="(?i)overflow|out of range"):
            print(statement, duckdb.sql(over(statement, lake)).fetchall()[:3])


@pytest.mark.quick("one node")
@pytest.mark.seconds(9)
def test_cold_and_encoded_chunks(clients, lake):
    check(clients, lake, ROWS)
    until(lambda: clients.server.scan(f"file://{lake}/t.parquet") and clients.stat("chunks_encoded") >= 30, "chunks are encoded")
    check(clients, lake, ROWS + 1)


def test_narrow_columns_meet_literals_in_64_bits(clients, lake):
    assert clients.sql(over("SELECT max(i8 * 1000), max(i32 * 3000000000), min(u8 - 300) FROM {t}", f"file://{lake}")) == [
        (127_000, (2**31 - 1) * 3 * 10**9, -299)
    ]


def test_a_scan_s_filter(clients, lake):
    url = f"file://{lake}/t.parquet"
    for condition in ["i64 + id < 0", "-low < 0", f"id < {MAX} + 1"]:
        with pytest.raises(pa.ArrowInvalid, match="overflow in"):
            clients.server.scan(url, filter=condition)
    for condition in ["i64 < 99 AND i64 * i64 > 9", "i64 > 99 OR i64 * i64 > 9", "abs(z) > 0 AND 10 % z = 1"]:
        expected = duckdb.sql(f"SELECT id FROM '{lake}/t.parquet' WHERE {condition} ORDER BY id").fetchall()
        assert sorted(clients.server.scan(url, columns=["id"], filter=condition)["id"].to_pylist()) == [number for (number,) in expected]


def test_checked_arithmetic_is_pushed_down(clients, lake):
    for statement in ["SELECT k, sum(i64 * id), sum(wide) FROM {t} WHERE id * id > 9 GROUP BY k", f"SELECT name, sum(id * id) FROM {JOIN} GROUP BY name"]:
        plan = clients.sql("EXPLAIN " + over(statement, f"file://{lake}"))[-1][1]
        assert "aggregate=[sum(" in plan and "FilterExec" not in plan, plan
