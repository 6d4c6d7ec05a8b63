"""Subqueries of every form, at every place, give DuckDB's rows on one node and on three."""

import pytest
from beside_duckdb import pair
from doors import ERRORS

TABLES = {
    "t": {"id": [1, 2, 3, 4, 5, 6, 7], "k": [1, 1, 2, None, 3, None, 9], "v": [10, 20, 20, 5, None, None, 7], "s": ["1", "01", "b", None, "c", "a", ""]},
    "u": {"id": [1, 2, 3, 4, 5, 6], "k": [1, 2, 2, None, 4, 1], "w": [10, None, 30, 20, 5, 10]},
    "many": {"k": [row % 40 for row in range(300)], "x": [1 / (row + 3) for row in range(300)]},
}
# Each has one column.
ROWS = [
    "SELECT w FROM u",
    "SELECT w FROM u WHERE w IS NOT NULL",
    "SELECT w FROM u WHERE id > 9",
    "SELECT v FROM t",
    "SELECT w FROM u WHERE u.k = t.k",
    "SELECT w FROM u WHERE u.k < t.k",
    "SELECT w FROM u WHERE u.k IS NOT DISTINCT FROM t.k",
    "SELECT w FROM u WHERE u.k = t.k OR u.id = t.id",
    "SELECT w FROM u WHERE t.k > 1",
    "SELECT w + t.k FROM u",
    "SELECT t.v WHERE t.k IS NULL",
    "SELECT DISTINCT w FROM u WHERE u.k <= t.k",
    "SELECT DISTINCT ON (k) w FROM u WHERE u.id >= t.id ORDER BY k, id",
    "SELECT count(*) * 10 FROM u WHERE u.k = t.k",
    "SELECT count(*) * 10 FROM u WHERE u.k <> t.k HAVING count(*) < 4",
    "SELECT max(w - t.k) + t.k FROM u WHERE u.id < t.id",
    "SELECT sum(w) FROM u WHERE u.id <= t.id GROUP BY k",
    "SELECT sum(w) FROM u WHERE u.k = t.k GROUP BY GROUPING SETS ((id), (k))",
    "SELECT n * 10 FROM (SELECT count(*) AS n FROM u WHERE u.k = t.k) c, range(2)",
    "SELECT w FROM u WHERE u.k = t.k ORDER BY id DESC LIMIT 1",
    "SELECT w FROM u ORDER BY abs(u.id - t.id), id LIMIT 2 OFFSET 1",
    "SELECT 10 * rank() OVER (ORDER BY w) FROM u WHERE u.k = t.k",
    "SELECT sum(t.k + w) OVER (PARTITION BY u.k) FROM u WHERE u.id > t.id",
    "SELECT w FROM u WHERE u.k = t.k UNION ALL SELECT t.id + 3",
    "SELECT w FROM u WHERE u.k >= t.k EXCEPT SELECT w FROM u WHERE u.id = t.id",
    "SELECT w FROM u INTERSECT SELECT t.v",
    "SELECT b.w FROM u a JOIN u b ON a.k = b.k AND a.id = t.id",
    "SELECT b.w FROM u a LEFT JOIN u b ON a.k = b.k AND b.id > t.id WHERE a.k = t.k",
    "SELECT a.w FROM (SELECT * FROM u WHERE k = t.k) a RIGHT JOIN u b ON a.id = b.id",
    "SELECT coalesce(a.w, b.w) FROM (SELECT * FROM u WHERE k = t.k) a FULL JOIN (SELECT * FROM u WHERE id = t.id) b ON a.id = b.id",
    "SELECT w FROM u WHERE EXISTS (SELECT 1 FROM u z WHERE z.k = u.k AND z.id = t.id)",
    "SELECT (SELECT max(z.w) FROM u z WHERE z.id < u.id AND z.k <> t.k) FROM u WHERE u.k = t.k",
    "SELECT w FROM u WHERE u.k NOT IN (SELECT t.k FROM t WHERE t.id = u.id) AND u.id > t.id",
    "SELECT c FROM (VALUES (t.v), (t.id + 3)) x(c)",
]
FORMS = [
    "SELECT id, EXISTS ({}) FROM t",
    "SELECT id FROM t WHERE EXISTS ({})",
    "SELECT id FROM t WHERE NOT EXISTS ({})",
    "SELECT id, v IN ({}) FROM t",
    "SELECT id FROM t WHERE v IN ({})",
    "SELECT id FROM t WHERE v NOT IN ({})",
    "SELECT id FROM t WHERE v NOT IN ({}) OR id = 1",
    "SELECT id, v > ANY ({}) FROM t",
    "SELECT id FROM t WHERE v >= ALL ({})",
    "SELECT id, v = ALL ({}) FROM t",
    "SELECT id, (SELECT min(c) FROM ({}) x(c)) FROM t",
    "SELECT id, (SELECT c FROM ({}) x(c) ORDER BY c LIMIT 1) FROM t",
    "SELECT id, c FROM t, LATERAL ({}) x(c)",
    "SELECT id, c FROM t LEFT JOIN LATERAL ({}) x(c) ON c > 10",
]
COUNT = "(SELECT count(*) FROM u WHERE u.k < t.k)"
MATCHES = "EXISTS (SELECT 1 FROM u WHERE u.k = t.k)"
PLACES = [
    f"SELECT id, CASE WHEN {MATCHES} THEN {COUNT} WHEN v IN (SELECT w FROM u) THEN -1 END FROM t",
    f"SELECT {COUNT}, {MATCHES}, count(*) FROM t GROUP BY 1, 2",
    f"SELECT {MATCHES} AS m, sum(v) FROM t GROUP BY ROLLUP (m)",
    f"SELECT sum({COUNT}), count(*) FILTER (WHERE {MATCHES}) FROM t",
    f"SELECT sum(CASE WHEN {MATCHES} THEN 1 END), sum(CASE WHEN EXISTS (SELECT 1 FROM u WHERE u.id = t.v) THEN 1 END) FROM t",
    f"SELECT {MATCHES}, EXISTS (SELECT 1 FROM u WHERE u.id = t.v), k IN (SELECT k FROM u), k IN (SELECT w FROM u) FROM t",
    f"SELECT k, {COUNT} FROM t GROUP BY k HAVING count(*) > {COUNT} OR {MATCHES}",
    f"SELECT id, sum({COUNT}) OVER (PARTITION BY {MATCHES} ORDER BY id) FROM t",
    "SELECT k FROM t GROUP BY ROLLUP (k) HAVING grouping(k) > ANY (SELECT 0 FROM u WHERE u.k = t.k) OR grouping(k) = 1",
    "SELECT sum((SELECT count(*) FROM u WHERE u.k = t.k)), sum((SELECT count(*) FROM u WHERE u.id < t.id)) FROM t",
    f"SELECT id FROM t QUALIFY row_number() OVER (ORDER BY id) > {COUNT}",
    f"SELECT DISTINCT ON ({COUNT}) id FROM t ORDER BY {COUNT}, id",
    f"SELECT id FROM t ORDER BY {COUNT} DESC, v IN (SELECT w FROM u), id LIMIT 4",
    f"SELECT id AS mark FROM (SELECT id, k, 1 AS mark FROM t) t WHERE {MATCHES} OR mark = 2",
    *(f"SELECT t.id, z.id FROM t {kind} JOIN u z ON z.k = t.k AND z.id > {COUNT} AND z.w IN (SELECT v FROM t)" for kind in ("", "LEFT", "RIGHT", "FULL")),
    "SELECT t.id, z.id FROM t JOIN u z ON z.id = (SELECT max(id) FROM u WHERE u.k = t.k AND u.w <= z.w)",
    "SELECT id, (k, v) IN (SELECT k, w FROM u) FROM t WHERE k IS NOT NULL AND v IS NOT NULL AND id < 3",
    "SELECT id, (SELECT w FROM u WHERE u.id = t.id), (SELECT z.s FROM t z WHERE z.id = t.k) FROM t",
    "SELECT id, (SELECT [w, k] FROM u WHERE u.id = t.id), (SELECT 9 WHERE false) IS NULL, (SELECT id + 1) FROM t",
    "SELECT id FROM t WHERE v > (SELECT 0.5 * avg(w) FROM u WHERE u.k = t.k)",
    "SELECT id, (SELECT count(*) FROM t z WHERE z.id < 3 AND z.s::INTEGER = t.k) FROM t",
    "SELECT id, (SELECT count(*) FROM u WHERE u.k = t.k) IN (SELECT k FROM u WHERE u.id > t.id) FROM t",
    "SELECT t.id, z.id, c FROM t, u z, LATERAL (SELECT t.v + z.w AS c) x WHERE t.id = z.id",
    "SELECT t.id, c, d FROM t, LATERAL (SELECT t.v + 1 AS c) x JOIN LATERAL (SELECT c + t.id AS d) y ON true",
    f"SELECT id, c FROM t, LATERAL (SELECT {COUNT} AS c) x",
    "SELECT k, sum(v) * 10 - (SELECT sum(v) FROM t) FROM t GROUP BY k ORDER BY 2, 1 LIMIT 3",
    "SELECT id, (SELECT v FROM t x WHERE x.id = t.id + 1) FROM t ORDER BY t.v, id LIMIT 3",
    "SELECT t.id, x.* FROM t LEFT JOIN LATERAL (SELECT * FROM u WHERE u.k = t.k ORDER BY w DESC, id LIMIT 1) x ON true",
    "VALUES ((SELECT max(k) FROM t)), (2)",
    "SELECT id FROM t WHERE (1 IN (SELECT k FROM u GROUP BY 1)) = ALL (SELECT true FROM t)",
    "SELECT * FROM (VALUES (1 IN (SELECT k FROM u)), (7 IN (SELECT k FROM u)))",
    "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE EXISTS (SELECT 1 FROM u WHERE u.id = n)) SELECT * FROM r",
    # The outer rows are read twice, and a sum of floats depends on the order of its terms.
    "SELECT k, (SELECT count(*) FROM u WHERE u.id * 0.02 < total) FROM (SELECT k, sum(x) AS total FROM many GROUP BY k)",
    "SELECT count(*) FROM (SELECT random() AS r FROM many) WHERE (SELECT count(*) FROM u WHERE u.id > r - 1) = 6",
    "SELECT count(*) FROM (SELECT x FROM many LIMIT 50) WHERE (SELECT count(*) FROM u WHERE u.id > x) = 6",
]
# DuckDB refuses these, or compares rows with NULLs in them as values. The second statement has the standard's meaning.
SPELLED_OUT = [
    (
        f"SELECT t.id, z.id FROM t {kind} JOIN u z ON EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND u.w = z.w)",
        f"SELECT t.id, z.id FROM t {kind} JOIN u z ON (t.k, z.w) IN ((1, 10), (2, 30), (4, 5)) AND t.k + z.w IS NOT NULL",
    )
    for kind in ("LEFT", "RIGHT")
] + [
    (
        f"SELECT id, (k, v) {test} (SELECT k, w FROM u WHERE {rows}) FROM t",
        f"SELECT id, {sign} (SELECT CASE WHEN bool_or({same}) THEN true WHEN bool_or(({same}) IS NULL) THEN NULL ELSE false END FROM u WHERE {rows}) FROM t",
    )
    for test, sign, same in [
        ("IN", "", "t.k = u.k AND v = w"),
        ("NOT IN", "NOT", "t.k = u.k AND v = w"),
        ("<> ANY", "", "t.k <> u.k OR v <> w"),
        (">= ALL", "NOT", "t.k < u.k OR (t.k = u.k AND v < w)"),
    ]
    for rows in ("true", "u.id >= t.id")
]


@pytest.fixture(scope="module", params=[1, 3], ids=["one", "three"])
def both(request, tmp_path_factory):
    with pair(tmp_path_factory.mktemp("subqueries"), TABLES, request.param) as both:
        yield both


@pytest.mark.quick(every=9)
@pytest.mark.parametrize("form", range(len(FORMS)))
@pytest.mark.parametrize("rows", range(len(ROWS)))
def test_each_subquery_in_each_form(both, rows, form):
    both.check(FORMS[form].format(ROWS[rows]))


@pytest.mark.parametrize("place", range(len(PLACES)))
def test_each_place(both, place):
    both.check(PLACES[place])


@pytest.mark.parametrize("case", range(len(SPELLED_OUT)))
def test_what_duckdb_spells_otherwise(both, case):
    both.check(*SPELLED_OUT[case])


def test_names_leave_out_tables(both):
    sql = f"SELECT sum(v), round(max(v)::DECIMAL(9, 2), 1), (SELECT sum(w) FROM u WHERE u.k = t.k) FROM t GROUP BY k HAVING {MATCHES}"
    assert both.table(sql).column_names == ["sum(v)", "round(max(v),Int64(1))", "sum(w)"]


def test_a_second_row_is_an_error_only_where_the_value_is_used(both):
    value = "(SELECT w FROM u WHERE u.k = t.k)"
    with pytest.raises(ERRORS, match="more than one row"):
        both.ours(f"SELECT {value} FROM t")
    assert both.ours(f"SELECT {value} FROM t WHERE id = 5") == [(None,)]
    assert both.ours(f"SELECT count(CASE WHEN k > 2 THEN {value} ELSE 0 END) FROM t") == [(5,)]


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        (f"SELECT v, {MATCHES} FROM t GROUP BY v", "cannot refer to t.k"),
        ("SELECT (SELECT max(t.v) FROM u) FROM t", "aggregate of the outer query"),
        ("SELECT id FROM t WHERE v IN (SELECT sum(w) FROM u WHERE u.k = t.k GROUP BY ROLLUP (id))", "grand total"),
        ("SELECT * FROM t FULL JOIN u z ON EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND u.w = z.w)", "both sides of a full join"),
        ("SELECT id FROM t WHERE (k, v) IN (SELECT k FROM u)", "1 columns"),
    ],
)
def test_a_refusal_names_the_cause(both, sql, cause):
    with pytest.raises(ERRORS, match=cause):
        both.ours(sql)


@pytest.mark.parametrize(
    "condition",
    ["v NOT IN (SELECT w FROM u)", "v > ALL (SELECT w FROM u)", "(k, v) NOT IN (SELECT k, w FROM u)", "v = (SELECT w FROM u WHERE u.k = t.k LIMIT 1)"],
)
def test_common_forms_compare_no_pairs_and_read_the_outer_table_once(both, condition):
    plan = dict(both.ours(f"EXPLAIN SELECT id FROM t WHERE {condition}"))["logical_plan"]
    assert plan.count("TableScan: t") == 1, plan
    # Only the rows that have a NULL are compared with all others.
    assert sum("=" not in line.split("Filter:")[0] for line in plan.splitlines() if "Anti Join" in line) == ("(k, v)" in condition), plan
