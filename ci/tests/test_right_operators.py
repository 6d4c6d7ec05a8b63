"""Joins, aggregates, windows, sorts and limits that plain DataFusion gets wrong, beside DuckDB."""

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
UNNESTED = "(SELECT k, unnest(l) z FROM (SELECT k, array_agg(id) l FROM t GROUP BY k))"
NEXT = "ORDER BY id ROWS BETWEEN CURRENT ROW AND 1 FOLLOWING"
IN_ANY_ORDER = [
    "SELECT a.id FROM u b JOIN t a ON a.k IS NOT DISTINCT FROM b.k JOIN t c ON c.id = a.id",
    "SELECT t.id, u.id, z.id FROM t JOIN u ON t.v = u.w JOIN t z ON z.k IS NOT DISTINCT FROM u.k",
    "SELECT g, min(x), max(x), min(ls), max(ls) FROM n GROUP BY g",
    "SELECT min(ls), max(ls), max(l) FROM n",
    "SELECT k, v FROM t GROUP BY GROUPING SETS (k, v), (k, v)",
    "SELECT k, count(*), grouping(k) FROM t GROUP BY CUBE (k, k)",
    "SELECT k, v, s, count(*) FROM t GROUP BY GROUPING SETS (ROLLUP ((k, v)), s)",
    "SELECT count(*) FROM t HAVING random() > 2",
    "SELECT k, first(v ORDER BY id, id DESC), avg(v ORDER BY id), count(v ORDER BY id) FROM t GROUP BY k",
    "SELECT k, bit_xor(DISTINCT w), count(*) FROM u GROUP BY k",
    "SELECT array_agg(DISTINCT k ORDER BY k DESC) FROM (SELECT k FROM t ORDER BY k LIMIT 6)",
    "SELECT string_agg(s, ',' ORDER BY id DESC), string_agg(s, ',' ORDER BY v, id) FROM t",
    "SELECT array_agg(id ORDER BY ls, id) FROM n",
    "SELECT id, count(*) OVER (ORDER BY ls) FROM n",
    "SELECT id, sum(x) OVER w, bit_xor(g) OVER w, avg(DISTINCT g) OVER w FROM n WINDOW w AS (ORDER BY id ROWS 1 PRECEDING)",
    f"SELECT k, count(*) OVER (ORDER BY k) FROM {UNNESTED}",
    f"SELECT DISTINCT k FROM {UNNESTED}",
    f"SELECT k, count(*) FROM {UNNESTED} GROUP BY k, z",
    "SELECT z, count(*) FROM (SELECT CASE WHEN k > 1 AND v > 1 THEN k ELSE 0 END z FROM t) GROUP BY z",
    "SELECT a.id, b.id FROM n a JOIN n b ON a.x = -b.x",
    "SELECT DISTINCT k FROM (SELECT k FROM t ORDER BY v, id OFFSET 4)",
    "SELECT id, count(*) OVER (PARTITION BY -k, abs(v) ORDER BY k) FROM t",
    "SELECT id, count(*) OVER (PARTITION BY y, g ORDER BY id) FROM (SELECT *, x AS y FROM n)",
    "SELECT round(k * 1.5, 1), grouping(round(k * 1.5, 1)), count(*) FROM t GROUP BY ROLLUP (round(k * 1.5, 1), DATE '2031-05-06' + id::INT)",
    "SELECT k * 2 AS k FROM (SELECT k * 2 AS k FROM (SELECT 3 AS k))",
    "SELECT * REPLACE (k * 2 AS k) FROM (SELECT * REPLACE (k * 2 AS k) FROM (SELECT * REPLACE (k * 2 AS k) FROM u))",
    "SELECT list_concat([l], [[1]]), [z], list_append(z, z) FROM (SELECT l, NULL AS z FROM n LIMIT 9)",
    "SELECT id, id::TEXT AS name, count(*) FROM t GROUP BY 1, 2",
    "SELECT count(DISTINCT k) FROM t HAVING sum(v::DECIMAL(9, 2)) > 1.5",
    "SELECT id, lag(v) OVER (PARTITION BY id % 2 ORDER BY id), lead(v) OVER (PARTITION BY id % 2 ORDER BY id DESC) FROM t",
    "SELECT id, last_value(v IGNORE NULLS) OVER (PARTITION BY id % 2 ORDER BY id) FROM t",
    "SELECT id, sum(v) FILTER (WHERE k = 1) OVER (PARTITION BY id % 2) FROM t",
    "SELECT CASE WHEN t.k > 1 THEN t.v ELSE a.v END, t.s FROM t FULL JOIN t a ON t.id = a.k WHERE a.s IS NULL",
    "SELECT t.id, u.id FROM t LEFT JOIN u ON t.v = u.id + 19 WHERE abs(t.k) = u.k OR abs(t.k) = 9",
    "SELECT (SELECT abs(1.5) FROM u WHERE id > 9) IS NULL",
    "SELECT count(*) FILTER (WHERE least > 5) FROM (SELECT min(id) AS least FROM t)",
    "SELECT count(DISTINCT k), count(DISTINCT v) FROM t WHERE k = 1 AND v = 15",
    "SELECT w, round(corr(id + 1700000000, k), 3) FROM (SELECT id, k, 1 AS w FROM u UNION ALL SELECT id, k, 2 FROM t) GROUP BY w",
    "SELECT count(*), sum(m) FROM (SELECT quantile_cont(i, 0.9) m FROM range(220000) q(i) GROUP BY i * 7 % 220009)",
    "SELECT quantile_cont(v * 1e9, 0.1234567), quantile_cont(DISTINCT v * 1e9, 0.7654321) FROM t",
    "SELECT microsecond(INTERVAL '67.25 seconds'), date_part('milliseconds', to_seconds(id) + INTERVAL '7.25 seconds') FROM t",
    "SELECT k, hour(max(to_hours(id * 9) + to_days(3 - id))), day(min(DISTINCT to_hours(id * 25) - to_days(id))) FROM t GROUP BY k",
    "SELECT id, day(max(to_hours(id * 25) - to_days(id)) OVER (ORDER BY id ROWS 1 PRECEDING)), arg_min(id, to_hours(id * 25) - to_days(id)) OVER () FROM t",
    "SELECT k, percentile_cont(0.25) WITHIN GROUP (ORDER BY v DESC) FROM t GROUP BY k",
    "SELECT sum(z) FROM (SELECT NULL AS z UNION ALL SELECT k FROM t)",
    "SELECT id, count(*) OVER (ORDER BY to_timestamp(id * 3600) RANGE INTERVAL 2 HOUR PRECEDING) FROM t",
]
ORDERED = [
    "SELECT k, k AS j FROM t UNION ALL SELECT k, k AS j FROM u ORDER BY j",
    f"SELECT sum(z) OVER ({NEXT}) FROM (SELECT id, sum(id) OVER ({NEXT}) z FROM t) ORDER BY id LIMIT 1",
    "SELECT * FROM (SELECT k FROM t ORDER BY v, id OFFSET 4) ORDER BY k",
    "SELECT id FROM n ORDER BY (g < x) IS NOT FALSE, id",
    "SELECT upper(s) AS s, -id AS id FROM t ORDER BY t.s, t.id",
    "SELECT id FROM n ORDER BY l DESC, id LIMIT 3",
    "SELECT DISTINCT x FROM n ORDER BY x DESC LIMIT 3",
    "SELECT id FROM t WHERE coalesce(k, 1) = 1 ORDER BY CASE v WHEN 10 THEN 5 WHEN 20 THEN 1 END, id",
    "SELECT k FROM (SELECT * FROM t ORDER BY k LIMIT 7) GROUP BY GROUPING SETS ((k, v), (k)) ORDER BY k",
    "SELECT * FROM (SELECT 1 c, id FROM t UNION ALL SELECT 0, id FROM u) ORDER BY c, id LIMIT 3",
    "SELECT c, t.id FROM t LEFT JOIN (SELECT 1 c, k FROM u) z ON t.k = z.k ORDER BY c DESC, t.id",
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
