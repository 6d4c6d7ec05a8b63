"""The copy of a session that one statement used keeps nothing for the next."""

import pytest
from adbc_driver_flightsql import dbapi
from beside_duckdb import pair


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    with pair(tmp_path_factory.mktemp("short"), {"t": {"id": [0, 1]}}, flags=["--reuse=off"]) as both:
        yield both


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
