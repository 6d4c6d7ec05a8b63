"""ORDER BY … LIMIT at the scan: it has DuckDB's rows, skips row groups, and reuses their first rows."""

import random
import re
import urllib.request

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from beside_duckdb import pair
from doors import until
from tenants import team
from test_operators import KEYS, analyzed, order, table

ROWS, GROUP_ROWS = 12_000, 1_000


def events():
    chance = np.random.default_rng(3)
    # Only the fifth row group has a NaN, whose sign is set.
    rising = np.where(np.arange(ROWS) == 4_321, -np.nan, np.arange(ROWS) / 4)
    zeros = pa.array(chance.choice([0.0, -0.0, np.nan, -np.nan, -1.0], ROWS), pa.float32(), mask=chance.random(ROWS) < 0.001)
    return table(1, ROWS).append_column("nth", [np.arange(ROWS)]).append_column("rising", [rising]).append_column("zeros", zeros)


@pytest.fixture(scope="module")
def on(tmp_path_factory):
    with pair(tmp_path_factory.mktemp("on"), {"t": events()}, 1, ["--capacity", "256MiB"], GROUP_ROWS) as both:
        yield both


@pytest.fixture(scope="module")
def off(tmp_path_factory):
    with pair(tmp_path_factory.mktemp("off"), {"t": events()}, 1, ["--capacity", "256MiB", "--reuse", "off"], GROUP_ROWS) as both:
        yield both


def counters(both, sql, *names):
    both.check(sql, ordered=True)
    plan = analyzed(both, sql)
    assert "top=" in plan, plan
    return [int(re.search(rf"\b{name}=(\d+)", plan)[1]) for name in names]


def published(server):
    with urllib.request.urlopen(f"{server.admin}/metrics") as response:
        return int(re.search(r'results_published_total\{kind="top_rows"\} (\d+)', response.read().decode())[1])


@pytest.mark.parametrize("seed", range(2))
def test_random_orders(on, off, seed):
    chance = random.Random(seed)
    for _ in range(5):
        keys = order(chance, [*chance.sample([*KEYS, "x", "nth", "rising", "zeros"], chance.choice([1, 2, 3])), "id"])
        for condition in ["true", "few = 5 AND nth > 2500", "few = 5 AND nth > 3500", "long LIKE '%77'"]:
            limit = chance.choice(["1", "7", "40", "30 OFFSET 600"])
            chance.choice([on, on, off]).check(f"SELECT id, long, list FROM t WHERE {condition} ORDER BY {keys} LIMIT {limit}", ordered=True)


def test_ties_do_not_depend_on_the_cache(on, off):
    for condition in ["nth >= 7000", "nth >= 3000", "true"]:
        sql = f"SELECT id FROM t WHERE {condition} ORDER BY few NULLS LAST LIMIT 9"
        assert on.ours(sql) == off.ours(sql)


def test_the_latest_rows_are_read_of_one_row_group(off):
    assert counters(off, "SELECT * FROM t ORDER BY nth DESC LIMIT 100", "row_groups", "row_groups_pruned") == [1, 11]


def test_other_columns_are_read_for_the_winners_only(off):
    hit, missed = counters(off, "SELECT id, long, day FROM t ORDER BY id LIMIT 1", "chunks_hit", "chunks_missed")
    assert hit + missed == 1 + 3


def test_the_winners_pages_become_chunks_when_they_win_again(tmp_path):
    wide = {"id": np.arange(40_000), "text": [random.Random(row).randbytes(100).hex() for row in range(40_000)]}
    pq.write_table(pa.table(wide), tmp_path / "wide.parquet", use_dictionary=False, write_page_index=True, data_page_size=64 << 10)
    with pair(tmp_path, {}, 1, ["--capacity", "256MiB"]) as both:
        plans = [analyzed(both, f"SELECT * FROM 'file://{tmp_path}/wide.parquet' ORDER BY id DESC LIMIT 3") for _ in range(3)]
    assert [re.search(r"store_bytes=[\d.]+ ?(\w?)", plan)[1] for plan in plans] == ["K", "M", ""], plans


def test_cached_floats_have_true_bounds(off):
    until(lambda: counters(off, "SELECT nth FROM t ORDER BY rising DESC LIMIT 5", "row_groups_pruned")[0] >= 9, "chunks are encoded")


def test_a_window_slides_and_a_smaller_limit_of_other_columns_follows(on):
    on.check("SELECT id FROM t WHERE nth >= 1500 AND flag ORDER BY narrow, id LIMIT 100", ordered=True)
    plan = analyzed(on, "SELECT long FROM t WHERE flag AND nth >= 2500 ORDER BY narrow, id LIMIT 10")
    assert re.search(r"top_rows_reused=9\b", plan), plan
    on.check("SELECT long FROM t WHERE flag AND nth >= 2500 ORDER BY narrow, id LIMIT 10", ordered=True)


def test_new_filters_test_only_the_unfiltered_first_rows(tmp_path):
    chance = np.random.default_rng(5)
    rows = 24 * 17_000
    values = np.where(chance.random(rows) < 2e-5, np.nan, chance.exponential(3, rows).round())
    columns = {"id": np.arange(rows), "kind": chance.integers(0, 10_000, rows), "value": pa.array(values, mask=np.arange(rows) % 17_000 == 77)}
    sql = "SELECT id FROM t WHERE {} ORDER BY value DESC NULLS FIRST, id DESC LIMIT 20"
    # Integers with a NULL have no bound, whereas floats get one whenever their chunk is encoded.
    columns["whole"] = pa.array(chance.integers(0, 1_000, rows), mask=np.arange(rows) % 17_000 == 77)
    by_integer = sql.replace("value", "whole")
    with pair(tmp_path, {"t": pa.table(columns)}, 1, ["--capacity", "256MiB"], 17_000) as both:
        for kind in (500, 600):
            both.check(by_integer.format(f"kind < {kind}"), ordered=True)
        # Each filter begins some eight of the 24 row groups before any has returned rows. At least eight others are wanted twice.
        until(lambda: published(both.servers[0]) >= 2 * 24 + 8, "the unfiltered rows are computed")
        both.check(f"{sql.format('true')} OFFSET 900", ordered=True)
        for ordered in (by_integer, sql):
            assert int(re.search(r"top_rows_reused=(\d+)", analyzed(both, ordered.format("kind < 700")))[1]) >= 8
        for condition in ["kind < 3", "kind < 40", "kind > 5", "kind < 900 AND id > 40000", "value < 15 OR kind = 7", "kind % 7 = 1"]:
            for offset in (0, 9, 300):
                both.check(f"{sql.format(condition)} OFFSET {offset}", ordered=True)


def test_later_runs_of_files_are_pruned_and_cut_no_result_short(on, tmp_path_factory):
    directory = next(tmp_path_factory.getbasetemp().glob("on[0-9]")) / "many"
    directory.mkdir()
    for file in range(70):
        pq.write_table(pa.table({"n": [file, file + 100 * (file in (66, 69)), 1000 - file]}), directory / f"{file}.parquet")
    many = f"'file://{directory}/'"
    assert "row_groups_pruned=67," in analyzed(on, f"SELECT n FROM {many} ORDER BY n LIMIT 3")
    assert on.ours(f"SELECT n FROM {many} ORDER BY n LIMIT 3") == [(0,), (0,), (1,)]
    assert on.ours(f"SELECT n FROM {many} ORDER BY n LIMIT 3 OFFSET 135") == [(68,), (68,), (69,)]
    assert on.ours(f"SELECT n FROM {many} ORDER BY n LIMIT 3 OFFSET 138") == [(166,), (169,), (931,)]


def test_a_cluster_finds_the_first_rows_of_a_directory_without_its_slash(tmp_path):
    with team(tmp_path, nodes=3) as cluster:
        first = min(cluster.orders, key=lambda order: order["id"])
        assert cluster.user("admin").rows(f"SELECT amount FROM '{cluster.lake}orders' ORDER BY id LIMIT 1") == [(first["amount"],)]
