"""Casts, floats, decimals and simplifications that plain DataFusion gets wrong, beside DuckDB: as values, as filters, and as filters of scans."""

import datetime
import struct
from decimal import Decimal

import pyarrow as pa
import pytest
from beside_duckdb import pair
from doors import ERRORS

INF, NAN = float("inf"), float("nan")
NEGATIVE_NAN = struct.unpack("<d", struct.pack("<Q", 0xFFF8 << 48))[0]
HOURS = [20, 33, 46, 47, 48, 57, 70]
TABLE = {
    "id": range(8),
    "n": [5, 120, 4000, -7, 0, 10, 9, None],
    "x": [NAN, 2.0, -0.0, 7.0, INF, NEGATIVE_NAN, 1e-20, None],
    "d": pa.array([*map(Decimal, ["9.95", "-9.95", "1.25", "2.00", "0.10", "7.49", "7.50"]), None], pa.decimal128(3, 2)),
    "s": ["9", "10", "a\\b", "ab", "", "-1", "100", None],
    "ts": [*(datetime.datetime(2031, 5, 6) + datetime.timedelta(hours=hours) for hours in HOURS), None],
    "tm": [*(datetime.time(hours % 24) for hours in HOURS), None],
    "point": pa.array([{"a": 1}, None] * 4, pa.struct([pa.field("a", pa.int64(), nullable=False)])),
    "day": [*(datetime.date(2031, 5, day) for day in range(1, 8)), None],
}
CONDITIONS = [
    "ts::TIME < TIME '12:00:00'",
    "ts::TIME = TIME '09:00:00'",
    "ts::TIME = tm",
    "tm BETWEEN TIME '09:00:00' AND ts::TIME",
    "ts >= TIMESTAMP '2031-05-06 20:00'",
    "TRY_CAST(n AS TINYINT) > 100",
    "TRY_CAST(n AS TINYINT) IS NULL",
    "TRY_CAST(s AS INTEGER) > 9",
    "n::VARCHAR > '5'",
    "n::BOOLEAN",
    "d::DECIMAL(3, 1) = 7.5",
    "-x > 0",
    "x - x > 0",
    "x = 'NaN'::DOUBLE",
    "x IN (0.0, 1.5, 2.5, 3.5, 4.5)",
    "x > d",
    "x BETWEEN d - d AND d",
    "NOT (n IN (5, 9) AND n IN (0, 10))",
    "xor(n, n) = 0",
    "d % 1 > 0",
    "DATE '2031-06-01' - day > 27",
    "year(ts) < 9999",
    "point['a'] IS NULL",
    "extract(epoch FROM ts - TIMESTAMP '2031-05-06 19:59:59.5') = 0.5",
]
VALUES = [
    "round(x, 400), round(1e308 + id, 2), ceil(d), floor(d)",
    "CASE round(d, 1) WHEN d THEN 1 END",
    "(CASE WHEN id > 2 THEN point END)['a'], list_append(nullif([id], [2]), 9)",
    "list_contains([5, NULL], n)",
    "CASE WHEN id < 2 THEN s::INTEGER > 9 ELSE false END",
    "(d / 3)::DECIMAL(18, 9), (n / d)::DECIMAL(18, 9)",
    "round(1000 * (1 - d / 100) * (1 + d / 50) * (1 - d / 20) * (d / 2), 4)",
    "CASE WHEN id < 4 THEN tm ELSE TIME '12:00:00' END",
]
STATEMENTS = [
    "SELECT min(ts::TIME), max(ts::TIME), min(n::VARCHAR), max(n::VARCHAR), max(TRY_CAST(n AS TINYINT)), min(-x) FROM t",
    "SELECT ts::TIME FROM (SELECT ts FROM t ORDER BY ts LIMIT 7) ORDER BY 1 LIMIT 2",
    "SELECT count(DISTINCT x), count(DISTINCT -x) FROM t",
    "SELECT count(*) FROM t GROUP BY x",
    "SELECT count(point['a']), min(point['a']) FROM t",
    "SELECT id FROM t ORDER BY -x, id LIMIT 4",
    "SELECT id FROM t WHERE x IN (SELECT d FROM t) OR ts::TIME IN (SELECT tm FROM t WHERE id = 1)",
]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("expressions")


@pytest.fixture(scope="module")
def both(directory):
    with pair(directory, {"t": TABLE}) as both:
        yield both


@pytest.mark.parametrize("condition", CONDITIONS)
def test_conditions(both, directory, condition):
    both.check(f"SELECT id, {condition} FROM t")
    both.check(f"SELECT id FROM t WHERE {condition}")
    scanned = both.servers[0].scan(f"file://{directory}/t/", columns=["id"], filter=condition)
    assert sorted(scanned["id"].to_pylist()) == [id for (id,) in both.theirs(f"SELECT id FROM t WHERE {condition} ORDER BY id")]


@pytest.mark.parametrize("sql", [*(f"SELECT id, {values} FROM t" for values in VALUES), *STATEMENTS])
def test_statements(both, sql):
    both.check(sql)


def test_quotients_of_decimals_are_rounded_to_12_places(both):
    sql = "SELECT d / 3 AS up, -d / 3 AS down, (SELECT avg(d) FROM t) AS mean FROM t WHERE id = 3"
    assert both.table(sql).to_pylist() == [{"up": Decimal("0.666666666667"), "down": Decimal("-0.666666666667"), "mean": Decimal("2.620000000000")}]


@pytest.mark.parametrize("value", ["regexp_matches(s, '(')", "regexp_replace(s, '(', '')", "s ~ '(a{1000}){1000}'"])
def test_a_bad_pattern_is_the_callers_fault(both, value):
    with pytest.raises(ERRORS, match="INVALID_ARGUMENT|InvalidArgument"):
        both.ours(f"SELECT {value} FROM t")
