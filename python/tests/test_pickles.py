"""What pickles keep."""

import pickle

import flightcache
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import parquet


def copy(value):
    return pickle.loads(pickle.dumps(value))


def first(rows):
    return rows.to_arrow().column(0).to_pylist()


def test_a_connection_keeps_its_names_and_settings(server, url):
    cache = flightcache.connect(server.uri)
    cache.register("t", url)
    cache.register("frame", pa.table({"id": [3, 4, 5]}))
    cache.sql("CREATE TABLE kept AS SELECT id FROM frame WHERE id > 3")
    cache.sql("CREATE VIEW z AS SELECT id FROM t JOIN kept USING (id)")
    cache.sql("CREATE VIEW a AS SELECT sum(id) FROM z")
    cache.register("gone", url)
    cache.sql("CREATE VIEW broken AS SELECT id FROM gone")
    cache.register("gone", pa.table({"id": [1]}))
    cache.sql("SET TimeZone = 'Asia/Tokyo'")
    cache.query("SET TimeZone = 'Europe/Paris'")
    hour = "SELECT hour(TIMESTAMPTZ '2026-01-01 00:00:00+00')"
    for again in (copy(cache), copy(copy(cache))):
        assert first(again.sql("FROM a")) == [9]
        assert first(again.sql("FROM frame")) == [3, 4, 5]
        assert first(again.sql(hour)) + first(again.query(hour)) == [9, 1]
        with pytest.raises(flightcache.InvalidRequest, match="a name of this connection"):
            again.query("FROM t")
        with pytest.raises(flightcache.InvalidRequest, match="could not be created"):
            again.sql("FROM broken")
        assert again.deregister("t")
    cache.close()
    assert first(copy(cache).sql("SELECT 1")) == [1]


def test_a_scan_keeps_its_arguments_and_leaves_the_frames_behind(server, url):
    cache = flightcache.connect(server.uri)
    cache.register("large", pa.table({"n": range(100_000)}))
    scan = cache.scan(url, columns=["id"], filter="id % 2 = 1", rows=[9, 4, 7, 1], limit=2)
    assert copy(scan).to_arrow().to_pydict() == {"id": [9, 7]}
    assert all(len(pickle.dumps(value)) < 20_000 for value in (scan, cache.dataset(url), cache.shards(url, 2)[0]))
    with pytest.raises(TypeError, match="to_arrow"):
        pickle.dumps(cache.sql("SELECT 1"))


@pytest.mark.parametrize("table", ["", "0.parquet"])
def test_a_pickle_names_its_snapshot(cache, s3, table):
    def pickles(rows):
        url = s3.put("python/named/0.parquet", parquet(pa.table({"id": rows}))).removesuffix("0.parquet") + table
        return [[pickle.dumps(value) for value in (cache.dataset(url), cache.scan(url), cache.shards(url, 1))] for _ in range(2)]

    old, again = pickles([1, 2])
    assert old == again
    assert not set(old) & set(pickles([3, 4])[0])


def test_no_two_pickles_of_a_view_are_equal(cache, files):
    pq.write_table(pa.table({"id": [1]}), files / "viewed.parquet")
    cache.query(f"CREATE VIEW viewed AS FROM 'file://{files}/viewed.parquet'")
    dataset = cache.dataset("viewed")
    assert pickle.dumps(dataset) != pickle.dumps(dataset)
    cache.query("DROP VIEW viewed")


def test_a_table_for_datafusion(cache, s3):
    import datafusion

    url = s3.put("python/pickled_table.parquet", parquet(pa.table({"id": [1, 2, 3]})))
    stored = pickle.dumps(cache.table(url))
    context = datafusion.SessionContext()
    context.register_table("t", copy(pickle.loads(stored)))
    total = context.sql("SELECT sum(id) AS total FROM t WHERE id > 1")
    assert total.to_pydict() == cache.push_down(context, total).to_pydict() == {"total": [5]}
    s3.put("python/pickled_table.parquet", parquet(pa.table({"id": [4]})))
    assert pickle.dumps(cache.table(url)) != stored
