"""A statement that reads one row group has one partition, and sessions that are used again keep nothing."""

import os

import pytest
from adbc_driver_flightsql import dbapi
from beside_duckdb import pair

ROWS = 9_000


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    ids = range(ROWS)
    rows = {"id": ids, "kind": [None if id % 11 == 0 else f"kind {id % 5}" for id in ids]}
    with pair(tmp_path_factory.mktemp("short"), {"t": rows}, flags=["--reuse=off"], row_group_rows=1_000) as both:
        yield both


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="one core has one partition in any case")
@pytest.mark.parametrize(
    "sql",
    [
        "SELECT kind, count(*), sum(id) FROM t WHERE {} GROUP BY kind ORDER BY kind",
        "SELECT kind, count(DISTINCT id % 7), median(id) FROM t WHERE {} GROUP BY kind ORDER BY kind",
        "SELECT id, rank() OVER (PARTITION BY kind ORDER BY id DESC) FROM t WHERE {} ORDER BY id LIMIT 20",
    ],
)
def test_one_row_group_is_not_partitioned(both, sql):
    for condition, is_partitioned in [("id >= 4100 AND id < 4900", False), ("id = 4000", False), ("id >= 4100 AND id < 5001", True)]:
        both.check(sql.format(condition), ordered=True)
        assert ("RepartitionExec" in both.ours(f"EXPLAIN {sql.format(condition)}")[-1][-1]) == is_partitioned, condition


def test_a_session_keeps_nothing_of_the_statement_before(both):
    hour = "SELECT hour(TIMESTAMPTZ '2026-01-01 00:00:00+00') + id FROM t WHERE id = 0"
    cookies = {"adbc.flight.sql.rpc.with_cookie_middleware": "true"}
    with dbapi.connect(both.servers[0].uri, db_kwargs=cookies, autocommit=True) as connection, connection.cursor() as cursor:
        for zone, offset in [("Asia/Tokyo", 9), ("UTC", 0), ("Europe/Paris", 1), ("Asia/Tokyo", 9)]:
            cursor.execute(f"SET TimeZone = '{zone}'")
            cursor.execute(hour)
            assert cursor.fetchall() == [(offset,)]
            assert both.ours(hour) == [(0,)]


def test_a_statement_without_tables_runs_anew(both):
    for sql in ["SELECT now()", "SELECT uuid()"]:
        assert both.ours(sql) != both.ours(sql)
