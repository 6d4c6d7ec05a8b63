"""The planner's estimates come from the footers, for every kind of table, and `EXPLAIN` shows them."""

import random
import re

import conftest
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import Doors, cluster, rows_of
from formats import spark
from formats.clients import serving
from formats.spark import LATEST
from formats.store import recording_bucket

SALES, ITEMS, BRANDS = 40_000, 2_000, 40


def choices(explained):
    """The estimated rows of each join's left input, right input and output, from the top."""
    logical = dict(explained)["logical_plan"]
    return [tuple(map(int, rows)) for rows in re.findall(r"JoinChoice: .* left=(\d+), right=(\d+), output=(\d+)", logical)]


@pytest.fixture(scope="module")
def shop(files):
    root = files / "join-order"
    numbers = random.Random(1)
    (root / "sales").mkdir(parents=True)
    sold = [numbers.randrange(ITEMS) for _ in range(SALES)]
    for part in range(4):
        pq.write_table(pa.table({"item": sold[part::4]}), root / "sales" / f"{part}.parquet", row_group_size=2_500)
    items = pa.table({"id": range(ITEMS), "brand": [f"brand {number % BRANDS}" for number in range(ITEMS)]})
    pq.write_table(items, root / "items.parquet")
    with cluster(conftest, 1, "--source", f"file://{files}/", env={}) as [server]:
        doors = Doors(server, None)
        yield doors, f"file://{root}", sold
        doors.connection.close()


def test_dictionaries_tell_how_selective_a_filter_is(shop):
    doors, root, sold = shop
    statement = f"SELECT count(*) FROM '{root}/sales/' JOIN '{root}/items.parquet' ON item = id WHERE brand = 'brand 7'"
    [(build, probe, output)] = choices(rows_of(doors.execute(f"EXPLAIN {statement}")))
    assert probe == SALES
    assert 0.5 < build / (ITEMS / BRANDS) < 2
    assert 0.5 < output / (SALES / BRANDS) < 2
    assert rows_of(doors.execute(statement)) == rows_of(pa.table({"rows": [sum(item % BRANDS == 7 for item in sold)]}))


def test_the_distinct_values_of_row_groups_and_files_are_not_added_up(shop):
    doors, root, _ = shop
    groups = f"SELECT item * 1000 AS key, count(*) AS sales FROM '{root}/sales/' GROUP BY item"
    statement = f"SELECT sales FROM ({groups}) JOIN '{root}/items.parquet' ON key = id"
    [rows] = choices(rows_of(doors.execute(f"EXPLAIN {statement}")))
    assert rows[:2] == pytest.approx((ITEMS, ITEMS), rel=0.1)


def test_iceberg_and_delta_tables_have_row_counts():
    with recording_bucket(spark.lake()) as store, serving(1, "--source", "s3://lake/", env=store.env) as clients:
        for result in LATEST.values():
            [rows] = choices(clients.sql(f"EXPLAIN SELECT count(*) FROM {result.table.sql} AS a, (VALUES (1), (2))"))
            assert sorted(rows[:2]) == sorted([2, max(1, result.expected.num_rows)]), result.table.sql
