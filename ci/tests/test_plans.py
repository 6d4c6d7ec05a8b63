"""Repeated plans run once, and aggregates move between joins. The rows are DuckDB's, and `EXPLAIN ANALYZE` shows what ran."""

import re
import urllib.request

import numpy as np
import pyarrow as pa
import pytest
from beside_duckdb import pair

ROWS = 60_000


def tables():
    chance = np.random.default_rng(1)

    def keys(count):
        return pa.array(chance.integers(0, count, ROWS), pa.int32(), mask=chance.random(ROWS) < 0.02)

    sold = np.arange(ROWS, dtype=np.int32) // 10
    shipped = pa.array(sold + chance.integers(0, 900, ROWS), pa.int32(), mask=chance.random(ROWS) < 0.02)
    return {
        "sales": {"id": np.arange(ROWS), "sold": sold, "shipped": shipped, "shop": keys(6), "way": keys(9), "cents": keys(1_000)},
        "days": {"day": np.arange(7_000, dtype=np.int32), "year": np.arange(7_000) // 365},
        # One shop is missing, and one is there twice.
        "shops": {"shop": pa.array([0, 1, 2, 3, 4, 4], pa.int32()), "name": ["north 1", "north 2", "south", None, "east", "west"]},
    }


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    with pair(tmp_path_factory.mktemp("plans"), tables(), flags=("--reuse", "off"), row_group_rows=5_000) as both:
        yield both


def operators_that_ran(both, sql):
    both.check(sql)
    return [line.strip() for line in both.ours(f"EXPLAIN ANALYZE {sql}")[-1][-1].splitlines() if re.search(r"output_rows=[1-9]", line)]


def scans_of_sales(both, sql):
    return sum(line.startswith("DataSourceExec") and "/sales/" in line for line in operators_that_ran(both, sql))


TOTALS = """WITH t AS (
    SELECT name, way, sum(cents * 2) AS a, max(cents * 2) AS b, count(shipped) AS c, min(sold + 1) AS d,
        rank() OVER (PARTITION BY name ORDER BY way) AS place
    FROM sales LEFT JOIN shops USING (shop) WHERE id <> 7 GROUP BY name, way)"""
NUMBERED = "WITH t AS (SELECT *, row_number() OVER (PARTITION BY shop ORDER BY id) AS place FROM sales)"


@pytest.mark.parametrize(("sql", "scans"), [
    (f"{TOTALS} SELECT x.a, x.b, y.c, z.d FROM t x JOIN t y ON x.name = y.name AND x.place = y.place + 1 JOIN t z ON z.place = x.place", 1),
    (f"{TOTALS} SELECT name, way, a + b FROM t UNION ALL SELECT name, way, a - b FROM t UNION ALL SELECT name, way, c FROM t", 1),
    (f"{TOTALS} SELECT name, way, d FROM t WHERE a = (SELECT max(a) FROM t)", 1),
    (f"{NUMBERED} SELECT sum(x.cents), max(y.shipped) FROM t x JOIN t y ON x.shop = y.shop AND x.place = y.place + 1", 1),
    # Each copy reads few rows by itself.
    (f"{NUMBERED} SELECT id FROM t WHERE place = 1 UNION ALL SELECT id FROM t WHERE place = 2", 2),
    # These copies have other rows.
    (f"{TOTALS} SELECT x.a, y.a FROM t x, t y WHERE x.name = 'south' AND y.name = 'east'", 2),
    ("SELECT shop, sum(id) FROM sales GROUP BY 1 UNION ALL SELECT way, sum(id) FROM sales GROUP BY 1", 2),
])
def test_copies_with_the_same_rows_run_once(both, sql, scans):
    assert scans_of_sales(both, sql) == scans


def test_copies_are_shared_outside_explain_too(both):
    def chunks_read():
        with urllib.request.urlopen(f"{both.servers[0].admin}/metrics") as metrics:
            return sum(map(float, re.findall(r"(?m)^flightcache_chunk_(?:hits|misses)_total (.*)", metrics.read().decode())))

    before = chunks_read()
    both.check(f"{NUMBERED} SELECT sum(x.cents), max(y.shipped) FROM t x JOIN t y ON x.shop = y.shop AND x.place = y.place + 1")
    # The table has twelve row groups, and the copies together read four columns.
    assert chunks_read() - before == 12 * 4


def test_copies_whose_rows_do_not_fit_run_by_themselves(tmp_path):
    wide = "SELECT id, max(repeat('x', 400) || id) OVER (ORDER BY id ROWS 2 PRECEDING) AS m FROM sales"
    sql = f"WITH t AS ({wide}) SELECT sum(length(m)) FROM t UNION ALL SELECT sum(length(m) * id) FROM t WHERE m LIKE '%1'"
    with pair(tmp_path, tables(), flags=("--sql-memory", "64MiB"), row_group_rows=5_000) as both:
        assert "RepeatedExec" in both.ours(f"EXPLAIN {sql}")[-1][-1]
        assert scans_of_sales(both, sql) == 2


@pytest.mark.parametrize("join", ["JOIN", "LEFT JOIN"])
def test_rows_are_aggregated_between_two_joins(both, join):
    ran = operators_that_ran(both, f"""
        SELECT substr(name, 1, 5), way, count(*), avg(cents), sum(CASE WHEN shipped - sold > 30 AND shipped - sold <= 400 THEN 1 ELSE 0 END)
        FROM sales JOIN days ON day = shipped {join} shops USING (shop) WHERE year BETWEEN 3 AND 6 GROUP BY 1, 2""")
    steps = [line for line in ran if line.startswith(("HashJoinExec", "AggregateExec: mode=Partial"))]
    assert [line[0] for line in steps] == ["H", "A", "H"], steps
    assert "kernel_shortcut=" in steps[1]
