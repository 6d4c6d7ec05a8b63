"""Statements read only the fields that they use, whatever lies between the access and the scan. The rows are DuckDB's."""

import random
import re

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from beside_duckdb import pair, plain
from doors import rows_of
from putting import metric
from tenants import team

ROWS = 24
# The bytes of some values of the fields `big`, which no statement uses. A shorter gap between two chunks would be read with them.
BIG = 300_000
INNER = pa.struct([("a", pa.int64()), ("b", pa.string()), ("big", pa.binary())])
ITEM = pa.struct([("big", pa.binary()), ("x", pa.int64()), ("y", pa.string()), ("p", pa.struct([("q", pa.int64())])), ("kids", pa.list_(INNER))])
STRUCT = pa.struct([("big", pa.binary()), ("k", pa.int32()), ("f", pa.float64()), ("name", pa.string()), ("i", INNER), ("Zip", pa.int64())])
REQUIRED = pa.struct([pa.field("n", pa.int64(), nullable=False), pa.field("big", pa.binary(), nullable=False)])


def table(seed, struct=STRUCT):
    rng = random.Random(seed)

    def value(of, name="", is_nullable=True):
        if name == "big":
            return rng.randbytes(BIG if rng.random() < 0.15 else 1)
        if is_nullable and rng.random() < 0.2:
            return None
        if pa.types.is_struct(of):
            return {field.name: value(field.type, field.name, field.nullable) for field in of}
        if pa.types.is_list(of):
            return [value(of.value_type, "", of.value_field.nullable) for _ in range(rng.randrange(4))]
        return rng.choice("abc") if of == pa.string() else rng.randrange(5)

    types = {"k": pa.int64(), "s": struct, "l": pa.list_(ITEM), "r": REQUIRED, "rl": pa.list_(pa.field("element", REQUIRED, nullable=False))}
    types |= {"ll": pa.list_(pa.list_(INNER)), "m": pa.list_(pa.int64())}
    return pa.table({"id": range(ROWS)} | {name: pa.array([value(of) for _ in range(ROWS)], of) for name, of in types.items()})


# A statement, or ours and DuckDB's spelling of it.
NARROW = [
    "SELECT s.k, s.i.a, s['name'], s.zip, r.n FROM t",
    "SELECT upper(s.name), s.f + s.i.a, CASE WHEN s.k > 1 THEN s.i.b END FROM t",
    "SELECT s.k FROM t WHERE s.i.a BETWEEN 1 AND 3 AND s.name <> 'a'",
    "SELECT s.k FROM t WHERE regexp_matches(s.name, '[ab]') AND s.i.a > 0",
    "SELECT s.k FROM t WHERE s.i.a > 0 AND regexp_matches(s.name, '[ab]')",
    "SELECT s.name FROM t WHERE md5(id::VARCHAR) > '5'",
    "SELECT 12 / s.k FROM t WHERE s.k <> 0 AND 12 / s.k > 3 AND 12 % s.k = 0",
    "SELECT count(*) FROM t WHERE s.i.a IS NULL",
    "SELECT s.name FROM t ORDER BY s.f DESC, id LIMIT 5",
    "SELECT s.name FROM (SELECT * FROM t ORDER BY id DESC LIMIT 7 OFFSET 2) WHERE s.k > 0",
    "SELECT z.k, i.a FROM (SELECT s AS z, s.i AS i FROM t ORDER BY id LIMIT 9)",
    "WITH w AS (SELECT * FROM t WHERE s.k > 0) SELECT a.s.name, b.s.i.b FROM w a JOIN w b ON a.id = b.id + 1",
    "SELECT s.k, i.b FROM all_of_t WHERE i.a > 1",
    "SELECT s.k, sum(s.f), count(DISTINCT s.name), max(s.i.a) FILTER (WHERE s.f > 1) FROM t GROUP BY 1 HAVING min(s.i.a) < 4",
    "SELECT s.k, s.name, grouping(s.k), sum(s.f) FROM t GROUP BY ROLLUP (s.k, s.name)",
    "SELECT DISTINCT s.k, s.i.b FROM t",
    "SELECT DISTINCT ON (s.k) s.k, s.name FROM t ORDER BY s.k, id",
    "SELECT s.name, s.i.a, l[1].x FROM (SELECT DISTINCT ON (k) * FROM t ORDER BY k, id)",
    "SELECT first(s ORDER BY id).name, last(s ORDER BY id).i.a FROM t GROUP BY k",
    "SELECT sum(s.f) OVER (PARTITION BY s.k ORDER BY id), s.name FROM t",
    "SELECT s.name FROM (SELECT * FROM t QUALIFY row_number() OVER (PARTITION BY s.k ORDER BY id) = 1)",
    "SELECT id, before.k, before.i.a, s.f FROM (SELECT *, lag(s) OVER (ORDER BY id) AS before FROM t)",
    *(f"SELECT t.s.name, u.s.name, t.r.n, u.r.n FROM t {kind} JOIN u ON t.s.k = u.s.i.a AND t.s.f < u.s.f" for kind in ["INNER", "LEFT", "RIGHT", "FULL"]),
    *(f"SELECT t.s.name FROM t {kind} JOIN u ON t.s.k = u.s.k AND t.s.f < u.s.f" for kind in ["SEMI", "ANTI"]),
    "SELECT coalesce(u.s.k, -1), count(*) FROM t LEFT JOIN u ON t.id = u.id + 20 WHERE u.r.n IS NULL GROUP BY 1",
    "SELECT t.s.k, u.l[1].x FROM t, u WHERE t.s.f > u.s.f + 3",
    "SELECT a.s.k, b.s.k, c.s.k FROM t a JOIN t b ON a.id = b.s.k JOIN u c ON b.id = c.s.i.a ORDER BY c.s.k DESC, 1, 2 LIMIT 6",
    "SELECT t.s.name, u.id FROM t ASOF JOIN u ON t.s.k = u.s.k AND t.id >= u.id",
    "SELECT s.k, l[1].y FROM (SELECT * FROM t UNION ALL SELECT * FROM u) WHERE s.f > 1",
    "SELECT z.a FROM (SELECT s.i AS z FROM t UNION ALL SELECT ll[1][1] FROM u)",
    "SELECT s.k, s.name FROM (SELECT s FROM t UNION ALL SELECT s FROM wider)",
    "SELECT s.k FROM t INTERSECT SELECT s.i.a FROM u",
    "SELECT s.name FROM t WHERE s.f = (SELECT max(s.f) FROM u)",
    "SELECT s.name, s.k IN (SELECT s.i.a FROM u WHERE s.f > 2) FROM t",
    "SELECT s.name FROM t WHERE s.k NOT IN (SELECT s.i.a FROM u WHERE s.i.a > 2)",
    "SELECT id FROM t WHERE EXISTS (SELECT 1 FROM u WHERE u.s.k = t.s.k AND u.s.f > t.s.i.a)",
    "SELECT id, (SELECT max(u.s.f) FROM u WHERE u.s.k = t.s.k) FROM t",
    "WITH RECURSIVE w AS (SELECT s.k::BIGINT AS n FROM t WHERE id < 3 UNION ALL SELECT n + 1 + u.r.n FROM w JOIN u ON n = u.id) FROM w",
    "SELECT k, b.a FROM (SELECT unnest(s) FROM t) AS z(a, k, f, name, b, zip)",
    "SELECT l[1].x, l[-1].p.q, list_extract(l, k).y, l[2:3][1].x, list_reverse(l)[1].y FROM t",
    "SELECT l[1].kids[1].a, ll[1][2].b, rl[1].n FROM t",
    "SELECT id FROM t WHERE l[1].x > 1",
    "SELECT len(l), l IS NULL, len(ll[1]) FROM t WHERE len(rl) > 0",
    "SELECT l[1].y FROM t WHERE l IS NOT NULL",
    "SELECT id, e.x, e.p.q FROM (SELECT id, unnest(l) AS e FROM t) WHERE e.y <> 'a'",
    "SELECT e.x, n, s.k FROM t, UNNEST(l) WITH ORDINALITY AS z(e, n)",
    "SELECT id, e.y FROM t LEFT JOIN UNNEST(l) AS z(e) ON true",
    "SELECT a.x, b.n, c FROM (SELECT unnest(l) AS a, unnest(rl) AS b, unnest(m) AS c FROM t)",
    "SELECT count(*) FROM t, UNNEST(l) AS z(e)",
    "SELECT e.x, sum(kid.a) FROM t, UNNEST(l) AS z(e), UNNEST(e.kids) AS w(kid) GROUP BY 1",
    ("SELECT x, y FROM t, UNNEST(l) AS z(big, x, y, p, kids)", "SELECT e.x, e.y FROM t, UNNEST(l) AS z(e)"),
    ("SELECT e.a FROM (SELECT unnest(unnest(ll)) AS e FROM t)", "SELECT e.a FROM (SELECT unnest(flatten(ll)) AS e FROM t)"),
    "SELECT list_transform(l, e -> e.x), list_transform(l, e -> e.x + e.p.q + s.k + id), list_transform(l, e -> 1) FROM t",
    "SELECT list_transform(rl, e -> e.n) FROM t",
    "SELECT count(*) OVER (ORDER BY list_transform(l, e -> e.x + e.p.q)[1]), sum(s.i.a) OVER (ORDER BY s.f, id), l IS NULL FROM t",
    "SELECT list_transform(l, e -> e.x + id) FROM t WHERE md5(s.name || s.i.b || r.n::VARCHAR) > '3'",
    "SELECT list_transform(l, e -> list_transform(e.kids, kid -> kid.a + e.x)), list_transform(l, e -> list_transform(e.kids, e -> e.b)) FROM t",
    "SELECT list_filter(l, e -> e.x > 1)[1].y, len(list_filter(l, e -> e.y = 'a')) FROM t",
    "SELECT list_transform(list_filter(l, e -> e.x > s.k), e -> e.y) FROM t",
    "SELECT e.y FROM (SELECT unnest(list_filter(l, e -> e.x > 1)) AS e FROM t)",
    ("SELECT list_first(l, e -> e.x > 1).y FROM t", "SELECT list_filter(l, e -> e.x > 1)[1].y FROM t"),
    ("SELECT id FROM t WHERE list_any_match(l, e -> e.x > 2)", "SELECT id FROM t WHERE len(list_filter(l, e -> e.x > 2)) > 0"),
]
# These tell a NULL struct from a struct of NULLs, or use a struct otherwise whole.
WHOLE = [
    "SELECT s IS NULL, s.i IS NULL, s.k FROM t",
    "SELECT l[1] IS NULL, l[1].x FROM t",
    "SELECT e IS NULL, e.x FROM t, UNNEST(l) AS z(e)",
    "SELECT list_transform(l, e -> CASE WHEN e IS NULL THEN -1 ELSE e.x END) FROM t",
    "SELECT count(s), count(s.i), count(s.k) FROM t",
    "SELECT u.s IS NULL, u.s.k FROM t LEFT JOIN u ON t.id = u.id + 12",
    "SELECT z.a, count(*) FROM (SELECT s.i AS z FROM t) GROUP BY z",
    "SELECT coalesce(t.s, u.s).k FROM t JOIN u USING (id)",
    "SELECT id, (lag(s IGNORE NULLS) OVER (ORDER BY id)).k FROM t",
    "SELECT s, s.k, list_filter(l, e -> e.x > 1) FROM t",
    "SELECT id FROM t WHERE id < (SELECT max(u.s.k) FROM u WHERE u.s.k < t.s.k)",
    "WITH w AS MATERIALIZED (SELECT * FROM t ORDER BY id LIMIT 5) SELECT a.s.k, b.s.name FROM w a, w b",
    "SELECT t.s.name, u.s.name FROM t ASOF JOIN u ON t.s.k = u.s.k AND t.id >= u.id",
    # The parameter of a lambda hides no table.
    ("SELECT list_transform(m, t -> t + t.id) FROM t", "SELECT list_transform(m, e -> e + t.id) FROM t"),
]


def served(tmp_path_factory, nodes):
    wider = pa.struct([field.with_type(pa.int64()) if field.name == "k" else field for field in STRUCT])
    directory = tmp_path_factory.mktemp("fields")
    with pair(directory, {"t": table(1), "u": table(2), "wider": table(3, wider)}, nodes, row_group_rows=4) as both:
        both.url = f"file://{directory}/"
        for run in (both.table, both.duck.execute):
            run("CREATE VIEW all_of_t AS SELECT *, s.i AS i FROM t")
        yield both


@pytest.fixture(scope="module")
def one(tmp_path_factory):
    yield from served(tmp_path_factory, 1)


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    yield from served(tmp_path_factory, 3)


def check(both, statement):
    """Compares the rows with DuckDB's, and the names and types with those that were announced."""
    ours, theirs = (statement, statement) if isinstance(statement, str) else statement
    found = both.table(ours)
    right = both.theirs(re.sub(r"(\w+) ->", r"lambda \1:", theirs))
    assert sorted(map(plain, rows_of(found)), key=repr) == sorted(right, key=repr), ours
    with both.connection.cursor() as cursor:
        assert found.schema == cursor.adbc_execute_schema(ours)


def operators(both, sql):
    return dict(both.ours(f"EXPLAIN {sql}"))["physical_plan"]


def served_bytes(both, statement, tables):
    """Checks a statement, and returns the bytes that the store served for it. Only the footers and `id` of its tables were cached."""
    [server] = both.servers
    server.act("evict", {"url": both.url})
    for name in tables:
        server.scan(both.url + name, columns=["id"])
    before = metric(server, "store_bytes_total")
    check(both, statement)
    return metric(server, "store_bytes_total") - before


@pytest.mark.quick(every=2)
@pytest.mark.parametrize("statement", NARROW, ids=range(len(NARROW)))
def test_only_the_fields_that_are_used_are_read(one, statement):
    served = served_bytes(one, statement, ["t/", "u/", "wider/"])
    plan = operators(one, statement if isinstance(statement, str) else statement[0])
    projections = re.findall(r"DataSourceExec: .*?projection=\[(.*?)\], file_type", plan)
    whole = [item for items in projections for item in re.findall(r"(?:^|, )(s|l|r|rl|ll)(?:@\d+)?(?: as |,|$)", items)]
    assert projections and not whole, plan
    assert 0 < served < BIG, plan


@pytest.mark.parametrize("statement", WHOLE, ids=range(len(WHOLE)))
def test_a_struct_that_is_used_whole_stays_whole(one, statement):
    check(one, statement)


@pytest.mark.slow
@pytest.mark.parametrize("statement", NARROW, ids=range(len(NARROW)))
def test_other_nodes_run_their_part(three, statement):
    check(three, statement)


@pytest.mark.parametrize(
    ("sql", "at_scan"),
    [
        ("SELECT s.k, sum(s.f) FROM t GROUP BY 1", "aggregate=["),
        ("SELECT z.k, sum(z.i.a) FROM (SELECT s AS z FROM t WHERE s.name = 'a') GROUP BY 1", "aggregate=["),
        ("SELECT id FROM t WHERE s.i.a > 2", "predicate=get_field("),
        ("SELECT id FROM t WHERE md5(s.name) > '5' AND s.i.a > 2", "predicate=get_field("),
        ("SELECT s.name FROM t ORDER BY s.i.a LIMIT 2", "predicate=DynamicFilter"),
    ],
)
def test_rules_see_a_field_as_a_column(one, sql, at_scan):
    plan = operators(one, sql)
    assert any("DataSourceExec" in line and at_scan in line for line in plan.splitlines()), plan


@pytest.fixture(scope="module")
def variants(one):
    """The table `v`, shredded by DuckDB. `v.n` is a number in the rows with `is_number`, which are those with an even `id`."""
    path = one.url.removeprefix("file://") + "v.parquet"
    one.duck.execute(f"""
        CREATE TABLE v AS SELECT i AS id, i % 2 = 0 AS is_number, CASE WHEN i % 2 = 0
            THEN {{'n': i, 'name': 'a', 'big': big}}::VARIANT ELSE {{'n': 'none', 'name': 'b', 'big': big}}::VARIANT END AS v
        FROM (SELECT i, string_agg(md5((i * 10000 + j)::VARCHAR), '') AS big FROM range(8) a(i), range(5000) b(j) GROUP BY i) ORDER BY i;
        COPY v TO '{path}'""")
    one.table(f"CREATE EXTERNAL TABLE v STORED AS PARQUET LOCATION '{one.url}v.parquet'")
    return one


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT sum(v.n::INT) FROM v WHERE is_number",
        "SELECT v.n::INT FROM v WHERE md5(v.name::VARCHAR) = md5('a')",
        "SELECT id FROM v WHERE md5(is_number::VARCHAR) = md5('true') AND v.n::INT > 2",
        "SELECT CASE WHEN is_number THEN v.n::INT END, coalesce(CASE WHEN NOT is_number THEN 0 END, v.n::INT) FROM v",
        "SELECT sum(CASE WHEN is_number THEN v.n::INT END) FROM v",
        "SELECT x.v.n::INT, x.v.name::VARCHAR FROM v x JOIN t ON x.id = t.id * 2",
        "SELECT x.v.n::INT FROM t LEFT JOIN v x ON x.id = t.id * 2",
        "SELECT v.n::INT FROM (SELECT * FROM v ORDER BY is_number DESC LIMIT 4)",
        "SELECT v.n::INT FROM (SELECT * FROM v QUALIFY rank() OVER (ORDER BY is_number DESC) = 1)",
        "SELECT v.n::INT FROM (SELECT * FROM v WHERE id = 2 UNION ALL SELECT * FROM v WHERE id = 4)",
    ],
)
def test_the_path_of_a_variant_goes_ahead_of_a_cast_that_may_fail(variants, sql):
    # DuckDB itself casts too early.
    theirs = re.sub(r"([\w.]+)::INT", r"TRY_CAST(\1 AS INT)", sql)
    assert served_bytes(variants, (sql, theirs), ["t/", "v.parquet"]) < BIG, operators(variants, sql)


def test_fields_pass_the_barrier_of_a_granted_view(tmp_path):
    with team(tmp_path) as lake:
        rows = table(1)
        pq.write_table(rows, tmp_path / "lake/nested.parquet")
        lake.grant("some", f"SELECT * FROM '{lake.lake}nested.parquet' WHERE s.k > 0")
        visible = [row for row in rows.to_pylist() if row["s"] and row["s"]["k"]]
        sql = "SELECT id, s.name, l[1].x FROM some WHERE 12 / s.k > 0 ORDER BY id"
        right = [(row["id"], row["s"]["name"], ((row["l"] or [None])[0] or {}).get("x")) for row in visible]
        lake.user("acme").rows("SELECT max(id) FROM some")
        [before] = lake.user("admin").act("stats")
        assert lake.user("acme").rows(sql) == right
        [after] = lake.user("admin").act("stats")
        assert 0 < after["store_bytes"] - before["store_bytes"] < BIG
