"""The clauses that analysts bring give DuckDB's results through a server, on one node and on two."""

import datetime
import decimal
import random
import re

import adbc_driver_flightsql.dbapi as adbc
import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import ERRORS, comparable, rows_of, until
from formats.clients import serving

ROWS = 20_000
HEADING = b"flightcache.heading"


def tables():
    noise = random.Random(1)
    return {
        "t": {"a": [1, 2, 2, 3, None], "b": [10, 20, 20, 5, 7], "s": ["x", "y", "y", None, "z"]},
        "u": {"a": [2, 3, 4], "c": [1, 2, 3]},
        "lists": {"Id": [1, 2, 3, 4], "Tags": [["p", "q"], [], None, ["q", None]], "points": [[{"x": 1, "y": 2}], None, [], [{"x": 3, "y": 4}]]},
        # Its noise makes it large enough to run on all nodes.
        "big": {
            "i": [row * 7_919 % ROWS for row in range(ROWS)],
            "k": [row % 7 for row in range(ROWS)],
            "l": [list(range(row % 3)) for row in range(ROWS)],
            "noise": [noise.randbytes(80) for _ in range(ROWS)],
        },
        "kinds": {
            "whole": [1, 2, None, 7],
            "real": [1.5, None, 2.25, -3.0],
            "money": [decimal.Decimal(cents) / 100 for cents in (150, 275, 399, 1)],
            "day": [datetime.date(2024, 1, day) for day in (1, 2, 9, 4)],
            "time": [datetime.datetime(2024, 1, day, 3) for day in (1, 2, 9, 4)],
            "flag": [True, False, True, None],
            "text": ["b", "a", None, None],
        },
        "parts/day=1/a b%20.parquet": {"id": [1, 2], "v": ["p", "q"]},
        "parts/day=2/b.parquet": {"id": [3], "v": ["r"], "extra": [0.5]},
    }


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    lake = tmp_path_factory.mktemp("dialect")
    for name, columns in tables().items():
        path = lake / (name if "." in name else f"{name}.parquet")
        path.parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.table(columns), path, row_group_size=2_000)
    return lake


def duckdb_over(lake):
    duck = duckdb.connect()
    duck.execute("SET default_null_order = 'nulls_last_on_asc_first_on_desc'")
    for path in lake.glob("*.parquet"):
        duck.execute(f"CREATE VIEW {path.stem} AS FROM '{path}'")
    return duck


@pytest.fixture(scope="module")
def duck(lake):
    return duckdb_over(lake)


def serve(lake, nodes):
    config = lake.parent / "dialect.toml"
    config.write_text("[tables]\n" + "".join(f'{path.stem} = "file://{path}"\n' for path in lake.glob("*.parquet")))
    return serving(nodes, "--source", f"file://{lake}/", "--config", config, env={"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"})


@pytest.fixture(scope="module")
def clients(lake):
    with serve(lake, 1) as clients:
        yield clients


SAME = [
    "FROM t",
    "FROM t SELECT a, sum(b) AS total WHERE b > 5 GROUP BY ALL ORDER BY ALL DESC",
    "WITH x AS (FROM u WHERE c > 1) FROM t WHERE a IN (FROM x SELECT a) AND b < (FROM t SELECT max(b))",
    "FROM u UNION ALL BY NAME FROM t ORDER BY ALL",
    "TABLE u",
    "FROM lists l ORDER BY l.id DESC",
    "SELECT * EXCLUDE (b), -b AS negative FROM t ORDER BY ALL DESC",
    "SELECT i FROM big ORDER BY i OFFSET 3 ROWS FETCH FIRST 2 ROWS ONLY",
    "SELECT * REPLACE (a + 1 AS a) FROM u",
    "SELECT * RENAME (a AS z) FROM u",
    "SELECT * ILIKE '%S' FROM lists",
    "SELECT a ISNULL AS missing, 1_000 AS n FROM t WHERE b IS DISTINCT FROM 20 AND b < 9",
    "SELECT DISTINCT ON (1) a, b FROM t ORDER BY 1, 2",
    "SELECT a, count(*) AS n FROM t GROUP BY ROLLUP (1)",
    "SELECT b, sum(b) OVER (w ORDER BY b) AS total FROM t WINDOW w AS (PARTITION BY a) QUALIFY count(*) OVER w = 1",
    "SELECT a FROM t EXCEPT ALL SELECT a FROM u",
    "SELECT k FROM big INTERSECT ALL SELECT a FROM t",
    # Merged columns.
    "FROM t FULL JOIN u USING (a)",
    "FROM u LEFT JOIN t USING (a)",
    "FROM u JOIN t USING (a)",
    "SELECT a, count(b) AS n FROM t NATURAL RIGHT JOIN u GROUP BY a ORDER BY a + 1",
    "SELECT a, t.a, u.a, v.c FROM t FULL JOIN u USING (a) FULL JOIN u AS v USING (a) WHERE a <> 2",
    "FROM t SEMI JOIN u USING (a)",
    # The order of a subquery.
    "FROM (SELECT i FROM big ORDER BY i DESC) LIMIT 3",
    "SELECT k, (array_agg(i))[1:3] AS top FROM (FROM big ORDER BY i DESC) GROUP BY k",
    "SELECT string_agg(s, ',') AS joined FROM (SELECT s FROM t ORDER BY b DESC)",
    "SELECT i, row_number() OVER () AS place FROM (SELECT i FROM big ORDER BY i DESC) ORDER BY i LIMIT 3",
    # Common table expressions, and subqueries that begin with a parenthesis.
    "WITH x AS MATERIALIZED (FROM u), y(n) AS NOT MATERIALIZED (SELECT a FROM x) FROM x JOIN y ON a = n + 1 ORDER BY a DESC",
    "WITH RECURSIVE x AS MATERIALIZED (SELECT 1 AS n UNION ALL SELECT n + 1 FROM x WHERE n < 3) SELECT n, n FROM x",
    "WITH x AS MATERIALIZED (SELECT a, random() AS r FROM u) SELECT a FROM x AS x WHERE r < 1",
    "WITH x AS MATERIALIZED (FROM big ORDER BY i LIMIT 3) SELECT i FROM x WHERE i < (SELECT max(i) FROM x)",
    "WITH x AS MATERIALIZED (SELECT random() r FROM t) SELECT count(*) = (SELECT count(*) FROM t) AS same FROM x JOIN x y USING (r)",
    "WITH x AS MATERIALIZED (FROM big USING SAMPLE 2), y AS (FROM x) SELECT count(*) AS n FROM y WHERE i IN (SELECT i FROM y)",
    "WITH RECURSIVE x AS MATERIALIZED (SELECT random() r), y AS (SELECT r FROM x UNION SELECT x.r FROM x, y) SELECT count(*) AS n FROM y",
    "SELECT -a AS a FROM t ORDER BY t.a DESC LIMIT 2",
    "SELECT n FROM (SELECT a FROM u) AS materialized (n)",
    "FROM t WHERE b > ALL ((SELECT a FROM u) UNION (SELECT 7))",
    "FROM t WHERE a = ANY (((FROM u SELECT a) EXCEPT (SELECT 3)) UNION ALL SELECT 1) AND a < SOME (VALUES (2), (3))",
    "FROM t WHERE a >= ALL ((SELECT a FROM u) ORDER BY a LIMIT 2)",
    "FROM t WHERE a IN ((SELECT 1) UNION (SELECT 3)) AND EXISTS ((SELECT 1) INTERSECT (SELECT c FROM u))",
    "SELECT ((SELECT 2) INTERSECT (SELECT a FROM u)) AS n, list((SELECT 1) ORDER BY a) AS ones FROM u",
    # The nearest row.
    "FROM t ASOF JOIN u USING (a)",
    "SELECT z.a, c FROM (t AS z ASOF LEFT OUTER JOIN u ON z.a > u.a) JOIN lists ON id = 1",
    "SELECT x.k, count(y.i) AS n, sum(x.i - y.i)::BIGINT AS gaps, max(y.noise) AS m FROM big x ASOF LEFT JOIN big y ON x.k = y.k AND x.i > y.i GROUP BY ALL",
    # Lists.
    "SELECT id, tag FROM lists CROSS JOIN UNNEST(tags) AS u(tag)",
    "SELECT * FROM lists, UNNEST(tags) WITH ORDINALITY",
    "SELECT l.id, u.* FROM lists l LEFT JOIN LATERAL UNNEST(l.tags) WITH ORDINALITY AS u(tag, n) ON true",
    "SELECT id, p.x + p.y AS total, tag FROM lists, UNNEST(points) AS s(p), LATERAL (SELECT unnest(tags) AS tag) AS r",
    "SELECT x, c, sum(i)::BIGINT AS total, count(DISTINCT noise) AS n FROM big CROSS JOIN UNNEST(l) AS e(x) JOIN u ON a = x + 2 WHERE k < 3 GROUP BY ALL",
    # Names that repeat.
    "SELECT a, a FROM t",
    "SELECT a AS x, b AS x FROM t",
    "FROM t JOIN u ON t.a = u.a",
    "SELECT *, c, u.* FROM u ORDER BY c DESC",
    "SELECT k, k, count(*) AS n, count(*) AS n FROM big GROUP BY 1, 2 ORDER BY k",
    "FROM (SELECT a, b FROM t) JOIN (SELECT a, b FROM t) USING (a)",
    "SELECT k, max(i::TEXT) AS x, max(i) AS y, count(DISTINCT i) AS m, count(DISTINCT i::BOOLEAN) AS n FROM big GROUP BY k",
    "SELECT id, id FROM lists UNION SELECT a, a FROM u",
    # Files.
    "SELECT id, v, day FROM read_parquet('{lake}/parts/*/*.parquet', union_by_name = true, hive_partitioning = 1)",
    "FROM read_parquet(['{lake}/t.parquet', '{lake}/u.parquet', '{lake}/t.parquet'], union_by_name = true, filename = true)",
    "SELECT filename, ID FROM read_parquet('{lake}/parts/*/*.parquet', filename = true) WHERE id > 1",
    "SELECT id FROM read_parquet('{lake}/parts/*/*.parquet', filename = 'f') WHERE f LIKE '%/b.parquet' OR id = 1",
    "SELECT filename FROM read_parquet('{lake}/parts/*/*.parquet', filename = true) WHERE id > 99",
    "SELECT filename, id FROM read_parquet('{lake}/parts/*/*.parquet', filename = true) ORDER BY filename DESC, id LIMIT 2",
    "SELECT filename, k, count(*) AS n, max(noise) AS m FROM read_parquet('{lake}/big.parquet', filename := true) GROUP BY ALL",
    "SELECT filename, count(*) AS n, sum(i)::BIGINT AS total FROM read_parquet('{lake}/big.parquet', filename = true) r JOIN u ON r.k = u.a GROUP BY ALL",
    "SELECT x.id FROM read_parquet('{lake}/parts/*/*.parquet', filename = true) x "
    "JOIN parquet_scan('{lake}/parts/day=2/b.parquet', filename = true) y USING (filename)",
    # Samples of a known size.
    "SELECT count(DISTINCT i) AS n, count(DISTINCT noise) AS m FROM big TABLESAMPLE 100",
    "PIVOT (SELECT k, i // 5000 AS g, noise FROM big) ON k IN (0, 1) USING count(DISTINCT noise) AS n, count(*) GROUP BY g",
    "SELECT name, max(value) AS most, max(noise) AS noise FROM (UNPIVOT big ON i, k) GROUP BY ALL",
    "SELECT count(*) AS n FROM big, u USING SAMPLE reservoir(50 ROWS)",
    "SELECT count(*) AS n FROM big AS b TABLESAMPLE BERNOULLI (100 PERCENT)",
]


def fault(execute, duck, lake, statement):
    statement = statement.replace("{lake}", f"file://{lake}")
    expected = duck.sql(statement).to_arrow_table()
    try:
        found = execute(statement)
    except ERRORS as error:
        return f"{statement}: {error}"
    is_ordered = re.search(r"(ORDER BY|LIMIT)[^()]*$", statement)
    order = list if is_ordered else lambda rows: sorted(rows, key=repr)
    # DuckDB names a local file by its path.
    ours = [tuple(value.removeprefix("file://") if isinstance(value, str) else value for value in row) for row in rows_of(found)]
    rows = [order(ours), order(rows_of(expected))]
    is_same = found.column_names == duck.sql(statement).columns and comparable(rows[0]) == comparable(rows[1])
    return None if is_same else f"{statement}: {found.column_names} {rows[0][:9]}, not {expected.column_names} {rows[1][:9]}"


def check(execute, duck, lake, statements):
    faults = [fault(execute, duck, lake, statement) for statement in statements]
    assert not any(faults), "\n".join(filter(None, faults))


def test_results_and_names_are_those_of_duckdb(clients, duck, lake):
    check(clients.doors.execute, duck, lake, SAME)


@pytest.mark.slow
@pytest.mark.seconds(5)
def test_so_they_are_over_wide_tables(tmp_path):
    """Select lists of 64 columns or more take another way through the planner."""
    for name in ("t", "u"):
        columns = tables()[name]
        padding = {f"{name}{at}": columns["a"] for at in range(64)}
        pq.write_table(pa.table(columns | padding), tmp_path / f"{name}.parquet")
    statements = [statement for statement in SAME if not re.search("big|lists|parts", statement)]
    with serve(tmp_path, 1) as clients:
        check(clients.doors.execute, duckdb_over(tmp_path), tmp_path, statements)


def test_so_they_are_in_stages(duck, lake):
    with serve(lake, 2) as clients:
        until(lambda: "Stage" in str(clients.sql("EXPLAIN SELECT k, max(noise) FROM big GROUP BY k")), "both nodes run statements")
        check(clients.doors.execute, duck, lake, [statement for statement in SAME if "big" in statement])


def test_an_asof_join_compares_no_pairs(clients):
    sides = "range(100000) l(n) ASOF JOIN range(0, 100000, 2) r(n) ON l.n >= r.n"
    assert "Join" not in clients.sql(f"EXPLAIN FROM {sides}")[-1][1]
    assert clients.sql(f"SELECT sum(l.n - r.n) FROM {sides}") == [(50_000,)]


def test_views_have_the_same_dialect(clients, duck):
    query = "FROM lists, UNNEST(tags) AS u(tag) SELECT id, tag ORDER BY ALL DESC FETCH FIRST 3 ROWS ONLY"
    clients.sql(f"CREATE VIEW tagged AS {query}")
    assert clients.sql("FROM tagged") == duck.sql(query).fetchall()


def test_parameters_keep_their_order(clients):
    with clients.doors.connection.cursor() as cursor:
        cursor.execute("FROM u JOIN t ON t.a = u.a + ? SELECT c * ?, c, c ORDER BY ALL FETCH FIRST ? ROWS ONLY", (1, 10, 5))
        assert rows_of(cursor.fetch_arrow_table()) == [(10, 1, 1)]
        cursor.execute("SELECT a FROM t ORDER BY a FETCH FIRST ? ROWS WITH TIES", (2,))
        assert rows_of(cursor.fetch_arrow_table()) == [(1,), (2,), (2,)]


@pytest.mark.parametrize("dialect", ["flightcache", "postgres"])
def test_surplus_values_for_question_marks_are_refused(clients, dialect):
    options = {"adbc.flight.sql.rpc.with_cookie_middleware": "true"}
    with adbc.connect(clients.doors.server.uri, db_kwargs=options, autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute(f"SET dialect = '{dialect}'")
        # The valid statement comes first, so that its plan is cached.
        cursor.execute("SELECT '?' FROM t WHERE a IN (?)", (1,))
        assert rows_of(cursor.fetch_arrow_table()) == [("?",)]
        with pytest.raises(adbc.Error, match="has 1 parameter, but 3 values"):
            cursor.execute("SELECT '?' FROM t WHERE a IN (?)", (1, 2, 3))
        cursor.execute("SELECT '?' FROM t WHERE a IN ($2)", (0, 1, 2))
        assert rows_of(cursor.fetch_arrow_table()) == [("?",)]


@pytest.mark.parametrize("table", ["kinds", "'{lake}/kinds.parquet'", "SELECT * FROM kinds WHERE whole > 99"])
def test_summarize(clients, duck, lake, table):
    statement = f"SUMMARIZE {table}".format(lake=f"file://{lake}")
    found = clients.doors.execute(statement)
    expected = duck.sql(statement).to_arrow_table()
    assert [(field.name, field.type) for field in found.schema] == [(field.name, field.type) for field in expected.schema]
    for ours, theirs in zip(found.to_pylist(), expected.to_pylist(), strict=True):
        for name, value in theirs.items():
            if name.startswith("q"):
                # Each estimates them in its own way.
                assert (ours[name] is None) == (value is None), (name, ours)
            elif name in ("avg", "std") and theirs["std"]:
                assert float(ours[name]) == pytest.approx(float(value)), (name, ours)
            else:
                assert ours[name] == value, (name, ours)


def test_summarize_estimates_closely_and_takes_any_type(clients):
    [(distinct, *quartiles)] = clients.sql("SELECT approx_unique, q25, q50, q75 FROM (SUMMARIZE big) WHERE column_name = 'i'")
    assert [distinct, *map(int, quartiles)] == pytest.approx([ROWS, ROWS / 4, ROWS / 2, ROWS * 3 / 4], rel=0.03)
    types = ["Float16", "Float32", "UInt64", "Int8", "Date64", "Time32(s)", "Time64(ns)", "Duration(ms)", 'Timestamp(s, "UTC")', "Decimal256(50, 2)"]
    columns = [f"arrow_cast(arrow_cast(value, '{'Int32' if '32(' in name else 'Int64'}'), '{name}')" for name in types]
    columns += ["NULL", "[value]", "{'f': value}", "MAP {'f': value}", "'nan'::DOUBLE", "INTERVAL '1 day'", "arrow_cast('a', 'Dictionary(Int32, Utf8)')"]
    columns += ["arrow_cast(X'ff00', 'FixedSizeBinary(2)')", "X'ff'"]
    query = "SELECT " + ", ".join(f"{column} AS c{at}" for at, column in enumerate(columns)) + " FROM range(3)"
    assert clients.sql(f"SELECT column_name, count FROM (SUMMARIZE {query})") == [(f"c{at}", 3) for at in range(len(columns))]


def test_a_sample_is_drawn_anew_from_the_rows_of_its_place(clients):
    # All bounds are more than seven standard deviations wide.
    answers = {clients.sql("SELECT count(*), sum(i) FROM big TABLESAMPLE SYSTEM (10)")[0] for _ in range(3)}
    assert len(answers) > 1
    assert all(1_700 < count < 2_300 for count, _ in answers)
    [(before_where,)] = clients.sql(f"SELECT count(*) FROM big WHERE i < {ROWS // 2} USING SAMPLE 1000")
    assert 380 < before_where < 620
    # A sample of either side would keep or lose all three rows of an `i`.
    [(single,)] = clients.sql("SELECT count(*) FROM (SELECT i FROM big, u GROUP BY i HAVING count(*) = 1 USING SAMPLE 50%)")
    assert 7_000 < single < 8_000
    assert clients.sql("SELECT DISTINCT n FROM (SELECT i % 100, count(*) AS n FROM big GROUP BY 1) TABLESAMPLE 50%") == [(ROWS // 100,)]


def test_filters_and_columns_reach_the_scan(clients, lake):
    for table in (
        f"read_parquet('file://{lake}/big.parquet', filename = true)",
        "big, UNNEST(l) AS u(filename)",
        "(SELECT *, 1 AS filename FROM big TABLESAMPLE 50%)",
    ):
        [scan] = [line for line in clients.sql(f"EXPLAIN SELECT i, filename FROM {table} WHERE k = 3")[-1][1].splitlines() if "flightcache," in line]
        assert re.search(r"predicate=k@\d+ = 3", scan), scan
        assert "noise" not in scan


def test_unnamed_columns_keep_their_names_and_carry_what_was_typed(clients):
    def headings(statement):
        return [(field.name, (field.metadata or {}).get(HEADING)) for field in clients.doors.execute(statement).schema]

    assert headings("SELECT 1, 1, a+1, a, CAST(a AS TEXT), 2 AS x FROM u") == [
        ("Int64(1)", b"1"),
        ("Int64(1)", b"1"),
        ("a + Int64(1)", b"a+1"),
        ("a", None),
        ("a", b"CAST(a AS TEXT)"),
        ("x", None),
    ]
    # The second time, the plan and the answer come from their caches.
    for _ in range(2):
        assert headings("FROM u SELECT sum(a), sum(a), max(c)  /* most */ * 2") == [("sum(a)", None), ("sum(a)", None), ("max(c) * Int64(2)", b"max(c) * 2")]


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("SELECT a FROM t PREWHERE a > 1", "NOT_IMPLEMENTED.*PREWHERE"),
        ("EXPLAIN SELECT a FROM t FOR UPDATE", "NOT_IMPLEMENTED.*FOR UPDATE"),
        ("CREATE VIEW v AS SELECT a FROM t WITH (NOLOCK)", "hint is not supported"),
        ("SELECT id FROM lists TABLESAMPLE BERNOULLI (5) REPEATABLE (1)", "NOT_IMPLEMENTED.*REPEATABLE"),
        ("SELECT abs(a) FILTER (WHERE a > 1) FROM t", "INVALID_ARGUMENT.*abs does not take FILTER"),
        ("FROM t ASOF JOIN u ON t.a = u.a", "INVALID_ARGUMENT.*exactly one"),
        ("FROM t ASOF JOIN u ON t.a > u.a AND b < c", "INVALID_ARGUMENT.*exactly one"),
        ("FROM t ASOF JOIN u ON t.a > u.a AND b <> c", "NOT_IMPLEMENTED.*in an ASOF JOIN"),
        ("FROM t ASOF JOIN u ON t.a - u.a > b", "NOT_IMPLEMENTED.*both sides"),
        ("FROM t ASOF FULL JOIN u USING (a)", "NOT_IMPLEMENTED.*INNER or LEFT"),
        ("SELECT (1, 2) < (1, 2, 3)", "INVALID_ARGUMENT.*2 values"),
        ("SELECT (random(), 2) < (1, 2)", "NOT_IMPLEMENTED.*random"),
        ("SELECT " + "(" * 18 + "true" + ", 1) < (true, 2)" * 18, "INVALID_ARGUMENT.*200000 terms"),
        ("FROM read_parquet('{lake}/t.parquet', file_row_number = true)", "NOT_IMPLEMENTED.*file_row_number"),
        ("FROM read_parquet(['{lake}/t.parquet', '{lake}/none.parquet'])", "NOT_FOUND.*none.parquet"),
        ("FROM read_parquet(['{lake}/t.parquet', '{lake}-beside/t.parquet'], filename = true)", "UNAUTHORIZED.*beside"),
    ],
)
def test_refusals_name_their_cause(clients, lake, statement, message):
    with pytest.raises(ERRORS, match=message):
        clients.sql(statement.format(lake=f"file://{lake}"))
