"""Real clients of PostgreSQL get from the PostgreSQL port what they get from PostgreSQL."""

import asyncio
import io
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import urllib.parse
from decimal import Decimal

import asyncpg
import pandas as pd
import polars as pl
import psycopg
import psycopg2
import psycopg2.extras
import pytest
import sqlalchemy as sa
from beside_postgres import MOMENT, TYPES, program, sides  # noqa: F401
from conftest import BIN, ROOT
from jdbc_driver import Jvm

# ruff: noqa: F811

CLIENTS = pathlib.Path(__file__).parent / "postgres"
ALL_TYPES = "SELECT * FROM types ORDER BY k"
ENDLESS = "SELECT count(*) FROM generate_series(1, 1000000000000) AS n WHERE n % 7 = 8"
# JSON has no equality, and a driver sends a float as a double.
COMPARABLE = {name: values for name, (_, sql, *values) in TYPES.items() if sql != "json" and name != "f32"}


def psql(url, *commands):
    flags = [word for command in commands for word in ("-c", command)]
    return subprocess.run([program("psql"), url, "-X", "-v", "ON_ERROR_STOP=1", *flags], capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize("command", [
    r"\dt", r"\dv", r"\d", r"\d types", r"\d public.events", r"\d clicks", r"\di", r"\df", r"\ds", r"\dt public.e*", ALL_TYPES,
    r"\copy types TO STDOUT", r"\copy types (k, s) TO STDOUT WITH CSV HEADER", f"\\copy ({ALL_TYPES}) TO STDOUT (FORMAT csv, DELIMITER ';', NULL 'none')",
    "SHOW DateStyle; SELECT 1; ; SELECT 2 AS b", "SET TimeZone = 'America/St_Johns'; SELECT zoned FROM types ORDER BY k",
])
def test_psql(sides, command):
    assert sides.agree(lambda url: psql(url, command)) or command in (r"\di", r"\ds")


COPY_OPTIONS = [
    *(f"(DELIMITER {text})" for text in ["'n'", "'X'", "'7'", "'.'", r"'\'", "'|'", "'ab'", "''", r"E'\n'", "'-'"]),
    "(FORMAT csv, DELIMITER 'n')", "(FORMAT csv, QUOTE ',')", "(FORMAT csv, DELIMITER '\"')", "(FORMAT csv, QUOTE 'ab')", "(FORMAT csv, ESCAPE '')",
    r"(NULL E'\n')", r"(FORMAT csv, NULL E'a\r')", "(NULL 'a,\"b')", "(QUOTE '!')", "(ESCAPE '!')", "(FORCE_QUOTE *)", "(FORCE_QUOTE (s))",
    *(f"(FORMAT binary, {option})" for option in ["HEADER", "HEADER false", "DELIMITER ','", "NULL 'x'", "QUOTE '!'", "FORCE_QUOTE *"]),
    "(FORMAT csv, FORMAT csv)", "(HEADER, HEADER false)", "(NULL 'a', NULL 'a')", "CSV BINARY", "CSV FORCE QUOTE * FORCE QUOTE s", "(FORMAT tsv)",
    *(f"(FORMAT csv, FORCE_QUOTE {names}, HEADER)" for names in ["*", "(s)", "(S)", '("N", d)', "(n)", "(s, s)", "(missing)", "()"]),
    'CSV FORCE QUOTE s, "N" HEADER', "WITH CSV HEADER QUOTE AS '!' ESCAPE AS '?' FORCE QUOTE d", "(FORCE_QUOTE (s), NULL 'n', FORMAT csv)",
]


def copied(url, options):
    """The output of `COPY` with each of the options, or its SQLSTATE."""
    query = """SELECT * FROM (VALUES ('n', -1::int, DATE '2024-01-02'), ('', NULL, NULL), (NULL, 7::int, NULL), ('a,"N!', 0::int, NULL)) t(s, "N", d)"""
    results = {}
    with psycopg.connect(url, autocommit=True) as connection:
        for option in options:
            try:
                with connection.cursor().copy(f"COPY ({query}) TO STDOUT {option}") as copy:
                    results[option] = b"".join(copy)
            except psycopg.Error as error:
                results[option] = error.sqlstate
    return results


def test_the_options_of_copy(sides):
    sides.agree(lambda url: copied(url, COPY_OPTIONS))
    # The SQLSTATE of these refusals depends on the version of PostgreSQL.
    unreadable = ["(FORMAT csv, NULL 'a,b')", "(FORMAT csv, NULL '\"')", "(DELIMITER 'N')", r"(NULL E'a\tb')"]
    for url in (sides.ours, sides.reference):
        assert set(copied(url, unreadable).values()) <= {"0A000", "22023"}


def test_psql_lists_what_only_postgresql_has_more_of(sides):
    listed = psql(sides.ours, r"\l", r"\dn", r"\dt+", r"\d+ clicks", r"\d+ events", r"\du", r"\conninfo")
    assert all(re.search(pattern, listed) for pattern in [r"flightcache \| analyst \| UTF8", r"public \| analyst", "WHERE kind = 'click'"]), listed


def test_ctrl_c_in_psql_stops_the_statement(sides):
    with subprocess.Popen([program("psql"), sides.ours, "-X", "-c", ENDLESS], stderr=subprocess.PIPE, text=True) as process:
        while not sides.server.act("statements")[0]:
            assert process.poll() is None
        process.send_signal(signal.SIGINT)
        assert "canceling statement due to user request" in process.communicate(timeout=60)[1]


@pytest.mark.parametrize("placeholder", ["%t", "%b"])
def test_psycopg_sends_and_receives_all_types(sides, placeholder):
    def call(url):
        with psycopg.connect(url, prepare_threshold=1) as connection:
            rows = [connection.execute(ALL_TYPES, binary=placeholder == "%b").fetchall()]
            for name, values in COMPARABLE.items():
                cast = f"::{TYPES[name][1]}" if isinstance(values[0], list) else ""
                sql = f"SELECT k, {placeholder}{cast} FROM types WHERE {name} = {placeholder}{cast}"
                rows += [(name, connection.execute(sql, [value, value], binary=placeholder == "%b").fetchall()) for value in [*values, values[0]]]
            return rows

    assert all(rows for _, rows in sides.agree(call)[1:])


def test_psycopg_with_cursors_savepoints_pipelines_and_copy(sides):
    def call(url):
        found = []
        with psycopg.connect(url) as connection:
            with connection.cursor("page") as cursor:
                cursor.execute("SELECT id FROM events WHERE kind = %s ORDER BY 1", ["view"])
                found += [cursor.fetchmany(3), cursor.scroll(2), cursor.fetchone(), len(cursor.fetchall()), cursor.description[0].name]
            with pytest.raises(psycopg.errors.DivisionByZero), connection.transaction():
                connection.execute("SET LOCAL TimeZone = 'Asia/Tokyo'; SELECT 1 / 0")
            found.append(connection.execute("SHOW TimeZone").fetchall())
            with connection.pipeline():
                cursors = [connection.execute("SELECT n FROM events WHERE id = ANY (%s) ORDER BY id LIMIT %s", [[id, 50], 2]) for id in range(3)]
            found += [cursor.fetchall() for cursor in cursors]
            found.append(list(connection.cursor().stream("SELECT id FROM events ORDER BY 1 LIMIT 2")))
            with connection.cursor().copy(f"COPY ({ALL_TYPES}) TO STDOUT (FORMAT binary)") as copy:
                found.append([bytes(row) for row in copy])
        return found

    sides.agree(call)


def test_psycopg2(sides):
    psycopg2.extras.register_uuid()

    def call(url):
        with psycopg2.connect(url) as connection, connection.cursor() as cursor, connection.cursor("page") as page:
            cursor.execute(ALL_TYPES)
            found = [cursor.fetchall(), [column[:2] + column[4:6] for column in cursor.description]]
            for name, values in COMPARABLE.items():
                cursor.execute(f"SELECT k FROM types WHERE {name} = %s", values[:1])
                found.append((name, cursor.fetchall()))
            page.itersize = 30
            page.execute("SELECT id FROM events WHERE kind IN %s ORDER BY 1", [("view", "100%")])
            cursor.copy_expert("COPY events TO STDOUT CSV", copied := io.StringIO())
            return [*found, list(page), sorted(copied.getvalue().splitlines())]

    sides.agree(call)


def test_asyncpg(sides):
    async def call(url):
        async with asyncpg.create_pool(url, min_size=1, max_size=1) as pool, pool.acquire() as connection:
            found = [[tuple(row) for row in await connection.fetch(ALL_TYPES)]]
            for name, values in COMPARABLE.items():
                statement = await connection.prepare(f"SELECT k, $2::{TYPES[name][1]} FROM types WHERE {name} = $1")
                found.append([(it.name, [tuple(row) for row in await statement.fetch(values[0], values[0])]) for it in statement.get_parameters()[:1]])
            sql = "SELECT id + $1 FROM events WHERE at > $2 AND price < $3 AND kind = ANY ($4) AND at + $5::interval > $2 ORDER BY 1 LIMIT $6"
            async with connection.transaction(readonly=True):
                rows = connection.cursor(sql, 1, MOMENT, Decimal("99.5"), ["view", "click"], MOMENT - MOMENT, 20, prefetch=7)
                found.append([row[0] async for row in rows])
            return [*found, await connection.fetchval("SELECT $1::numeric", Decimal("NaN")), await connection.execute("SELECT 1; SELECT 2")]

    sides.agree(lambda url: asyncio.run(call(url)))


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_sqlalchemy_pandas_and_polars(sides, driver):
    def call(url):
        engine = sa.create_engine(url.replace("postgresql", f"postgresql+{driver}"), poolclass=sa.NullPool)
        inspector = sa.inspect(engine)
        metadata = sa.MetaData()
        metadata.reflect(engine, views=True)
        events = metadata.tables["events"]
        count = sa.select(events.c.kind, sa.func.count(), sa.func.avg(events.c.n)).group_by(events.c.kind).order_by(events.c.kind)
        with engine.connect() as connection:
            return {
                "names": [inspector.get_schema_names(), sorted(inspector.get_table_names()), inspector.get_view_names(), inspector.has_table("none")],
                "columns": {name: [(column.name, repr(column.type), column.nullable) for column in table.c] for name, table in metadata.tables.items()},
                "keys": [inspector.get_pk_constraint("events"), inspector.get_foreign_keys("events"), inspector.get_indexes("events")],
                "counts": [[tuple(row) for row in connection.execute(count.where(events.c.id < limit))] for limit in (10, 50)],
                "escaped": connection.scalar(sa.select(sa.func.count()).where(events.c.kind.endswith("%", autoescape=True))),
                "named": connection.scalar(sa.text("SELECT count(*) FROM events WHERE day > :day AND kind <> :kind"), {"day": MOMENT, "kind": "view"}),
                "pandas": pd.read_sql_table("events", connection).sort_values("id").to_csv(index=False),
                "polars": pl.read_database("SELECT * FROM events ORDER BY id", connection).write_csv(),
            }

    sides.agree(call)


def test_pgjdbc(sides):
    def call(url):
        place = urllib.parse.urlsplit(url)
        jvm("connect", f"jdbc:postgresql://127.0.0.1:{place.port}/flightcache?user=analyst&defaultRowFetchSize=7&prepareThreshold=2")
        found = {
            "tables": jvm("getTables", "null", "public", "%", "TABLE,VIEW"),
            "columns": jvm("getColumns", "null", "public", "types", "%"),
            "keys": [jvm(name, "null", "public", "events") for name in ("getPrimaryKeys", "getImportedKeys", "getExportedKeys")],
            "indexes": jvm("getIndexInfo", "null", "public", "events", "false", "false"),
            "described": jvm("describe", ALL_TYPES),
            "fetched": jvm("transaction", "SELECT id FROM events ORDER BY 1"),
            # The driver switches to named statements and to binary on the way.
            "types": [jvm("query", "SELECT * FROM types WHERE k < ? ORDER BY k", "int:4") for _ in range(4)],
        }
        for condition, setter in [
            ("ok = ?", "boolean:true"), ("n < ?", "int:3"), ("id = ?", "long:7"), ("ratio < ?", "double:2.5"), ("ratio < ?", "float:2.5"),
            ("price <= ?", "decimal:2.70"), ("kind = ?", "string:view"), ("day > ?", "date:2024-06-01"), ("at::time < ?", "time:10:30:00"),
            ("at < ?", "timestamp:2024-06-02 16:30:00"), ("zoned < ?", "instant:2024-06-02T16:30:00Z"), ("n = coalesce(?, 2)", "null:"),
        ]:
            found[condition, setter] = [jvm("query", f"SELECT count(*), min(at) FROM events WHERE {condition}", setter) for _ in range(4)]
        getters = jvm("getters")
        assert {"getSchemas", "getTypeInfo"} < set(getters) and [name for name, it in getters.items() if isinstance(it, dict)] == ["getRowIdLifetime"], getters
        return found

    jvm = Jvm("42.7.15", "postgresql")
    try:
        sides.agree(call)
    finally:
        jvm.stop()


@pytest.mark.slow
def test_odbc(sides):
    pyodbc = pytest.importorskip("pyodbc", exc_type=ImportError)
    if "PostgreSQL Unicode" not in pyodbc.drivers():
        pytest.skip("there is no ODBC driver for PostgreSQL here")

    def call(url, options):
        place = f"SERVER=127.0.0.1;PORT={urllib.parse.urlsplit(url).port};UID=analyst;DATABASE=flightcache"
        with pyodbc.connect(f"DRIVER={{PostgreSQL Unicode}};{place};{options}") as connection:
            cursor = connection.cursor()
            return [[tuple(row) for row in ask()] for ask in [
                lambda: cursor.tables(schema="public"),
                lambda: [row[:9] for row in cursor.columns("events")],
                lambda: cursor.primaryKeys("events"),
                lambda: cursor.statistics("events"),
                lambda: cursor.execute("SELECT * FROM events WHERE kind = ? AND at > ? AND price < ? AND id > ? ORDER BY id", "view", MOMENT, Decimal(99), 3),
            ]]

    for options in ("", "UseDeclareFetch=1;Fetch=5"):
        sides.agree(lambda url, options=options: call(url, options))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(("install", "run"), [(["go", "build", "-o", "client"], ["./client"]), (["npm", "install"], ["node", "client.js"])], ids=["pgx", "pg"])
def test_go_and_node(sides, tmp_path, install, run):
    if shutil.which(install[0]) is None:
        pytest.skip(f"there is no {install[0]} here")
    shutil.copytree(CLIENTS, tmp_path, dirs_exist_ok=True)
    subprocess.run(install, cwd=tmp_path, check=True, env=os.environ | {"GOFLAGS": "-mod=mod"})
    assert "events" in sides.agree(lambda url: subprocess.run([*run, url], cwd=tmp_path, capture_output=True, text=True, check=True).stdout)


@pytest.mark.slow
@pytest.mark.seconds(20)
def test_the_benchmark_finds_the_same_rows_and_reports_each_case(sides):
    program("pgbench")
    sizes = ["--rows=40000", "--rounds=1", "--seconds=1", "--idle=5"]
    command = [sys.executable, ROOT / "benches/postgres.py", BIN / "flightcache-server", sides.reference, *sizes]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert printed.count(" ms |") == 12 and "5 idle connections take" in printed, printed


def test_operators_take_parameters_and_uuids_keep_their_type(sides):
    owner = TYPES["id"][2]
    documents = """(VALUES ('{"n": 9, "a": [1]}'::jsonb), ('{"s": "x"}'::jsonb)) v(meta)"""
    calls = [
        *((f"SELECT {test} FROM {documents}", value) for test, value in [
            ("meta ? $1", "n"), ("meta?$1", "s"), ("meta?|$1", ["n", "z"]), ("meta ?& $1", ["n", "a"]), ("meta->$1", "n"), ("meta->>$1", "s"),
            ("meta#>$1", ["a", "0"]), ("meta#>>$1", ["n"]), ("meta@>$1", '{"n": 9}'), ("$1<@meta", '{"s": "x"}'), ("meta-$1::text", "a"),
            ("meta - $1", "a"), ("meta || $1", '{"z": 1}'), ("meta->'n' > $1", "10"), ("meta->'a'->$1::int", 0), ("$1::jsonb ? 'n'", '{"n": 1}'),
        ]),
        ("SELECT coalesce(id, id), CASE WHEN k = 1 THEN id END::text FROM types WHERE nullif(id, NULL) = $1", owner),
        ("SELECT coalesce(id, $1) FROM types ORDER BY k", owner),
        ("SELECT k FROM types WHERE greatest(id, id) = ANY ($1)", [owner]),
        ("SELECT * FROM unnest($1::uuid[])", [owner]),
    ]

    async def call(url):
        connection = await asyncpg.connect(url)
        try:
            return {sql: [tuple(row) for row in await connection.fetch(sql, value)] for sql, value in calls}
        finally:
            await connection.close()

    sides.agree(lambda url: asyncio.run(call(url)))
