"""A table of more than 5,000 files, whose sample takes a partition key for a number although the key is text."""

import flightcache
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
from conftest import load, parquet, servers

mock_store = load("mock_store", "ci/lab/mock_store.py").mock_store


def test_a_key_that_is_described_as_text_is_compared_as_text():
    file = parquet(pa.table({"v": [1]}))
    with mock_store() as store:
        for day, shop in [(300, "web"), *((day, shop) for day in range(100, 560) for shop in range(11))]:
            store.put(f"sales/day={day}/shop={shop}/a.parquet", file)
        server = servers.Server("--source", "s3://lake/", "--freshness", "1h", env=store.env)
        try:
            with flightcache.connect(server.uri) as cache:
                frame = cache.scan_polars("s3://lake/sales/").filter(pl.col("day") == 107, pl.col("shop") < "2")
                assert sorted(frame.collect()["shop"]) == ["0", "1", "10"]
                day = cache.dataset("s3://lake/sales/").filter(pc.field("day") == 107)
                assert day.count_rows(filter=pc.field("shop") >= "9") == 1
                assert day.count_rows(filter=pc.field("shop").isin(["01", "2"])) == 1
        finally:
            server.stop()
