"""Scans in a session with a `TimeZone`, beside DuckDB, across both changes of daylight saving. sql/pipeline/cases/session_zones has values."""

import contextlib
import datetime
import os
import re

import adbc_driver_flightsql.dbapi as adbc
import deltalake
import pyarrow as pa
import pytest
from beside_duckdb import pair
from putting import metric

UTC = datetime.UTC
# Around the changes of Berlin, New York and Lord Howe in 2024, and a new year.
STARTS = [(3, 30, 0), (3, 30, 22), (10, 26, 22), (3, 10, 5), (11, 3, 4), (4, 6, 13), (10, 5, 14), (12, 31, 21)]
TIMES = [datetime.datetime(2024, *start, 20) + datetime.timedelta(minutes=65 * step) for start in STARTS for step in range(5)] + [None]
TABLES = {
    "t": {
        "id": range(len(TIMES)),
        "ts": pa.array(TIMES, pa.timestamp("us", "UTC")),
        "tokyo": pa.array(TIMES[::-1], pa.timestamp("ms", "Asia/Tokyo")),
        "plain": pa.array(TIMES, pa.timestamp("us")),
        "d": [time and time.date() for time in TIMES],
        "s": [time and str(time) for time in TIMES],
    }
}
CONDITIONS = [
    "ts >= '2024-03-31'",
    "ts < TIMESTAMP '2024-10-27 02:30:00'",
    "tokyo > DATE '2024-10-27'",
    "ts BETWEEN '2024-03-31 02:30:00' AND '2024-10-27 02:30:00'",
    "ts IN ('2024-03-30 01:20:00', TIMESTAMP '2024-03-30 06:05:00', '2024-03-30 01:25:00+00')",
    "ts::DATE = '2024-03-31'",
    "ts::DATE <> DATE '2024-10-27'",
    "ts::TIMESTAMP > '2024-10-27 02:25:00'",
    "year(ts) = 2025",
    "ts < TIMESTAMPTZ '9999-12-31'",
    *(f"plain {op} TIMESTAMPTZ '2024-{time}+00'" for op in ("<", ">=") for time in ("03-31 01:20:00", "10-27 00:40:00", "03-30 01:25:00")),
    "d > TIMESTAMPTZ '2024-03-30 23:00:00+00'",
    "d = TIMESTAMPTZ '2024-03-31'",
    "ts > TIMESTAMPTZ '2024-04-01 02:30:00' - INTERVAL 1 DAY",
    "ts IN (SELECT plain - INTERVAL 5 MINUTE FROM t)",
    "date_trunc('day', ts) IN (SELECT d FROM t)",
    "EXISTS (SELECT 1 FROM t u WHERE u.plain > t.ts AND u.d = t.ts::DATE)",
    "plain > (SELECT min(tokyo) FROM t)",
]
STATEMENTS = [
    "SELECT id, ts, tokyo, plain, plain::TIMESTAMPTZ, date_trunc('day', ts), tokyo + INTERVAL 1 DAY FROM t",
    *(f"SELECT id FROM t WHERE {condition}" for condition in CONDITIONS),
    "SELECT ts::DATE, date_trunc('day', tokyo), count(*), min(ts), hour(max(tokyo)) FROM t GROUP BY 1, 2",
    "SELECT a.id, b.id FROM t a JOIN t b ON a.ts = b.plain - INTERVAL 5 MINUTE",
    "SELECT id, x FROM (SELECT id, date_trunc('day', ts) x FROM t) JOIN (SELECT DISTINCT d::TIMESTAMP x FROM t) USING (x)",
    "SELECT x, hour(x) FROM (SELECT plain x FROM t UNION ALL SELECT tokyo FROM t UNION ALL SELECT d FROM t) WHERE x > '2024-03-31'",
    "SELECT id, count(*) OVER (PARTITION BY ts::DATE), lag(tokyo) OVER (ORDER BY id) FROM t",
    "SELECT id, count(*) OVER (PARTITION BY id % 2 ORDER BY ts RANGE INTERVAL '1 day' PRECEDING) FROM t",
    "SELECT x, hour(x) FROM (VALUES (TIMESTAMPTZ '2024-03-31 02:30:00'), (TIMESTAMPTZ '2024-10-27 02:30:00+02')) v(x)",
    "SELECT current_date = now()::DATE, (now() AT TIME ZONE 'UTC') AT TIME ZONE 'UTC' = now(), current_setting('TimeZone')",
]
# In `IN (subquery)`, DuckDB matches no instant with a date or a timestamp, though it does with `=`.
AS_EXISTS = re.compile(r"WHERE (.*) IN \((SELECT .*)\)$")


@contextlib.contextmanager
def in_sessions(directory, nodes):
    with pair(directory, TABLES, nodes) as both:
        cookies = {"adbc.flight.sql.rpc.with_cookie_middleware": "true"}
        with adbc.connect(both.servers[0].uri, db_kwargs=cookies, autocommit=True) as both.connection:
            yield both


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    with in_sessions(tmp_path_factory.mktemp("zones"), 1) as both:
        yield both


def set_zone(both, zone):
    both.table(f"SET TimeZone = '{zone}'")
    both.duck.execute(f"SET TimeZone = '{zone}'")


def differences(both):
    def shown(rows):
        """Times with their offsets: Python finds no time of a repeated hour equal to one of another zone."""
        return sorted([value.isoformat() if isinstance(value, datetime.datetime) else repr(value) for value in row] for row in rows)

    found = []
    for sql in STATEMENTS:
        try:
            ours, right = shown(both.ours(sql)), shown(both.theirs(AS_EXISTS.sub(r"WHERE EXISTS (SELECT 1 FROM (\2) u(x) WHERE \1 = x)", sql)))
        except (adbc.Error, pa.ArrowException) as error:
            found.append(f"{sql}: {error}")
            continue
        if ours != right:
            found.append(f"{sql}\nours:  {[row for row in ours if row not in right][:2]}\nright: {[row for row in right if row not in ours][:2]}")
    return "\n".join(found)


@pytest.mark.quick("Europe/Berlin")
@pytest.mark.parametrize("zone", ["Europe/Berlin", "Asia/Kathmandu", "America/New_York", "Australia/Lord_Howe", "UTC"])
def test_results_are_duckdbs(both, zone):
    set_zone(both, zone)
    assert not (found := differences(both)), found


@pytest.mark.slow
def test_other_nodes_compute_in_the_zone(tmp_path):
    with in_sessions(tmp_path, 3) as both:
        set_zone(both, "Europe/Berlin")
        assert not (found := differences(both)), found
        assert metric(both.servers[1], "stage_tasks_total") > 0


def test_where_duckdb_differs_results_are_postgresqls(both):
    set_zone(both, "Europe/Berlin")
    for value, right in [
        ("date_trunc('hour', TIMESTAMPTZ '2024-10-27 02:30:00+02')", "2024-10-27 02:00:00+02"),
        ("epoch(TIMESTAMPTZ '2024-04-01' - TIMESTAMPTZ '2024-03-30')::INT / 3600", "47"),
        ("TIMESTAMPTZ '2024-10-27' + INTERVAL 24 HOUR", "2024-10-27 23:00:00+01"),
        ("(SELECT epoch(max(ts) - max(tokyo))::INT FROM t)", "0"),
        ("TIMESTAMPTZ '2024-07-01 10:00:00+00'::TIME", "12:00:00"),
        ("date_bin(INTERVAL 1 DAY, TIMESTAMPTZ '2024-07-01 12:00:00', TIMESTAMPTZ '2024-01-01')", "2024-07-01 01:00:00+02"),
        ("to_timestamp('2024-07-01 12:00', 'YYYY-MM-DD HH24:MI')", "2024-07-01 12:00:00+02"),
        ("to_timestamp('2024-07-01 12:00:00 +0000', '%Y-%m-%d %H:%M:%S %z')", "2024-07-01 14:00:00+02"),
        ("to_char(TIMESTAMPTZ '2024-07-01 10:00:00+00', 'HH24:MI')", "12:00"),
    ]:
        assert both.ours(f"SELECT ({value})::VARCHAR") == [(right,)], value
    set_zone(both, "Asia/Kathmandu")
    both.check("SELECT date_diff('hour', TIMESTAMPTZ '2024-07-01 10:50:00', TIMESTAMPTZ '2024-07-01 11:10:00'), date_trunc('hour', max(ts)) FROM t")


def test_names_stay_and_a_reset_restores_the_types(both):
    sql = "SELECT max(ts), now(), min(ts::DATE), min(tokyo + INTERVAL 1 DAY), min(hour(tokyo)) AS h FROM t"
    both.table("RESET TimeZone")
    unset = both.table(sql).schema
    assert unset.types[:2] == [pa.timestamp("us", "UTC"), pa.timestamp("ns", "UTC")]
    set_zone(both, "America/New_York")
    zoned = both.table(sql).schema
    assert zoned.names == unset.names and zoned.types[:2] == [pa.timestamp(unit, "America/New_York") for unit in ("us", "ns")]


def test_views_and_parameters_follow_the_session(both):
    set_zone(both, "UTC")
    view = "CREATE VIEW days AS SELECT id, ts::DATE AS d, TIMESTAMPTZ '2024-07-01' AS july FROM t"
    both.table(view)
    both.duck.execute(view)
    set_zone(both, "Europe/Berlin")
    both.check("SELECT * FROM days")
    with both.connection.cursor() as cursor:
        for start in ("2024-03-31 00:00:00", datetime.datetime(2024, 3, 31), datetime.date(2024, 3, 31), datetime.datetime(2024, 3, 30, 23, tzinfo=UTC)):
            cursor.execute("SELECT count(*) FROM t WHERE ts >= ?", [start])
            assert cursor.fetchall() == both.theirs("SELECT count(*) FROM t WHERE ts >= '2024-03-31'"), start


def test_the_zone_is_part_of_every_key(both):
    sql = "SELECT sum(hour(ts)), count(*) FILTER (WHERE ts::DATE = '2024-03-31'), min(current_date) FROM t WHERE day(tokyo) > 5"
    reused = []
    for zone in ("Pacific/Kiritimati", "Pacific/Pago_Pago") * 2:
        set_zone(both, zone)
        both.check(sql)
        reused.append(both.servers[0].act("stats")[0]["answers_reused"])
    assert [count - reused[0] for count in reused] == [0, 0, 1, 2]


@pytest.mark.parametrize(
    "condition",
    [
        "ts >= '2025-01-01'",
        "ts::DATE = DATE '2025-01-01'",
        "year(ts) = 2025",
        "ts >= current_date - 1",
        "ts::DATE = current_date - 1",
        "tokyo > now() - INTERVAL 1 DAY",
        "date_trunc('day', now()) <= ts",
        "plain > TIMESTAMPTZ '2025-01-01' - INTERVAL 1 DAY",
        "d >= date_trunc('month', now())",
    ],
)
def test_row_groups_are_pruned(both, condition):
    set_zone(both, "Europe/Berlin")
    plan = str(both.ours(f"EXPLAIN ANALYZE SELECT id FROM t WHERE {condition}"))
    assert sum(map(int, re.findall(r"row_groups=(\d+)", plan))) <= 4, plan


@pytest.mark.parametrize(
    "local", ["ts AT TIME ZONE 'Europe/Berlin'", "tokyo AT TIME ZONE 'America/New_York'", "plain AT TIME ZONE 'UTC' AT TIME ZONE 'Asia/Kathmandu'"]
)
def test_local_times_are_filtered_and_grouped_in_the_scan(both, local):
    set_zone(both, "UTC")
    both.table("RESET TimeZone")
    sql = f"SELECT ({local})::DATE, count(*) FROM t WHERE hour({local}) < 12 GROUP BY 1"
    both.check(sql)
    plan = str(both.ours(f"EXPLAIN {sql}")[-1])
    assert "FilterExec" not in plan, plan


def test_a_local_time_of_time_travel_is_in_the_sessions_zone(tmp_path):
    for version in range(2):
        deltalake.write_deltalake(tmp_path / "log", pa.table({"n": [version]}), mode="overwrite")
        commit = tmp_path / "log" / "_delta_log" / f"{version:020}.json"
        os.utime(commit, (committed := datetime.datetime(2026, 5, 1, 6 * version, tzinfo=datetime.UTC).timestamp(), committed))
    with in_sessions(tmp_path, 1) as both:
        for zone, time, version in [("UTC", "12:00", 1), ("Asia/Tokyo", "12:00", 0), ("Asia/Tokyo", "12:00:00Z", 1), ("-8", "00:00", 1)]:
            both.table(f"SET TimeZone = '{zone}'")
            assert both.ours(f"SELECT n FROM 'file://{tmp_path}/log/' TIMESTAMP AS OF '2026-05-01 {time}'") == [(version,)], (zone, time)
        with pytest.raises(adbc.Error, match="its oldest version is of 2026-05-01 00:00:00 UTC"):
            both.ours(f"SELECT n FROM 'file://{tmp_path}/log/' TIMESTAMP AS OF '2026-04-01'")


def test_a_result_of_many_batches_keeps_its_order_in_another_zone(tmp_path):
    rows = 50_000
    shuffled = [number * 7_919 % rows for number in range(rows)]
    tables = {"t": {"id": shuffled, "ts": pa.array(shuffled, pa.timestamp("us", "UTC"))}}
    with pair(tmp_path, tables, flags=("--cores", "2"), row_group_rows=10_000) as both:
        with adbc.connect(both.servers[0].uri, db_kwargs={"adbc.flight.sql.rpc.with_cookie_middleware": "true"}, autocommit=True) as both.connection:
            set_zone(both, "Asia/Tokyo")
            for rest, first in [("ORDER BY ts", 0), ("ORDER BY id LIMIT 99999 OFFSET 5", 5), ("WHERE id > (SELECT min(id) FROM t) ORDER BY id", 1)]:
                assert both.table(f"SELECT ts FROM t {rest}")["ts"].cast("int64").to_pylist() == list(range(first, rows)), rest
