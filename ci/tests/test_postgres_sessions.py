"""The times of a transaction, the level of messages and the ends of comments are as in PostgreSQL."""

import adbc_driver_flightsql.dbapi as adbc
import psycopg
import pytest
from beside_postgres import sides  # noqa: F401

# ruff: noqa: F811

STARTS = "now(), current_timestamp, transaction_timestamp(), localtimestamp, localtime"


def results(connection, sql):
    cursor = connection.execute(sql)
    return [row for _ in cursor.results() if cursor.description for row in cursor.fetchall()]


def test_now_is_the_start_of_the_transaction(sides):
    def call(url):
        with psycopg.connect(url, autocommit=True) as connection:

            def one(sql, **options):
                return connection.execute(sql, **options).fetchone()

            connection.execute("CREATE VIEW times AS SELECT now() AS began, statement_timestamp() AS arrived FROM events WHERE id = 0")
            before = one("SELECT now()")[0]
            (begun,) = results(connection, "BEGIN; SELECT statement_timestamp()")[0]
            starts = {one(f"SELECT {STARTS} FROM events WHERE id = 0", prepare=prepare) for prepare in (False, False, True, True)}
            connection.execute("SAVEPOINT s; SET LOCAL application_name = 'other'; ROLLBACK TO s")
            viewed = [one("SELECT * FROM times") for _ in range(2)]
            moving = [one("SELECT statement_timestamp(), clock_timestamp() FROM events WHERE id = 0") for _ in range(2)]
            connection.execute("DECLARE held CURSOR WITH HOLD FOR SELECT now()")
            (chained,) = results(connection, "COMMIT AND CHAIN; SELECT statement_timestamp()")[0]
            found = {
                "starts": [start[0] for start in starts] == [begun] and before < begun,
                "view": viewed[0][0] == viewed[1][0] == begun < viewed[0][1] < viewed[1][1],
                "moving": begun < moving[0][0] <= moving[0][1] < moving[1][0] <= moving[1][1],
                "chain": one("SELECT now()")[0] == chained > begun,
                "cursor": one("FETCH held")[0] == begun,
            }
            connection.execute("COMMIT")
            first, second = results(connection, "SELECT now(), statement_timestamp(), clock_timestamp(); " * 2)
            found["implicit"] = chained < first[0] == first[1] == second[0] == second[1] and first[2] < second[2]
            found["autocommit"] = one("SELECT began FROM times") < one("SELECT began FROM times")
            return found

    assert all(sides.agree(call).values())
    with adbc.connect(sides.server.uri, autocommit=True) as other_door, other_door.cursor() as cursor:
        times = [cursor.execute("SELECT began = arrived AS same, arrived FROM times").fetch_arrow_table().to_pylist()[0] for _ in range(2)]
    assert times[0]["same"] and times[0]["arrived"] < times[1]["arrived"]


def test_a_cached_plan_keeps_no_value_of_a_setting(sides):
    def call(url):
        with psycopg.connect(url, autocommit=True) as connection:
            count = "SELECT count(*) FROM events WHERE zoned > current_setting('app.since')::timestamptz"
            return [results(connection, f"SET app.since = '{since}'; {count}") for since in ("2000-01-01", "2100-01-01")]

    assert sides.agree(call) == [[(100,)], [(0,)]]


def test_client_min_messages_hides_warnings(sides):
    def call(url):
        found = []
        for options in ("", "-c client_min_messages=ERROR"):
            with psycopg.connect(url, autocommit=True, options=options) as connection:
                connection.add_notice_handler(lambda notice: notice.severity == "WARNING" and found.append(notice.sqlstate))
                levels = [f"SET client_min_messages TO {level}" for level in ("error", "'WARNING'", "debug", "info", "loud", "fatal", "DEFAULT")]
                others = ["BEGIN; SET LOCAL client_min_messages = error; BEGIN; COMMIT", "SELECT set_config('client_min_messages', 'Error', false)"]
                for sql in ["", *levels, *others, "RESET client_min_messages"]:
                    try:
                        connection.execute(sql)
                    except psycopg.Error as error:
                        found.append(error.sqlstate)
                    found.extend(results(connection, "COMMIT; SHOW client_min_messages"))
        return found

    sides.agree(call)


@pytest.mark.parametrize("end", ["\r", "\r\n", "\n"], ids=repr)
def test_any_line_end_ends_a_comment(sides, end):
    def call(url):
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute(f"CREATE OR REPLACE VIEW one AS SELECT id -- it's{end}FROM events -- c{end}WHERE id = 1 -- d{end}")
            script = f"-- a{end}SELECT count(*) FROM events -- c;{end}WHERE id = 1; -- d{end}SELECT count(*), '--{end}' FROM one"
            return results(connection, script), connection.execute(f"SELECT id FROM events -- c{end}WHERE id = %s", [7]).fetchall()

    assert sides.agree(call) == ([(1,), (1, f"--{end}")], [(7,)])
    assert sides.server.scan("events", filter=f"id < 9 -- c{end}AND id > 7")["id"].to_pylist() == [8]
