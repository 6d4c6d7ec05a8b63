"""Statements that do not fit `sql_memory` spill, or run again in another way, and return DuckDB's rows."""

import contextlib
import random

import adbc_driver_flightsql.dbapi as adbc
import conftest
import duckdb
import pytest
from beside_duckdb import Pair
from doors import cluster
from long_results import check_long
from putting import metric

KEYS = ["k", "k * 1000003", "'key ' || k", "nullif(k, 7)", "k::DOUBLE", "k % 10, k - k % 10", "id - id % 500"]
LONG_STATES = [
    "quantile_disc(x, 0.25)",
    "cardinality(histogram(n))",
    "mode(CASE WHEN id % 7 = 0 THEN -1 ELSE n END)",
    "median(x) + mad(x)",
    "md5(string_agg(name, ',' ORDER BY n))",
    "(array_agg(name ORDER BY n DESC))[3]",
    "count(DISTINCT name) + quantile_disc(n, 0.5)",
]
WINDOWS = [
    "sum(n) OVER (PARTITION BY {key})",
    "count(DISTINCT n % 50) OVER (PARTITION BY {key})",
    "median(x) OVER (PARTITION BY {key})",
    "count(*) FILTER (WHERE n % 3 = 0) OVER (PARTITION BY {key})",
    "ntile(4) OVER (PARTITION BY {key} ORDER BY n)",
    "lag(n) OVER (PARTITION BY {key} ORDER BY id)",
]
SHAPES = {
    "states": "SELECT {key}, {state} FROM t GROUP BY {key}",
    "rollup": "SELECT k, id % 2, {state} FROM t GROUP BY k, ROLLUP (id % 2)",
    "window": "SELECT k, sum(w * (id % 5)), max(wide) FROM (SELECT *, {window} AS w FROM t) GROUP BY k",
    "sorted window": "SELECT wide, {window} FROM t ORDER BY n LIMIT 5 OFFSET 8000",
    "sort": "SELECT id FROM t ORDER BY wide, id LIMIT 5 OFFSET 8000",
    "wide keys": "SELECT count(*), max(wide), sum(total) FROM (SELECT wide, sum(n) AS total FROM t GROUP BY wide)",
    "wide states": "SELECT count(*), min(last) FROM (SELECT max(wide) AS last FROM t GROUP BY id - id % 2)",
    "join": "SELECT a.k, max(a.wide), min(b.wide) FROM t AS a JOIN t AS b ON a.n = b.n GROUP BY a.k",
    "joined names": "SELECT count(*), max(name), sum(s) FROM (SELECT a.name, sum(b.k) AS s FROM t AS a JOIN t AS b USING (n) GROUP BY 1)",
}


@contextlib.contextmanager
def serve(directory, rows, mebibytes, *flags, nodes=1, width=384, one_node="1B"):
    """Serves the table `t`. It has 200 values of `k`, and unique values in its other columns."""
    duck = duckdb.connect()
    columns = f"id, id % 200 AS k, id * 2654435761 % 4294967296 AS n, n / 4 AS x, 'customer ' || n AS name, repeat(md5(name), {width // 32}) AS wide"
    duck.execute(f"CREATE TABLE t AS SELECT {columns} FROM range({rows}) AS ids(id)")
    duck.execute(f"COPY t TO '{directory}/t.parquet' (ROW_GROUP_SIZE {max(10_000, rows // 40)})")
    with cluster(conftest, nodes, "--source", f"file://{directory}/", "--sql-memory", f"{mebibytes}MiB", *flags, env={}, one_node=one_node) as servers:
        both = Pair(servers, duck)
        with both.connection:
            both.table(f"CREATE EXTERNAL TABLE t STORED AS PARQUET LOCATION 'file://{directory}/t.parquet'")
            yield both


def generated(seed):
    """Yields a statement of each shape."""
    chance = random.Random(seed)
    for shape in SHAPES.values():
        key = chance.choice(KEYS)
        yield shape.format(key=key, state=chance.choice(LONG_STATES), window=chance.choice(WINDOWS).format(key=key))


@pytest.mark.quick("1-4-30000")
@pytest.mark.seconds(15)
@pytest.mark.parametrize(("mebibytes", "rows"), [(4, 30_000), (8, 60_000), (16, 60_000), (32, 120_000), (64, 200_000)])
@pytest.mark.parametrize("nodes", [1, 3])
def test_generated_statements_run_under_every_limit(tmp_path, nodes, mebibytes, rows):
    with serve(tmp_path, rows, mebibytes, nodes=nodes) as both:
        for sql in generated(seed=mebibytes + nodes):
            both.check(sql)


@pytest.mark.slow
@pytest.mark.seconds(15)
@pytest.mark.parametrize(("nodes", "cores"), [(1, 1), (1, 2), (3, 2)])
def test_few_groups_with_long_states_spill(tmp_path, nodes, cores):
    with serve(tmp_path, 600_000, 8, "--cores", str(cores), nodes=nodes, width=0) as both:
        for state in LONG_STATES:
            both.check(f"SELECT k, {state} FROM t GROUP BY k")


@pytest.mark.quick("9000-*")
@pytest.mark.seconds(15)
@pytest.mark.parametrize(("rows", "width", "mebibytes"), [(9_000, 2_048, 48), (200_000, 384, 32)])
def test_windows_over_wide_rows_spill(tmp_path, rows, width, mebibytes):
    with serve(tmp_path, rows, mebibytes, width=width) as both:
        for window in WINDOWS[:2]:
            both.check(SHAPES["window"].format(window=window.format(key="k")))
        check_long(both, "SELECT wide, count(DISTINCT n) OVER (PARTITION BY k) FROM t")


@pytest.mark.quick("150000-*")
@pytest.mark.seconds(10)
@pytest.mark.parametrize(("rows", "mebibytes"), [(150_000, 18), (600_000, 68)])
def test_joined_strings_are_grouped_without_codes_that_do_not_fit(tmp_path, rows, mebibytes):
    with serve(tmp_path, rows, mebibytes, "--sql-spill", "0", width=64) as both:
        sales = f"SELECT i % 1000 * {rows // 1000} AS id, i FROM range({4 * rows}) AS sales(i)"
        both.duck.execute(f"COPY ({sales}) TO '{tmp_path}/sales.parquet' (ROW_GROUP_SIZE 8192)")
        both.check(f"SELECT wide, sum(i + t.id) FROM t JOIN 'file://{tmp_path}/sales.parquet' AS sales USING (id) GROUP BY wide")
        assert metric(both.servers[0], "statement_retries_total") > 0


@pytest.mark.quick("150000-*")
@pytest.mark.seconds(15)
@pytest.mark.parametrize(("rows", "mebibytes"), [(150_000, 12), (900_000, 64)])
def test_a_statement_that_does_not_fit_one_node_runs_on_all(tmp_path, rows, mebibytes):
    with serve(tmp_path, rows, mebibytes, "--sql-spill", "0", nodes=3, width=32, one_node="1GiB") as both:
        both.check("SELECT count(*) FROM t AS a JOIN t AS b ON a.n = b.n AND a.wide || b.name >= b.wide || a.name")
        assert metric(both.servers[0], "statement_retries_total") > 0
        assert all(metric(server, "stage_tasks_total") > 0 for server in both.servers)


@pytest.mark.slow
@pytest.mark.seconds(8)
def test_tasks_on_other_nodes_follow_the_retry(tmp_path):
    # The planner underestimates the computed strings, so the first attempt has a hash join that does not fit.
    rows = "SELECT n, repeat(name, 200) AS long FROM t"
    sql = f"SELECT count(*) FROM ({rows}) AS a JOIN ({rows}) AS b ON a.n = b.n AND a.long >= b.long"
    with serve(tmp_path, 30_000, 32, nodes=3) as both:
        plan = both.ours(f"EXPLAIN ANALYZE {sql}")[-1][-1]
        assert "Stage" in plan and "handed_over=" in plan and "radix" not in plan, plan


def test_a_window_without_partitions_hands_over(tmp_path):
    with serve(tmp_path, 20_000, 16) as both:
        both.check(SHAPES["window"].format(window="ntile(4) OVER (ORDER BY n)"))


def test_the_error_names_a_group_that_does_not_fit(tmp_path):
    with serve(tmp_path, 20_000, 2) as both:
        for sql, cause in [
            ("SELECT length(string_agg(wide, '')) FROM t", "the state of one group"),
            ("SELECT length(string_agg(wide, '' ORDER BY n)) FROM t GROUP BY k > 0", "the state of one group"),
            ("SELECT wide, sum(n) OVER (PARTITION BY k > 0) FROM t", "one partition of a window"),
        ]:
            with pytest.raises((adbc.Error, OSError), match=f"{cause} does not fit in memory"):
                both.table(sql)
