"""States of one statement serve similar ones: which clicks read no chunk, and that they have DuckDB's rows."""

import itertools
import re

import numpy as np
import pyarrow as pa
import pytest
from beside_duckdb import pair
from doors import until

ROWS, GROUP_ROWS = 24_000, 8_000
GROUPS = ROWS // GROUP_ROWS
NUMBERS = itertools.count(1)


def table():
    chance = np.random.default_rng(7)

    def column(values, type=None):
        return pa.array(values, type).take(pa.array(chance.integers(0, len(values), ROWS), mask=chance.random(ROWS) < 0.05))

    times = 1_772_841_600_000_000 + np.arange(ROWS) * 9_000_000
    return pa.table({
        "id": np.arange(ROWS),
        "seen": pa.array(times, pa.timestamp("us")),
        "zoned": pa.array(times, pa.timestamp("us", "Asia/Kolkata")),
        # The clocks of the Chatham Islands go from 2:45 to 3:45 on 27 September 2026.
        "chatham": pa.array(times + 203 * 86_400_000_000, pa.timestamp("us", "Pacific/Chatham")),
        "country": column([f"a country with a long name {number}" for number in range(12)]),
        "page": column([f"/page/{number}" for number in range(40)]),
        "status": column([0, 200, 404, 500], pa.int32()),
        "paid": column([False, True]),
        "device": column([{"os": os, "version": version} for os in ["linux", "mac", None] for version in (1, 2)]),
        "x": column([0.0, -0.0, 1.5]),
        "bytes": column(range(100_000)),
    })


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    dimension = pa.table({"status": pa.array([200, 404], pa.int32()), "name": ["ok", "lost"]})
    with pair(tmp_path_factory.mktemp("derived"), {"t": table(), "d": dimension}, row_group_rows=GROUP_ROWS) as both:
        yield both


def counts(both, sql, theirs=None):
    """How many row groups the statement widens and derives when it is first asked, and how many chunks it reads. Checks its rows after that."""
    plan = "".join(str(cell) for row in both.ours(f"EXPLAIN ANALYZE {sql}") for cell in row)
    both.check(sql, theirs)

    def count(name):
        return sum(map(int, re.findall(rf"\b{name}=(\d+)", plan)))

    return count("states_widened"), count("states_derived"), count("chunks_hit") + count("chunks_missed")


def country(number):
    return f"'a country with a long name {number}'"


def own(column="bytes"):
    """An aggregate that no other test has, so that its family is new."""
    return f"sum({column} + {next(NUMBERS)})"


@pytest.mark.parametrize("keys", ["page,", "date_trunc('hour', seen),", "country,", ""])
def test_the_third_click_reads_no_chunk(both, keys):
    sql = f"SELECT {keys} count(*), {own()}, avg(bytes), max(x), count(DISTINCT status), min(page) FROM t WHERE {{}} GROUP BY ALL"
    assert counts(both, sql.format(f"country = {country(1)}"))[:2] == (0, 0)
    assert counts(both, sql.format(f"country = {country(2)}"))[:2] == (GROUPS, 0)
    clicks = [f"= {country(3)}", f"IN ({country(1)}, {country(5)}, NULL)", f"NOT IN ({country(1)}, {country(2)}, {country(3)}, {country(4)})"]
    for click in [*clicks, f"> {country(5)}", "LIKE '%1_'", "IS NULL", "= 'a country with a long name 1x'"]:
        assert counts(both, sql.format(f"country {click}")) == (0, GROUPS, 0), click


def test_several_columns_fields_and_a_filter_that_stays(both):
    sql = f"SELECT paid, {own()} FROM t WHERE bytes % 7 > 0 AND device.os = '{{}}' AND status >= {{}} GROUP BY 1"
    assert [counts(both, sql.format(*click))[:2] for click in [("linux", 200), ("mac", 404), ("mac", 200)]] == [(0, 0), (GROUPS, 0), (0, GROUPS)]


def test_a_changing_filter_that_cannot_be_a_key_has_to_stay_for_a_click(both):
    sql = f"SELECT paid, {own('id')} FROM t WHERE bytes > {{}} AND status >= {{}} GROUP BY 1"
    clicks = [(1, 1), (2, 2), (1, 3), (2, 4), (2, 5), (2, 6)]
    plans = [both.ours(f"EXPLAIN ANALYZE {sql.format(*click)}") for click in clicks]
    assert [sum(map(int, re.findall(r"states_widened=(\d+)", str(plan)))) for plan in plans] == [0, 0, 0, 0, GROUPS, 0]
    both.check(sql.format(2, 404))


def test_a_large_table_is_widened_in_idle_time_and_a_failed_attempt_is_not_repeated(tmp_path):
    group_rows, groups = 1 << 15, 12
    numbers = np.arange(group_rows * groups)
    with pair(tmp_path, {"t": {"kind": numbers % 5, "n": numbers}}, row_group_rows=group_rows) as both:

        def published():
            return both.servers[0].act("stats")[0]["results_published"]

        sql = "SELECT sum(n) FROM t WHERE kind = {}"
        both.check(sql.format(1))
        before = published()
        both.ours(f"EXPLAIN ANALYZE {sql.format(2)}")
        # Eight row groups are widened at once. The other four publish the states that were asked for, and wider ones later.
        until(lambda: published() >= before + groups + 4, "idle time has come")
        assert counts(both, sql.format(3)) == (0, groups, 0)
        # No footer shows that this key has a value for every other row.
        sql = "SELECT count(*) FROM (SELECT n // 2, max(n) FROM t WHERE kind = {} GROUP BY 1)"
        widened = [counts(both, sql.format(click))[0] for click in (1, 2, 3, 4)]
        assert widened[0] == 0 < widened[1] and widened[2:] == [0, 0]


def test_only_the_edge_of_a_window_is_computed(both):
    sql = f"SELECT status, {own()} FROM t WHERE id >= {{0}} AND country = 'a country with a long name {{0}}' GROUP BY 1"
    assert [counts(both, sql.format(click))[:2] for click in (1, 2, 3)] == [(0, 0), (GROUPS - 1, 0), (0, GROUPS - 1)]


@pytest.mark.parametrize(("key", "condition"), [("status", "bytes > {}"), ("status", "x >= {} - 1"), ("bytes", "status > {}")])
def test_many_values_and_floats_become_no_key(both, key, condition):
    sql = f"SELECT {key}, {own('id')} FROM t WHERE {condition} GROUP BY 1"
    assert [counts(both, sql.format(click))[:2] for click in (1, 2, 3)] == [(0, 0)] * 3


def test_rows_that_the_filter_drops_fail_nothing(both):
    sql = "SELECT paid, sum(1000 % status) FROM t WHERE status > {} GROUP BY 1"
    assert [counts(both, sql.format(click))[:2] for click in (1, 200, 404)] == [(0, 0)] * 3


def test_coarser_states_follow_from_finer_ones(both):
    total = own()
    assert counts(both, f"SELECT date_trunc('hour', seen), status, paid, {total}, count(bytes), sum(bytes), max(id) FROM t GROUP BY ALL")[1] == 0
    for coarser in [
        f"date_trunc('day', seen), {total}",
        f"CAST(seen AS DATE), date_part('hour', seen), max(id), {total}",
        f"paid, status >= 404, avg(bytes), {total}",
        f"{total}, count(bytes)",
    ]:
        assert counts(both, f"SELECT {coarser} FROM t GROUP BY ALL") == (0, GROUPS, 0), coarser
    assert counts(both, f"SELECT date_trunc('minute', seen), {total} FROM t GROUP BY 1")[1] == 0
    assert counts(both, f"SELECT status, {total} FROM t WHERE seen < TIMESTAMP '2026-03-07 00:30:00' GROUP BY 1")[1] == 0


def test_a_count_follows_from_an_average_and_an_exact_sum_does_not(both):
    counts(both, "SELECT page, paid, avg(status) FROM t WHERE status IS NULL OR paid GROUP BY ALL")
    assert counts(both, "SELECT paid, count(status) FROM t WHERE status IS NULL OR paid GROUP BY ALL") == (0, GROUPS, 0)
    assert counts(both, "SELECT paid, sum(status) FROM t WHERE status IS NULL OR paid GROUP BY ALL")[1] == 0


def test_hours_of_utc_give_no_days_of_a_zone(both):
    total = own()
    day = f"SELECT epoch(date_trunc('day', zoned)), {total} FROM t GROUP BY date_trunc('day', zoned)"
    # Midnight in Kolkata is 19,800 s before that of UTC.
    theirs = f"SELECT epoch(date_trunc('day', seen + INTERVAL 19800 SECOND)) - 19800, {total} FROM t GROUP BY 1"
    both.ours(f"SELECT date_bin(INTERVAL '1 hour', zoned), {total}, min(id) FROM t GROUP BY 1")
    assert counts(both, day, theirs)[1] == 0
    total = own()
    both.ours(f"SELECT date_trunc('hour', zoned), {total} FROM t GROUP BY 1")
    assert counts(both, *(re.sub(r"sum\(.*?\)", total, sql) for sql in (day, theirs))) == (0, GROUPS, 0)


def test_an_hour_whose_start_is_skipped_keeps_its_rows(both):
    total = own()
    both.ours(f"SELECT date_trunc('hour', chatham), {total} FROM t GROUP BY 1")
    hours = f"SELECT date_part('hour', {{}}), {total} FROM t GROUP BY 1"
    assert counts(both, hours.format("chatham"), hours.format("chatham AT TIME ZONE 'Pacific/Chatham'"))[1] == 0


def test_sketches_of_few_values_merge_without_keys(both):
    # A sketch of twelve values is exact.
    for click in (0, 200, 404, 500):
        both.check(f"SELECT approx_distinct(country) FROM t WHERE status = {click}", "SELECT 12")
    both.check("SELECT approx_distinct(country) FROM t JOIN d USING (status)", "SELECT 12")
