"""Generated SQL: long lists and wide tables are answered, and what is too deep is refused with its limit."""

import datetime

import adbc_driver_flightsql.dbapi as adbc
import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import Server
from guarded import descriptor

ROWS, COLUMNS = 3_000, 100
FIRST_DAY = datetime.date(1900, 1, 1)
# An unoptimised build takes minutes for the longer lists.
LENGTHS = [4_000, pytest.param(100_000, marks=[pytest.mark.slow, pytest.mark.long])]


def day(number):
    return FIRST_DAY + datetime.timedelta(number)


@pytest.fixture(scope="module")
def tables():
    rows = range(ROWS)
    columns = {"a": [-row for row in rows], "b": [row % 7 for row in rows], "s": [f"it's {row}" for row in rows], "d": [day(row) for row in rows]}
    wide = {f"Col{column}": [(row * (column % 10 + 1)) % 11 for row in range(11)] for column in range(COLUMNS)}
    return {"t": pa.table(columns), "wide": pa.table(wide)}


@pytest.fixture(scope="module")
def server(tables, tmp_path_factory):
    lake = tmp_path_factory.mktemp("limits")
    for name, table in tables.items():
        pq.write_table(table, lake / f"{name}.parquet", row_group_size=1_000)
    (lake / "server.toml").write_text("[tables]\n" + "".join(f'{name} = "file://{lake}/{name}.parquet"\n' for name in tables))
    env = {"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"}
    server = Server("--source", f"file://{lake}/", "--config", lake / "server.toml", "--sql-memory", "512MiB", env=env)
    yield server
    server.stop()


@pytest.fixture(scope="module")
def connection(server):
    with adbc.connect(server.uri, autocommit=True) as connection:
        yield connection


@pytest.fixture(scope="module")
def oracle(tables):
    with duckdb.connect() as oracle:
        for name, table in tables.items():
            oracle.register(name, table)
        yield oracle


def ask(connection, sql, parameters=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.fetchall()


def joined(separator, item, count):
    return separator.join(item.replace("#", str(number)) for number in range(count))


# What is compared, and the value that row `n` has.
LISTS = {
    "negative numbers": ("a", lambda n: f"-{n}"),
    "strings": ("s", lambda n: f"'it''s {n}'"),
    "dates": ("d", lambda n: f"DATE '{day(n)}'"),
    "dates as text": ("d", lambda n: f"'{day(n)}'"),
    "casts": ("a", lambda n: f"CAST('-{n}' AS BIGINT)"),
    "tuples": ("(a, b)", lambda n: f"(-{n}, {n % 7})"),
}


@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("kind", LISTS)
@pytest.mark.quick("strings-4000")
@pytest.mark.seconds(10)
def test_long_lists(connection, kind, length):
    column, value = LISTS[kind]
    values = ", ".join(value(3 * n) for n in range(length))
    for operator, is_in in [("IN", True), ("NOT IN", False)]:
        expected = [(-row,) for row in range(ROWS) if (row % 3 == 0) == is_in]
        sql = f"SELECT a FROM t WHERE {column} {operator} ({values}) ORDER BY a DESC"
        if (kind, operator, length) == ("tuples", "NOT IN", 100_000):
            # `NOT IN` compares rows field by field to handle NULLs, so it reaches the limit on such comparisons or on memory.
            with pytest.raises(adbc.Error, match="more than 200000 terms|needs more memory"):
                ask(connection, sql)
        else:
            assert ask(connection, sql) == expected


@pytest.mark.slow
@pytest.mark.seconds(5)
def test_pyarrow_takes_the_flight_of_a_long_text(server):
    info = server.client.get_flight_info(descriptor(f"SELECT length('{'x' * (2 << 20)}') AS n"))
    assert server.client.do_get(info.endpoints[0].ticket).read_all().to_pylist() == [{"n": 2 << 20}]


def test_filters_of_scans(server):
    for kind in ("negative numbers", "dates", "casts"):
        column, value = LISTS[kind]
        rows = server.scan("t", filter=f"{column} IN ({', '.join(value(3 * n) for n in range(4_000))})")
        assert sorted(rows["a"].to_pylist(), reverse=True) == [-row for row in range(0, ROWS, 3)]
    for condition, limit in [
        (f"a IN ({joined(' UNION ', 'SELECT 1, 1', 5_000)})", "at most 1500"),
        (f"a IN (1::{'STRUCT<a INT, b ' * 5_000}INT{'>' * 5_000})", "at most 1500"),
        (f"arrow_cast(a, '{'List(' * 200_000}') IS NULL", "invalid argument"),
    ]:
        with pytest.raises(pa.ArrowInvalid, match=limit):
            server.scan("t", filter=condition)


@pytest.mark.parametrize("length", LENGTHS)
def test_long_lists_of_parameters(connection, length):
    sql = f"SELECT count(*) FROM t WHERE a IN ({joined(', ', '?', length)})"
    assert ask(connection, sql, tuple(-3 * n for n in range(length))) == [(ROWS // 3,)]


@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.slow
@pytest.mark.seconds(15)
def test_long_values(connection, length):
    # Only the last row says that the fourth column has fractions, and what type the fifth has.
    rows = [(-n, f"it's ({n}), ü", day(n), n, None, n % 2 == 0) for n in range(length - 1)] + [(None, "", day(0), 0.5, "last", None)]

    def literal(value):
        if isinstance(value, str):
            return "'" + value.replace("'", "''") + "'"
        return f"DATE '{value}'" if isinstance(value, datetime.date) else "NULL" if value is None else str(value)

    values = "VALUES " + ", -- a row,\n".join(f"({', '.join(map(literal, row))})" for row in rows)
    assert ask(connection, values) == rows
    sql = f"WITH v (a, s, d, x, y, z) AS ({values}) SELECT count(*) FROM t JOIN v ON t.a = v.a AND t.d = v.d WHERE z AND b < ?"
    assert ask(connection, sql, (7,)) == [(ROWS // 2,)]


@pytest.mark.slow
@pytest.mark.seconds(10)
def test_long_values_mean_what_short_ones_do(connection):
    def outcome(row, last, count):
        try:
            with connection.cursor() as cursor:
                cursor.execute(f"SELECT * FROM (VALUES {joined(', ', row, count)}, {last}) v (a, b) ORDER BY a LIMIT 2")
                return cursor.fetch_arrow_table()
        except adbc.Error as error:
            return type(error)

    padding = f"/* {'.' * 300} */"
    for value, last in [
        ("upper('x') || #", "(-1, NULL)"),
        ("[#, 2]", "(-1, [])"),
        ("CAST(# AS DECIMAL(10, 2))", "(-1, 3)"),
        ("TIMESTAMP '2031-04-05 06:07:08'", "(-1, DATE '2000-01-01')"),
        ("INTERVAL '# days'", "(-1, NULL)"),
        ("now() = now()", "(-1, random() < 2)"),
        ("#", "(-1, 'no number')"),
        ("#", "(-1, 1 / 0)"),
        ("#", "(-1, 9223372036854775807 + 1)"),
        ("#", "(-1, 2, 3)"),
        ("#", "(-1, [1])"),
        ("#", "(-1, nothing)"),
    ]:
        assert outcome(f"(#, {value} {padding})", last, 300) == outcome(f"(#, {value})", last, 300), (value, last)


def chains(size):
    """Statements that programs generate, of some size each."""
    return [
        f"SELECT count(*) FROM t WHERE {joined(' OR ', 'a = -#', size)}",
        f"SELECT count(*) FROM t WHERE {joined(' OR ', '(a = -# AND b = 3)', size)}",
        f"SELECT count(*) FROM t WHERE {joined(' AND ', 'a + b <> -#', size)}",
        f"SELECT sum({joined(' + ', 'b', size)}) FROM t",
        f"SELECT sum(CASE {joined(' ', 'WHEN a = -# THEN # ', 2 * size)} END) FROM t",
        f"SELECT sum(x) FROM ({joined(' UNION ALL ', 'SELECT # AS x', size // 3)}) u",
    ]


def test_long_chains(connection, oracle):
    for sql in chains(210):
        assert ask(connection, sql) == oracle.execute(sql).fetchall(), sql[:80]


@pytest.mark.slow
@pytest.mark.seconds(30)
@pytest.mark.parametrize("chain", range(6))
def test_the_longest_chains_overflow_no_stack(connection, chain):
    size = 2_040
    reached = range(size)
    expected = [
        size,
        sum(row % 7 == 3 for row in reached),
        sum(row - row % 7 not in reached for row in range(ROWS)),
        size * sum(row % 7 for row in range(ROWS)),
        sum(range(ROWS)),
        sum(range(size // 3)),
    ]
    assert ask(connection, chains(size)[chain]) == [(expected[chain],)]


def test_what_is_too_deep_is_refused_with_its_limit(connection):
    def steps(step, count):
        tables = ", ".join(f"t{n + 1} AS ({step.replace('#', f't{n}')})" for n in range(count))
        return f"WITH t0 AS (SELECT a FROM t), {tables} SELECT * FROM t{count} WHERE a > 0"

    for sql, limit in [
        ("SELECT 1" + " " * (15 << 20), "15728640"),
        (f"SELECT {joined(' + ', '1', 2_050)}", "2048 levels"),
        (f"SELECT {joined('+', '1', 49_000)}", "2048 levels"),
        (f"SELECT {joined('+', '1', 49_000)} +", "Expected: an expression"),
        (f"SELECT 1{'::int' * 20_000}", "2048 levels"),
        (f"SELECT 1{' IS NULL' * 20_000}", "2048 levels"),
        (f"SELECT NULL::int{'[]' * 100}", "60 levels"),
        (steps("SELECT a + a AS a FROM #", 40), "100000 times"),
        (steps(f"SELECT a{' + 1' * 100} AS a FROM #", 26), "2500 levels"),
        (steps(f"SELECT a FROM # WHERE {' AND '.join(['true'] * 100)}", 41), "4000 levels"),
        ("SELECT * FROM flightcache_values('(1) UNION SELECT 2')", "rows of VALUES"),
    ]:
        with pytest.raises(adbc.Error, match=limit):
            ask(connection, sql)
    assert ask(connection, "SELECT 1") == [(1,)]


WIDE = [
    "SELECT * FROM wide ORDER BY 1",
    "SELECT * FROM wide WHERE col1 > 3 ORDER BY Col2 DESC LIMIT 3",
    f"SELECT {joined(', ', 'col#', COLUMNS)} FROM (SELECT * FROM wide) x WHERE col1 > 3 ORDER BY col0",
    "SELECT " + joined(", ", '"w"."Col#" AS "Col#"', COLUMNS) + ' FROM wide "w" ORDER BY "w"."Col5" LIMIT 4',
]


@pytest.mark.parametrize("sql", WIDE, ids=["all", "top", "subquery", "spelled out"])
def test_wide_tables(connection, oracle, sql):
    assert ask(connection, sql) == oracle.execute(sql).fetchall()
    # Planning a projection takes time that is quadratic in its columns.
    plans = ask(connection, f"EXPLAIN VERBOSE {sql}")
    assert plans[0][0] == "initial_logical_plan" and "Projection" not in plans[0][1]


@pytest.mark.parametrize(
    "sql",
    [
        "FROM wide ORDER BY ALL DESC FETCH FIRST 3 ROWS ONLY",
        "SELECT col3, * FROM wide ORDER BY 1",
        'SELECT * FROM (SELECT * FROM wide WHERE col0 < 5) w FULL JOIN (SELECT b AS "Col0", count(*) AS n FROM t GROUP BY b) c USING ("Col0") ORDER BY 1',
        "SELECT * EXCLUDE (col1), col1 + 1 AS next, row_number() OVER (ORDER BY col2) AS n FROM wide ORDER BY next",
        'SELECT * FROM wide a JOIN wide b ON a.col1 = b.col2 ORDER BY a."Col0"',
        "WITH w AS (SELECT * FROM wide ORDER BY col4 DESC) SELECT array_agg(col5) FROM w",
        "SELECT * FROM (SELECT * FROM wide EXCEPT ALL SELECT * FROM wide WHERE col0 > 3) ORDER BY col0",
    ],
)
@pytest.mark.quick("SELECT col3, *")
@pytest.mark.seconds(4)
def test_wide_tables_in_other_statements(connection, oracle, sql):
    assert ask(connection, sql) == oracle.execute(sql).fetchall()
