"""Statements that worked in a release still do: no new name hides a user's column, and no new type loses whole digits."""

import decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import Server
from doors import Doors, rows_of

# The keywords that the dialect has added since 0.1.1. Add each new one. The names of functions come from the server.
KEYWORDS = ["asof", "materialized", "grant", "revoke", "owner", "role", "system", "user", "current_role", "localtime", "localtimestamp"]
# These were calls without parentheses in every release.
CALLS = {"current_date", "current_time", "current_timestamp", "current_catalog"}
# The parser reads these as the start of another expression.
RESERVED = {"struct", "trim"}


@pytest.fixture(scope="module")
def doors(tmp_path_factory):
    directory = tmp_path_factory.mktemp("statements")
    server = Server("--source", f"file://{directory}/", env={})
    doors = Doors(server, None)
    doors.directory = directory
    with doors.connection:
        yield doors
    server.stop()


def table_of(doors, name, columns):
    pq.write_table(pa.table(columns), doors.directory / f"{name}.parquet")
    return f"'file://{doors.directory}/{name}.parquet'"


def test_no_function_or_keyword_hides_a_column(doors):
    functions = set(doors.execute("SHOW FUNCTIONS")["function_name"].to_pylist())
    assert {"current_user", "session_user", "has_role"} <= functions
    names = sorted((functions | set(KEYWORDS)) - CALLS - RESERVED)
    table = table_of(doors, "names", {name: [at, -1] for at, name in enumerate(names)})
    found = doors.execute(f"SELECT {', '.join(names)} FROM {table} WHERE {' AND '.join(f'{name} >= 0' for name in names[::8] + KEYWORDS)}")
    assert found.to_pylist() == [{name: at for at, name in enumerate(names)}]
    assert doors.server.scan(table.strip("'"), columns=["user"], filter="current_user < 0 AND session_user < 0").num_rows == 1


@pytest.mark.parametrize("keyword", ["current_user", "SESSION_USER"])
@pytest.mark.parametrize("spell", [str.lower, str.title])
def test_a_column_wins_over_the_caller_only_in_its_scope(doors, keyword, spell):
    table = table_of(doors, spell(keyword), {spell(keyword): ["ann", "bob", "bob"], "n": [1, 2, 3]})
    [(caller,)] = rows_of(doors.execute(f"SELECT {keyword}"))
    assert caller not in ("ann", "bob")
    for sql, rows in [
        (f"SELECT {keyword}, count(*) FROM {table} GROUP BY {keyword} HAVING {keyword} > 'a' ORDER BY {keyword} DESC", [("bob", 2), ("ann", 1)]),
        (f"SELECT n FROM {table} WHERE {keyword} = {keyword} ORDER BY {keyword} DESC, N", [(2,), (3,), (1,)]),
        (f"SELECT {keyword} + 1 FROM (VALUES (1)) v({keyword}) WHERE {keyword} * 2 = 2", [(2,)]),
        (f"SELECT sum({keyword}) FROM (VALUES (1), (2)) v({keyword}) HAVING sum({keyword}) > 0", [(3,)]),
        (f"SELECT (SELECT max({keyword}) FROM {table}), {keyword}, {keyword} || '!'", [("bob", caller, f"{caller}!")]),
        (f"SELECT n FROM {table} WHERE upper({keyword}) = 'ANN'", [(1,)]),
        (f"SELECT {keyword} FROM (SELECT n FROM {table}) WHERE n = 1", [(caller,)]),
        (f"SELECT {keyword}, (SELECT max({keyword}) FROM {table})", [(caller, "bob")]),
        (f"SELECT (SELECT count(*) FROM (VALUES ('bob')) v(name) WHERE name = {keyword}) FROM {table} ORDER BY n", [(0,), (1,), (1,)]),
        (f"SELECT {keyword} AS {keyword}, count(*) FROM (VALUES (1), (2)) v(n) GROUP BY {keyword} ORDER BY {keyword}", [(caller, 2)]),
    ]:
        assert rows_of(doors.execute(sql)) == rows, sql


@pytest.mark.parametrize(("digits", "places", "power"), [(38, 0, 27), (38, 0, 33), (38, 2, 30), (30, 0, 29), (28, 2, 25)])
def test_a_quotient_has_room_for_the_whole_digits_that_it_had(doors, digits, places, power):
    value = decimal.Decimal(10**power)
    table = table_of(doors, f"wide_{digits}_{places}_{power}", {"d": pa.array([value], pa.decimal128(digits, places))})
    literal = f"CAST('{10**power}' AS DECIMAL({digits}, {places}))"
    for dividend in ("d", literal, "(SELECT max(d) FROM t)", "sum(d) OVER ()", "-(-d + 0)", "coalesce(d, d)", "CASE WHEN d > 0 THEN d END"):
        assert rows_of(doors.execute(f"WITH t AS (FROM {table}) SELECT {dividend} / 10 FROM t")) == [(10 ** (power - 1),)], dividend
    for rows in ("(SELECT sum(d) AS x FROM t)", "(SELECT 0 AS x WHERE false UNION ALL SELECT d FROM t)", "(SELECT DISTINCT d FROM t) s(x)"):
        assert rows_of(doors.execute(f"WITH t AS (FROM {table}) SELECT x / 10 FROM {rows}")) == [(10 ** (power - 1),)], rows


def test_a_quotient_of_ordinary_prices_keeps_its_places(doors):
    columns = {"id": pa.array([1], pa.decimal128(38, 0)), "price": pa.array([2], pa.decimal128(18, 2)), "quantity": [3]}
    totals = f"SELECT id, sum(price * quantity) AS total FROM {table_of(doors, 'prices', columns)} GROUP BY id"
    found = rows_of(doors.execute(f"WITH s AS ({totals}) SELECT total / 7000, id / 3 FROM s"))
    assert found == [(decimal.Decimal("0.000857142857"), decimal.Decimal("0.3333"))]
