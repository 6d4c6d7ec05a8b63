"""Statements on the PostgreSQL port give PostgreSQL's names, types, rows and error codes."""

import pathlib

import conftest
import psycopg
import pytest
from beside_postgres import VIEW, comparable, sides  # noqa: F401
from doors import cluster

LINES = (pathlib.Path(__file__).parent / "postgres_cases.sql").read_text().splitlines()
CASES = {f"line {number}": line for number, line in enumerate(LINES, 1) if not line.startswith("--")}
# Their values are those of text.
AS_TEXT = {psycopg.postgres.types[name].oid for name in ("name", "varchar", "bpchar", "text")}


def outcome(connection, sql, is_binary=False):
    if not sql.startswith(("SELEC", "WITH")):
        sql = f"SELECT {sql} FROM events WINDOW w AS (ORDER BY id) ORDER BY events.id"
    try:
        cursor = connection.execute(sql, binary=is_binary)
    except psycopg.Error as error:
        return {"error": error.sqlstate}, str(error)
    columns = [(column.name, "text" if column.type_code in AS_TEXT else column.type_code) for column in cursor.description]
    return {"columns": columns, "rows": comparable(cursor.fetchall())}, ""


@pytest.fixture(scope="module", params=[("Europe/Paris", 1), ("UTC", 1), pytest.param(("Asia/Kolkata", 3), marks=pytest.mark.slow)], ids=str)
def connections(request, sides):  # noqa: F811
    zone, size = request.param
    settings = {"user": "analyst", "autocommit": True, "options": f"-c TimeZone={zone}"}
    with cluster(conftest, size, *sides.server.flags, env={}) as nodes:
        with psycopg.connect(nodes[0].postgres, **settings) as ours, psycopg.connect(sides.reference, **settings) as reference:
            ours.execute(VIEW)
            yield ours, reference


@pytest.mark.quick("*Paris*", every=5)
@pytest.mark.parametrize("sql", CASES.values(), ids=CASES)
def test_a_statement_gives_what_postgresql_gives(connections, sql):
    ours, reference = connections
    expected, _ = outcome(reference, sql)
    for is_binary in (False, True):
        found, message = outcome(ours, sql, is_binary)
        assert found == expected, message
