"""Subqueries over files and in stages, their names and their plans. sql/pipeline/cases/subqueries has the rest."""

import pytest
from beside_duckdb import pair
from doors import ERRORS

TABLES = {
    "t": {"id": [1, 2, 3, 4, 5, 6, 7], "k": [1, 1, 2, None, 3, None, 9], "v": [10, 20, 20, 5, None, None, 7], "s": ["1", "01", "b", None, "c", "a", ""]},
    "u": {"id": [1, 2, 3, 4, 5, 6], "k": [1, 2, 2, None, 4, 1], "w": [10, None, 30, 20, 5, 10]},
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
MATCHES = "EXISTS (SELECT 1 FROM u WHERE u.k = t.k)"


@pytest.fixture(scope="module", params=[pytest.param(1, marks=pytest.mark.slow), 3], ids=["one", "three"])
def both(request, tmp_path_factory):
    with pair(tmp_path_factory.mktemp("subqueries"), TABLES, request.param) as both:
        yield both


@pytest.mark.quick(every=33)
@pytest.mark.parametrize("form", range(len(FORMS)))
@pytest.mark.parametrize("rows", range(len(ROWS)))
def test_each_subquery_in_each_form(both, rows, form):
    both.check(FORMS[form].format(ROWS[rows]))


def test_names_leave_out_tables(both):
    sql = f"SELECT sum(v), round(max(v)::DECIMAL(9, 2), 1), (SELECT sum(w) FROM u WHERE u.k = t.k) FROM t GROUP BY k HAVING {MATCHES}"
    assert both.table(sql).column_names == ["sum(v)", "round(max(v),Int64(1))", "sum(w)"]


def test_a_second_row_is_an_error(both):
    with pytest.raises(ERRORS, match="more than one row"):
        both.ours("SELECT (SELECT w FROM u WHERE u.k = t.k) FROM t")


@pytest.mark.parametrize(
    "condition",
    ["v NOT IN (SELECT w FROM u)", "v > ALL (SELECT w FROM u)", "(k, v) NOT IN (SELECT k, w FROM u)", "v = (SELECT w FROM u WHERE u.k = t.k LIMIT 1)"],
)
def test_common_forms_compare_no_pairs_and_read_the_outer_table_once(both, condition):
    plan = dict(both.ours(f"EXPLAIN SELECT id FROM t WHERE {condition}"))["logical_plan"]
    assert plan.count("TableScan: t") == 1, plan
    # Only the rows that have a NULL are compared with all others.
    assert sum("=" not in line.split("Filter:")[0] for line in plan.splitlines() if "Anti Join" in line) == ("(k, v)" in condition), plan
