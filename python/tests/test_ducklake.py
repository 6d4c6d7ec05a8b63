"""A DuckLake through this package: scans, its own SQL, and shards."""

import flightcache
import pytest
from conftest import load, servers

writer = load("ducklake_writer", "ci/tests/ducklake/writer.py")


@pytest.fixture
def lake(tmp_path):
    with writer.duckdb_process(servers) as duckdb:
        yield writer.Lake(duckdb, tmp_path / "lake.sqlite", tmp_path / "data")


def rows_of(*batches):
    return sorted((row["id"], row["item"]) for batch in batches for row in batch.to_pylist())


def test_files_and_inlined_rows_with_deletes(lake, tmp_path):
    lake.create("orders", (0, 40), (40, 44))
    earlier = lake.snapshot()
    lake.run("DELETE FROM orders WHERE id < 15", "DELETE FROM orders WHERE id IN (15, 43)")
    (tmp_path / "server.toml").write_text(f'[[catalog]]\nname = "lake"\nkind = "ducklake"\nuri = "sqlite://{lake.database}"\n')
    server = servers.Server("--source", f"file://{lake.data}/", "--config", tmp_path / "server.toml", env={})
    name = "lake.main.orders"
    try:
        with flightcache.connect(server.uri) as cache:
            assert rows_of(cache.scan(name).to_arrow()) == writer.orders(16, 43)
            assert rows_of(*(batch for shard in cache.shards(name, 3, batch_rows=7) for batch in shard)) == writer.orders(16, 43)
            assert rows_of(cache.sql(f"SELECT * FROM {name} WHERE id >= 38").to_arrow()) == writer.orders(38, 43)
            assert rows_of(cache.scan(name, version=earlier).to_arrow()) == writer.orders(44)
            assert rows_of(cache.sql(f"SELECT * FROM {name} VERSION AS OF {earlier}").to_arrow()) == writer.orders(44)
    finally:
        server.stop()
