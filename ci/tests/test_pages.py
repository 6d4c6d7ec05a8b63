"""Few rows cost their pages, and small row groups share requests. Expected rows are pyarrow's."""

import concurrent.futures
import io
import random

import counted
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from conftest import seed
from counted import parquet

ROWS = 120_000


def events(rows):
    rng, ids = np.random.default_rng(5), np.arange(rows)
    tags = pa.ListArray.from_arrays(np.concatenate([[0], np.cumsum(ids % 3)]), rng.integers(0, 2**62, int(np.sum(ids % 3))), mask=pa.array(ids % 10 == 0))
    inner = pa.field("seq", pa.int64(), nullable=False)
    place = pa.StructArray.from_arrays([ids * 3, rng.random(rows)], fields=[inner, pa.field("y", pa.float64())], mask=pa.array((ids > 90_000) & (ids < 90_004)))
    return pa.table({"id": ids, "kind": pc.cast(pa.array(ids % 20), pa.string()), "a": rng.random(rows), "tags": tags, "place": place})


EVENTS = events(ROWS)
OPTIONS = {"use_dictionary": ["kind"], "max_rows_per_page": 2_000, "compression": "none"}
INDEXED = parquet(EVENTS, write_page_index=True, **OPTIONS)
IMAGES = pa.table({"id": range(200), "image": [{"bytes": random.Random(at).randbytes(30_000), "path": f"{at}.jpg"} for at in range(200)]})


@pytest.fixture(scope="module")
def lake():
    with counted.lake() as lake:
        yield lake


@pytest.mark.parametrize(("scan", "rows"), [
    ({"filter": "id = 65432"}, [65_432]),
    ({"filter": "id IN (3999, 4000) AND a >= 0"}, [3_999, 4_000]),
    ({"filter": "id BETWEEN 119990 AND 130000"}, range(119_990, ROWS)),
    ({"filter": "place.seq = 30000"}, [10_000]),
    ({"filter": "place.seq IS NULL"}, [90_001, 90_002, 90_003]),
    ({"filter": "id = 500 AND place.seq = 300000"}, []),
    ({"rows": [77_777, 77_776, 77_777]}, [77_777, 77_776, 77_777]),
    ({"limit": 10}, range(10)),
], ids=str)
@pytest.mark.parametrize("version", ["1.0", "2.0"])
def test_few_rows_cost_their_pages_once(lake, scan, rows, version):
    data = INDEXED if version == "1.0" else parquet(EVENTS, write_page_index=True, data_page_version=version, **OPTIONS)
    url = lake.put(f"{len(lake.store.objects)}/t.parquet", data)
    wanted = EVENTS.take(pa.array(rows, pa.int64())).to_pylist()
    before = lake.total("resident_bytes")
    with lake.cost() as spent:
        assert lake.scan(url, **scan).to_pylist() == wanted
    assert spent.bytes < len(data) * 0.55 and spent.requests <= 7 and lake.total("resident_bytes") - before < len(data) / 8, spent
    with lake.free():
        for _ in range(3):
            assert lake.scan(url, **scan).to_pylist() == wanted


def test_pages_that_are_not_kept_are_read_once(lake):
    url = lake.put("never/t.parquet", INDEXED)
    with lake.cost() as kept:
        lake.scan(lake.put("auto/t.parquet", INDEXED), filter="id = 65432")
    before = lake.total("resident_chunks")
    with lake.cost() as spent:
        assert lake.scan(url, filter="id = 65432", populate="never").to_pylist() == EVENTS.slice(65_432, 1).to_pylist()
    assert spent.bytes <= kept.bytes < len(INDEXED) * 0.55 and lake.total("resident_chunks") == before


def test_a_cached_column_of_a_filter_rules_out_the_pages_of_another(lake):
    url = lake.put("cached/t.parquet", INDEXED)
    lake.scan(url, columns=["id"])
    with lake.cost() as spent:
        assert lake.scan(url, columns=[], filter="a >= 0 AND place.y >= 0 AND id = 500").num_rows == 1
    assert spent.bytes < 50_000


def test_an_aggregate_reads_pages_too(lake):
    url = lake.put("aggregate/t.parquet", INDEXED)
    with lake.cost() as spent:
        found = lake.sql(f"SELECT count(*) AS n, max(a) AS a FROM '{url}' WHERE id >= 50000 AND id < 53000 AND kind = '7'")
    assert found.to_pylist() == [{"n": 150, "a": max(EVENTS["a"].to_pylist()[50_007:53_000:20])}] and spent.bytes < len(INDEXED) / 10


def test_a_scan_of_most_pages_does_not_read_the_index(lake):
    data = parquet(EVENTS, write_page_index=True, **OPTIONS | {"max_rows_per_page": 100})
    for at, (text, requests) in enumerate([(None, 2), ("kind = '7'", 3), ("id > 1000", 3)]):
        with lake.cost() as spent:
            lake.scan(lake.put(f"most/{at}/t.parquet", data), columns=["id", "kind", "a"], **{"filter": text} if text else {})
        assert spent.requests <= requests + (text == "kind = '7'"), text
    with lake.cost() as spent:
        assert lake.scan(lake.put("most/few/t.parquet", data), columns=["a"], filter="id = 777").to_pylist() == [{"a": EVENTS["a"][777].as_py()}]
    assert spent.requests <= 4 and spent.bytes < len(data) / 4


@pytest.mark.parametrize("is_indexed", [True, False])
def test_rows_in_any_order_cost_at_most_twice_the_file_and_are_kept_once(lake, is_indexed):
    data = parquet(IMAGES, row_group_size=100, use_dictionary=False, write_page_index=is_indexed, write_batch_size=1, data_page_size=50_000)
    url = lake.put(f"images/{is_indexed}/t.parquet", data)
    order = random.Random(1).sample(range(200), 200)
    before = lake.total("resident_bytes")
    with lake.cost() as spent:
        with lake.cost() as first:
            assert lake.scan(url, rows=order[:1]).to_pylist() == IMAGES.take(order[:1]).to_pylist()
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            for at, found in zip(order, pool.map(lambda at: lake.scan(url, rows=[at]), order), strict=True):
                assert found.to_pylist() == IMAGES.slice(at, 1).to_pylist()
    assert spent.bytes < 2 * len(data) and lake.total("resident_bytes") - before < 1.1 * len(data)
    assert not is_indexed or first.bytes < 200_000


def test_a_small_field_beside_a_large_one_in_row_groups_of_few_rows(lake):
    url = lake.put("paths/t.parquet", parquet(IMAGES, row_group_size=100, use_dictionary=False))
    with lake.cost() as spent:
        assert lake.scan(url, columns=["image.path"])["image.path"].to_pylist() == [f"{at}.jpg" for at in range(200)]
    assert spent.bytes < 100_000


@pytest.mark.parametrize("fill", [b"\x00", b"\xff", b"\x19"])
def test_a_damaged_index_counts_as_none(lake, fill):
    metadata = pq.read_metadata(io.BytesIO(INDEXED))
    last = metadata.row_group(0).column(metadata.num_columns - 1)
    start, end = last.data_page_offset + last.total_compressed_size, len(INDEXED) - 8 - metadata.serialized_size
    url = lake.put(f"damaged/{fill.hex()}/t.parquet", INDEXED[:start] + fill * (end - start) + INDEXED[end:])
    assert lake.scan(url, filter="id = 65432").to_pylist() == EVENTS.slice(65_432, 1).to_pylist()


@pytest.mark.parametrize("case", [0, *(pytest.param(case, marks=pytest.mark.slow) for case in range(1, 40))])
def test_any_sequence_of_reads_has_the_written_rows(lake, case):
    """Each read meets the pages, fields and chunks that the earlier ones left."""
    rng = random.Random(seed(case))
    options = {
        "row_group_size": rng.choice([50_000, ROWS]), "max_rows_per_page": rng.choice([97, 2_000, 20_000]), "write_page_index": rng.random() < 0.8,
        "use_dictionary": rng.random() < 0.5, "dictionary_pagesize_limit": 20_000, "compression": rng.choice(["none", "zstd"]),
        "data_page_version": rng.choice(["1.0", "2.0"]), "write_batch_size": rng.choice([64, 1_024]),
    }
    url = lake.put(f"sequences/{case}/t.parquet", parquet(EVENTS, **options))
    table = EVENTS.append_column("place.seq", pc.struct_field(EVENTS["place"], "seq")).append_column("place.y", pc.struct_field(EVENTS["place"], "y"))
    for _ in range(25):
        start, count = rng.choice([0, 49_990, 89_990, rng.randrange(ROWS)]), rng.choice([1, 20, 3_000])
        rows = [rng.randrange(start, min(ROWS, start + count)) for _ in range(3)]
        in_range = table.slice(start, count)
        scan, wanted = rng.choice([
            ({"rows": rows}, table.take(rows)),
            ({"limit": count}, table.slice(0, count)),
            ({"filter": f"id >= {start} AND id < {start + count} AND a < 0.5"}, in_range.filter(pc.less(in_range["a"], 0.5))),
            ({"filter": f"place.seq >= {3 * start} AND place.seq < {3 * (start + count)}"}, in_range.filter(pc.is_valid(in_range["place.seq"]))),
            ({"filter": f"id >= {start}", "limit": count}, in_range),
        ])
        columns = rng.sample(table.column_names, rng.randint(1, 5))
        assert lake.scan(url, columns=columns, **scan).to_pydict() == wanted.select(columns).to_pydict(), (options, columns, scan)


def test_tiny_row_groups_share_requests(lake):
    table = EVENTS.slice(0, 40_000)
    data = parquet(table, row_group_size=100)
    for at, read in enumerate([
        lambda url: lake.scan(url, columns=["a"])["a"] == table["a"],
        lambda url: lake.scan(url, columns=["id"], filter="kind = '3'")["id"].to_pylist() == list(range(3, 40_000, 20)),
        lambda url: lake.sql(f"SELECT sum(id) AS s FROM '{url}'").to_pylist() == [{"s": sum(range(40_000))}],
    ]):
        url = lake.put(f"tiny/{at}/t.parquet", data)
        with lake.cost() as spent:
            assert read(url)
        assert spent.requests <= 5 and spent.bytes < 1.1 * len(data), spent
        with lake.free():
            assert read(url)
