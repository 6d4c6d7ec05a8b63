"""Aggregates with many groups or distinct values, and the extremes of floats, have DuckDB's rows."""

import itertools
import math
import re

import numpy as np
import pyarrow as pa
import pytest
from beside_duckdb import pair

ROWS = 120_000
SPECIAL = [math.nan, -math.nan, math.inf, -math.inf, -1.5, None]


def tables():
    ids = np.arange(ROWS)
    words = pa.array([f"a word that is too long for a view: {number}" for number in range(30_000)])
    many = {"id": ids, "k": ids * 7 % 20_000, "a": words.take(pa.array(ids * 11 % 29_999, mask=ids % 13 == 0)), "b": words.take(ids % 7)}
    # Each group has three of the values, in one of their orders. Its rows are in one row group for `near`, and in three files for
    # `far`.
    triples = list(itertools.product(SPECIAL, repeat=3))
    near = {"k": np.arange(3 * len(triples)) // 3, "x": [x for triple in triples for x in triple]}
    far = {"k": np.arange(3 * len(triples)) % len(triples), "x": [x for column in zip(*triples, strict=True) for x in column]}
    return {"many": many, "near": near, "far": far}


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    with pair(tmp_path_factory.mktemp("groups"), tables(), flags=("--sql-memory", "48MiB"), row_group_rows=4_000) as both:
        yield both


def analyzed(both, sql):
    return both.ours(f"EXPLAIN ANALYZE {sql}")[-1][-1]


@pytest.mark.parametrize("table", ["near", "far"])
def test_nan_is_the_greatest_float_in_any_order(both, table):
    extremes = "min(x), max(x), min(x::REAL), max(x::REAL), max(x) FILTER (WHERE x < 0)"
    both.check(f"SELECT k, {extremes} FROM {table} GROUP BY k")
    both.check(f"SELECT k % 6, {extremes} FROM {table} GROUP BY 1")
    both.check(f"SELECT {extremes} FROM {table}")


def test_distinct_counts_of_many_groups_are_small(both):
    counts = "SELECT k, count(DISTINCT a) AS a, count(DISTINCT b) FILTER (WHERE id % 3 > 0) AS b FROM many WHERE id < 40000 GROUP BY k"
    sql = f"SELECT a, b, count(*), sum(k) FROM ({counts}) AS g GROUP BY a, b"
    both.check(sql)
    plan = analyzed(both, sql)
    # A statement that runs again for lack of memory has none of our algorithms.
    assert "count(DISTINCT" in plan and "batched_hash" in plan and "handed_over" not in plan, plan


@pytest.mark.slow
@pytest.mark.seconds(60)
def test_distinct_values_that_do_not_fit_memory_spill(both):
    # The first aggregate has the statement planned again, and so the others become groups too.
    large = "SELECT count(DISTINCT repeat(a || id, 10)) AS wide, count(DISTINCT b) AS narrow FROM many"
    empty = "SELECT count(DISTINCT x) AS xs, count(*) AS n, sum(k) AS total FROM near WHERE k % 7 > 9"
    calls = "count(DISTINCT x), sum(DISTINCT k) FILTER (WHERE x < 0), avg(DISTINCT k), count(x), avg(k), sum(k::DECIMAL(9, 2)), min(x), max(k::TEXT)"
    both.check(f"SELECT * FROM ({large}) AS l, ({empty}) AS e, (SELECT nullif(k % 3, 1), {calls} FROM near GROUP BY 1) AS g")


@pytest.fixture(scope="module")
def skewed(tmp_path_factory):
    """Sparse ids, a few of which are frequent. The key NULL is the most frequent, and some groups have only NULL as their `gain`."""
    chance = np.random.default_rng(1)
    rank = (chance.random(200_000) ** 3 * 2_000_000).astype(np.int64)
    visits = {
        "visitor": pa.array(rank * 1_000_000_007, mask=rank == 0),
        "page": pa.array(rank).cast(pa.string()),
        "gain": pa.array(chance.integers(-3_000, 9_000, len(rank)), mask=chance.random(len(rank)) < 0.0001),
    }
    with pair(tmp_path_factory.mktemp("skewed"), {"visits": visits}, row_group_rows=40_000) as both:
        yield both


@pytest.mark.parametrize(("key", "call", "order", "is_bounded"), [
    ("page", "count(*)", "DESC", True),
    ("visitor", "sum(gain)", "DESC NULLS FIRST", True),
    ("visitor", "sum(gain::DOUBLE / 8)", "DESC NULLS LAST", True),
    ("visitor", "sum(CASE WHEN gain = 77 THEN 'NaN'::DOUBLE ELSE gain END)", "DESC NULLS LAST", False),
])
def test_groups_that_cannot_reach_a_limit_are_dropped(skewed, key, call, order, is_bounded):
    sql = f"SELECT {key}, {call} AS measure, avg(gain) FROM visits GROUP BY 1 ORDER BY measure {order}, 1 LIMIT 20 OFFSET 2"
    skewed.check(sql, ordered=True)
    assert ("bounded=" in analyzed(skewed, sql)) == is_bounded


@pytest.mark.parametrize(("clauses", "files"), [
    ("ORDER BY id LIMIT 5 OFFSET 50000", 1),
    ("ORDER BY id DESC LIMIT 5 OFFSET 80000", 1),
    ("ORDER BY id LIMIT 5 OFFSET 79998", 2),
    ("ORDER BY k, id LIMIT 5 OFFSET 50000", 3),
    ("WHERE k > 10 ORDER BY id LIMIT 5 OFFSET 50000", 3),
])
def test_a_deep_page_reads_only_the_files_that_may_have_its_rows(both, clauses, files):
    sql = f"SELECT k + 1, id FROM many {clauses}"
    both.check(sql, ordered=True)
    plan = analyzed(both, sql)
    assert sum(f"{first:08}.parquet" in plan for first in range(0, ROWS, ROWS // 3)) == files, plan


@pytest.fixture(scope="module")
def nearly_sorted(tmp_path_factory):
    """Readings in the order of their devices, except for one late row. Device 3 has a constant level, and device 4 has NULLs."""
    ids = np.arange(ROWS)
    device = np.where(ids == 30_000, 70, ids // 300)
    level = pa.array(np.where(device == 3, 0.1, ids * 37 % 101 / 4), mask=(device == 4) & (ids % 90 == 0))
    readings = {"id": ids, "device": device, "name": [f"device {number:03}" for number in device], "level": level}
    with pair(tmp_path_factory.mktemp("sorted"), {"readings": readings}, row_group_rows=4_000) as both:
        yield both


@pytest.mark.parametrize(("order", "offset", "max_row_groups"), [
    ("id", 50_000, 1), ("id", 48_001, 1), ("id DESC", 51_998, 2), ("device DESC, level, id", 50_000, 3), ("name, id", 21_298, 4),
])
def test_a_deep_page_reads_only_the_row_groups_that_may_have_its_rows(nearly_sorted, order, offset, max_row_groups):
    sql = f"SELECT * FROM readings ORDER BY {order} LIMIT 5 OFFSET {offset}"
    nearly_sorted.check(sql, ordered=True)
    plan = analyzed(nearly_sorted, sql)
    assert 1 <= int(re.search(r" row_groups=(\d+)", plan)[1]) <= max_row_groups, plan


def test_statistics_of_runs_keep_the_digits_of_large_values(nearly_sorted):
    calls = "var_samp(level + SHIFT), stddev_pop(level + SHIFT) FILTER (WHERE id % 200 > 0), regr_slope(level + SHIFT, id % 50)"
    sql = f"SELECT {calls} FROM readings GROUP BY device ORDER BY device"
    for ours, right in zip(nearly_sorted.ours(sql.replace("SHIFT", "1e9")), nearly_sorted.theirs(sql.replace("SHIFT", "0")), strict=True):
        assert ours == tuple(value and pytest.approx(value, rel=1e-4, abs=1e-7) for value in right)


@pytest.mark.parametrize("sql", [
    "SELECT device, arg_max(level, id), arg_min(id, id) FILTER (WHERE level > 20) FROM readings GROUP BY device",
    "SELECT id FROM readings QUALIFY rank() OVER (PARTITION BY name ORDER BY level DESC) = 1",
])
def test_the_first_rows_of_runs_include_ties_and_late_rows(nearly_sorted, sql):
    nearly_sorted.check(sql)
