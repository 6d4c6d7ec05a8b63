"""Plans that plain DataFusion gets wrong over files or in stages, beside DuckDB. sql/pipeline/cases/plans has the rest."""

import pytest
from beside_duckdb import pair

INF, NAN = float("inf"), float("nan")
TABLES = {
    "t": {"id": [1, 2, 3, 4, 5, 6, 7], "k": [1, 1, 2, None, 3, None, 9], "v": [10, 20, 20, 5, None, None, 7], "s": ["a", "b", "b", None, "c", "a", ""]},
    "u": {"id": [1, 2, 3, 4, 5, 6], "k": [1, 2, 2, None, 4, 1], "w": [10, None, 30, 20, 5, 10]},
    "n": {
        "id": [1, 2, 3, 4, 5, 6, 7, 8],
        "g": [1, 1, 2, 2, 3, 3, None, None],
        "x": [INF, INF, -INF, -INF, NAN, 1.0, None, 2.0],
        "l": [[5, 1], [5, None], [None], [1], [], None, [1, None], [None, 1]],
        "ls": [[{"a": 1}], [{"a": 3}], [{"a": 2}], [{"a": 2}, {"a": 1}], [], None, [{"a": None}], [{"a": 7}]],
    },
}
IN_ANY_ORDER = [
    "SELECT a.id FROM u b JOIN t a ON a.k IS NOT DISTINCT FROM b.k JOIN t c ON c.id = a.id",
    "SELECT g, min(x), max(x), min(ls), max(ls) FROM n GROUP BY g",
    "SELECT min(ls), max(ls), max(l) FROM n",
    "SELECT k, count(*), grouping(k) FROM t GROUP BY CUBE (k, k)",
    "SELECT k, bit_xor(DISTINCT w), count(*) FROM u GROUP BY k",
    "SELECT string_agg(s, ',' ORDER BY id DESC), string_agg(s, ',' ORDER BY v, id) FROM t",
    "SELECT a.id, b.id FROM n a JOIN n b ON a.x = -b.x",
    "SELECT t.id, u.id FROM t LEFT JOIN u ON t.v = u.id + 19 WHERE abs(t.k) = u.k OR abs(t.k) = 9",
    "SELECT count(DISTINCT k), count(DISTINCT v) FROM t WHERE k = 1 AND v = 15",
    "SELECT w, round(corr(id + 1700000000, k), 3) FROM (SELECT id, k, 1 AS w FROM u UNION ALL SELECT id, k, 2 FROM t) GROUP BY w",
    "SELECT count(*), sum(m) FROM (SELECT quantile_cont(i, 0.9) m FROM range(220000) q(i) GROUP BY i * 7 % 220009)",
    "SELECT k, hour(max(to_hours(id * 9) + to_days(3 - id))), day(min(DISTINCT to_hours(id * 25) - to_days(id))) FROM t GROUP BY k",
]
ORDERED = [
    "SELECT k, k AS j FROM t UNION ALL SELECT k, k AS j FROM u ORDER BY j",
    "SELECT id FROM n ORDER BY l DESC, id LIMIT 3",
    "SELECT DISTINCT x FROM n ORDER BY x DESC LIMIT 3",
    "SELECT id FROM t WHERE coalesce(k, 1) = 1 ORDER BY CASE v WHEN 10 THEN 5 WHEN 20 THEN 1 END, id",
    "SELECT * FROM (SELECT 1 c, id FROM t UNION ALL SELECT 0, id FROM u) ORDER BY c, id LIMIT 3",
]


@pytest.fixture(scope="module", params=[1, 3])
def both(request, tmp_path_factory):
    with pair(tmp_path_factory.mktemp("operators"), TABLES, request.param) as both:
        yield both


@pytest.mark.parametrize("sql", IN_ANY_ORDER + ORDERED)
def test_rows_are_those_of_duckdb(both, sql):
    both.check(sql, ordered=sql in ORDERED)


def test_the_bound_of_a_limit_reaches_no_other_column_of_its_name(both):
    if len(both.servers) > 1:
        pytest.skip("in a cluster, joins send such filters too")
    sql = "EXPLAIN SELECT t.id, u.id, n.g FROM t JOIN u ON t.k = u.k LEFT JOIN n ON n.g = t.k ORDER BY u.id LIMIT 2"
    scans = [line for line in dict(both.ours(sql))["physical_plan"].splitlines() if "/t/" in line]
    assert scans and not any("DynamicFilter" in scan for scan in scans), scans
