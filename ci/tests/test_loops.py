"""Data that is larger than the cache, and what the server predicts for other capacities."""

import functools
import random
import statistics
import subprocess

import conftest
import numpy as np
import pyarrow as pa
import pytest
import sample_store
from counted import lake, parquet

MIB = 1 << 20


@pytest.fixture(autouse=True)
def own_etags(monkeypatch):
    """Gives each test its own cache of ETags.

    A loop has more files than the shared cache holds. And if that cache has an equal file of an earlier test, each request compares all bytes.
    """
    monkeypatch.setattr(sample_store, "etag_of", functools.cache(sample_store.etag_of.__wrapped__))


def files(lake, name, mebibytes):
    """A table of files of 1 MiB, each with one row group."""

    def values(seed):
        return np.random.default_rng(seed).integers(-(2**63), 2**63, MIB // 8)

    return [lake.put(f"{name}/{at:03}.parquet", parquet({"v": values(at)}, use_dictionary=False, compression="none")) for at in range(mebibytes)]


def large_groups(mebibytes):
    values = np.random.default_rng(1).integers(-(2**63), 2**63, int(mebibytes * MIB) // 8)
    return parquet({"v": values}, row_group_size=75_000, use_dictionary=False, compression="none")


READS = {
    "scan": lambda lake, url: lake.scan(url=url),
    "aggregate": lambda lake, url: lake.sql(f"SELECT max(v % 1000) FROM '{url}'"),
    "rows": lambda lake, url: lake.sql(f"SELECT median(v % 1000) FROM '{url}'"),
}


def missed(lake, read, url):
    with lake.cost() as spent:
        READS[read](lake, url)
    return spent.bytes


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("times", [1.1, pytest.param(1.5, marks=pytest.mark.slow), 3])
def test_a_loop_hits_what_fits_from_its_third_round(read, times):
    data = large_groups(16 * times)
    # With one core, a statement has one partition. A slow test below covers two partitions.
    flags = () if read == "scan" else ("--cores", "1")
    with lake("--capacity", "16MiB", *flags, objects={"t.parquet": data}) as cache:
        rates = [1 - missed(cache, read, "s3://lake/t.parquet") / len(data) for _ in range(6)]
    assert min(rates[2:]) >= 0.85 / times, rates


@pytest.mark.slow
@pytest.mark.seconds(5)
@pytest.mark.parametrize("read", ["aggregate", "rows"])
def test_a_loop_of_two_partitions_hits_what_fits_in_most_rounds(read):
    """In a single round, the loads of one partition can evict row groups that the other partition has not read yet."""
    data = large_groups(48)
    with lake("--capacity", "16MiB", "--cores", "2", objects={"t.parquet": data}) as cache:
        rates = [1 - missed(cache, read, "s3://lake/t.parquet") / len(data) for _ in range(11)]
    assert statistics.median(rates[2:]) >= 0.85 / 3, rates


@pytest.mark.parametrize("read", ["filter", "statement"])
def test_a_loop_over_small_compressed_files_keeps_their_footers(read):
    pages = pa.array([f"page/{number}" for number in range(5000)])

    def file(seed):
        values = np.random.default_rng(seed).integers(0, 10**6, (3, 40_000))
        return parquet({"a": values[0] / 7, "b": values[1], "s": pages.take(values[2] % 5000)}, compression="zstd", row_group_size=20_000)

    objects = {f"t/{at:02}.parquet": file(at) for at in range(18)}
    size = sum(map(len, objects.values()))
    # Concurrent loads end in any order, which decides what so small a cache admits. So row groups are loaded one at a time.
    with lake("--capacity", f"{size * 2 // 3}B", "--cores", "1", "--read-ahead", "1B", objects=objects, reuse="on") as cache:
        costs = []
        for at in range(6):
            with cache.cost() as spent:
                if read == "statement":
                    cache.sql(f"SELECT max(a + {at}), max(b), max(s) FROM 's3://lake/t/' WHERE b % 7 <> {at}")
                for key in objects if read == "filter" else []:
                    cache.scan(url=f"s3://lake/{key}", filter="b % 100 = 3")
            costs.append(spent.bytes)
    # A statement reads its filter's column along again, since it lies between the others.
    assert costs[0] < size * (1.5 if read == "statement" else 1.05) and max(costs[2:]) <= costs[0] * (1 - 0.85 / 1.5), costs


def test_an_aggregate_begins_with_the_cached_row_groups():
    data = large_groups(24)
    with lake("--capacity", "16MiB", "--cores", "1", objects={"t.parquet": data}) as cache:
        # This leaves the last row groups, which a scan in order would evict before it reaches them.
        cache.scan(url="s3://lake/t.parquet")
        assert missed(cache, "aggregate", "s3://lake/t.parquet") < 0.6 * len(data)


@pytest.mark.parametrize("read", ["scan", "aggregate"])
def test_a_hot_table_outlasts_repeated_scans(read):
    objects = {"hot.parquet": large_groups(4), "large.parquet": large_groups(24), **dict.fromkeys((f"{at}.parquet" for at in range(4)), large_groups(8))}
    with lake("--capacity", "16MiB", objects=objects) as cache:
        for others in [["0", "0", "1", "1", "2", "2", "3", "3"], ["large"] * 5]:
            for name in ["hot"] * 5 + others:
                missed(cache, read, f"s3://lake/{name}.parquet")
            assert missed(cache, read, "s3://lake/hot.parquet") == 0


def test_warming_loads_what_a_loop_left_out():
    with lake("--capacity", "16MiB") as cache:
        urls = files(cache, "t", 32)
        for url in urls * 4:
            cache.scan(url=url)
        cache.server.act("warm", {"url": urls[20]})
        with cache.free():
            cache.scan(url=urls[20])


@pytest.mark.parametrize("times", [1.1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_loop_hits_what_fits_the_disk(tmp_path, times):
    data = large_groups(64 * times)
    # Concurrent loads end in any order, which decides what so small a disk admits. So row groups are loaded one at a time.
    flags = ("--capacity", "8MiB", "--disk", str(tmp_path), "--disk-capacity", "64MiB", "--cores", "1", "--read-ahead", "1B")
    with lake(*flags, objects={"t.parquet": data}) as cache:
        rates = [1 - missed(cache, "scan", "s3://lake/t.parquet") / len(data) for _ in range(6)]
    assert min(rates[2:]) >= 0.85 / times, rates


def skewed(urls):
    return random.Random(1).choices(urls, [1 / rank for rank in range(1, len(urls) + 1)], k=400)


WORKLOADS = {
    "skewed": skewed,
    "loop": lambda urls: urls[:24] * 8,
    "hot set beside scans": lambda urls: [url for at in range(0, 168, 7) for url in [*urls[:6], *(urls[6:] * 3)[at : at + 7]]],
}


def curve_after(workload, capacity):
    with lake("--capacity", f"{capacity}MiB") as cache:
        urls = WORKLOADS[workload](files(cache, "t", 62))
        for url in urls:
            cache.scan(url=url)
        rows = cache.sql("SELECT scale, hit_rate FROM system.sizing WHERE tier = 'memory'").to_pylist()
        return {row["scale"]: row["hit_rate"] for row in rows}, 1 - cache.total("store_bytes") / (len(urls) * MIB)


@pytest.mark.parametrize("workload", ["skewed", *(pytest.param(name, marks=pytest.mark.slow) for name in list(WORKLOADS)[1:])])
def test_the_curve_predicts_servers_of_half_and_twice_the_size(workload):
    predicted, real = curve_after(workload, 16)
    assert list(predicted) == [0.25, 0.5, 1, 2, 4, 8]
    real = {0.5: curve_after(workload, 8)[1], 1: real, 2: curve_after(workload, 32)[1]}
    assert {scale: predicted[scale] for scale in real} == pytest.approx(real, abs=0.05)


def test_the_curve_is_of_all_nodes_and_both_tiers(tmp_path):
    with lake("--capacity", "16MiB", nodes=2) as cache:
        assert {row["hit_rate"] for row in cache.sql("FROM system.sizing").to_pylist()} == {None}
        files(cache, "t", 8)
        for _ in range(4):
            READS["aggregate"](cache, "s3://lake/t/")
        [real] = cache.sql("SELECT * FROM system.sizing WHERE scale = 1").to_pylist()
        assert (real["tier"], real["capacity_bytes"], real["store_bytes"]) == ("memory", 32 * MIB, cache.total("store_bytes"))
        assert real["hit_rate"] == pytest.approx(0.75, abs=0.03) and real["store_cost"] > 0
    with lake("--capacity", "16MiB", "--disk", str(tmp_path), "--disk-capacity", "64MiB") as cache:
        cache.scan(url=files(cache, "t", 1)[0])
        shown = subprocess.run([conftest.BIN / "flightcache", "--server", cache.server.uri, "stats"], capture_output=True, text=True, check=True).stdout
        assert "disk of all nodes" in shown and "512.0 MiB" in shown
        cache.server.act("set_capacity", {"capacity_bytes": 4 * MIB})
        [sizing] = cache.server.act("sizing")
        assert [(point["capacity_bytes"], point["asked_bytes"]) for point in sizing["points"][:2]] == [(MIB, 0), (2 * MIB, 0)]
