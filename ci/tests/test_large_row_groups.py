"""A request reads a chunk once however full the cache is, and streams row groups above its memory. Expected rows are pyarrow's and DuckDB's."""

import io
import json

import counted
import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from counted import parquet
from pyarrow import flight

ROWS = 150_000
MEMORY = 4 << 20
# What a footer and a page index cost at most.
FOOTER = 600_000


def wide(rows):
    rng, ids = np.random.default_rng(7), np.arange(rows)
    # A few lists fill a page of their own.
    lengths = np.where(ids % 50_000 == 777, 20_000, ids % 4)
    tags = pa.ListArray.from_arrays(np.concatenate([[0], np.cumsum(lengths)]), rng.integers(0, 2**62, int(np.sum(lengths))), mask=pa.array(ids % 8 == 0))
    text = pa.array(rng.bytes(16 * rows).hex(" ", 16).split(), mask=ids % 11 == 0)
    place = pa.StructArray.from_arrays([ids * 3, rng.random(rows)], ["seq", "y"], mask=pa.array(ids % 13 == 0))
    return pa.table({"id": ids, "kind": pc.cast(pa.array(ids % 20), pa.string()), "text": text, "tags": tags, "place": place})


TABLE = wide(ROWS)
OPTIONS = {"row_group_size": ROWS, "data_page_size": 32 << 10, "dictionary_pagesize_limit": 16 << 10}
LAYOUTS = {
    "index": {"write_page_index": True, "compression": "none"},
    "no_index": {},
    "version_2": {"data_page_version": "2.0", "compression": "none"},
}
FILES = {f"{name}.parquet": parquet(TABLE, **OPTIONS, **options) for name, options in LAYOUTS.items()}


def oracle(text, table=TABLE):
    with duckdb.connect() as connection:
        connection.register("t", table)
        return connection.sql(text).to_arrow_table()


def column_bytes(data, *columns):
    group = pq.ParquetFile(io.BytesIO(data)).metadata.row_group(0)
    return sum(chunk.total_compressed_size for chunk in map(group.column, range(group.num_columns)) if chunk.path_in_schema.split(".")[0] in columns)


def is_same(found, wanted):
    return found.equals(wanted.cast(found.schema))


@pytest.fixture(scope="module")
def small():
    with counted.lake("--capacity", "2MiB", "--reserve", "2MiB", objects=FILES) as lake:
        yield lake


@pytest.mark.parametrize("key", FILES)
@pytest.mark.parametrize(("columns", "condition"), [
    (TABLE.column_names, None),
    (["text"], None),
    (["text", "tags"], "text < '8'"),
    (["id", "tags", "text"], "id % 9973 = 777"),
    (["kind", "place"], "text LIKE 'abc%' AND id > 100"),
    (["id"], "text LIKE '%none%'"),
], ids=str)
def test_a_scan_reads_each_byte_once(small, key, columns, condition):
    read = [column for column in TABLE.column_names if column in columns or column in (condition or "")]
    assert column_bytes(FILES[key], *read) > MEMORY
    with small.cost() as spent:
        found = small.scan(f"s3://lake/{key}", columns=columns, **({"filter": condition} if condition else {}))
    assert is_same(found, oracle(f"SELECT {', '.join(columns)} FROM t WHERE {condition or True}"))
    assert spent.bytes <= column_bytes(FILES[key], *read) + FOOTER, spent


@pytest.mark.parametrize("key", FILES)
def test_a_limit_ends_the_filter_early(small, key):
    with small.cost() as spent:
        found = small.scan(f"s3://lake/{key}", filter="text < '8'", limit=3_000)
    assert is_same(found, oracle("SELECT * FROM t WHERE text < '8' LIMIT 3000")) and spent.bytes < len(FILES[key]) / 4, spent


@pytest.mark.parametrize("key", FILES)
@pytest.mark.parametrize("text", [
    "SELECT kind, count(*), min(text), sum(place.seq)::BIGINT FROM t GROUP BY 1 ORDER BY 1",
    "SELECT max(text), sum(id)::BIGINT FROM t WHERE text < '1'",
    "SELECT count(*), max(n) FROM (SELECT text, id, count(*) AS n FROM t WHERE text > '1' GROUP BY 1, 2)",
])
def test_aggregates_span_windows(small, key, text):
    with small.cost() as spent:
        found = small.sql(text.replace("FROM t", f"FROM 's3://lake/{key}'"))
    assert [column.to_pylist() for column in found.columns] == [column.to_pylist() for column in oracle(text).columns]
    assert spent.bytes <= column_bytes(FILES[key], *(column for column in TABLE.column_names if column in text)) + FOOTER, spent


@pytest.mark.parametrize("key", FILES)
@pytest.mark.parametrize("rows", [[ROWS - 1], [100_778, 0, 50_777, 776, 100_778], list(range(5, ROWS, 401))], ids=len)
def test_single_rows(small, key, rows):
    with small.cost() as spent:
        assert is_same(small.scan(f"s3://lake/{key}", rows=rows), TABLE.take(rows))
    assert spent.bytes <= len(FILES[key]) / (4 if key == "index.parquet" and len(rows) < 10 else 1) + FOOTER, spent


def test_pages_never_grow_into_a_chunk_above_the_capacity():
    with counted.lake("--capacity", "2MiB", objects=FILES) as lake:
        for row in range(0, ROWS, 10_000):
            with lake.cost() as spent:
                assert is_same(lake.scan("s3://lake/index.parquet", columns=["text"], rows=[row]), TABLE.select(["text"]).slice(row, 1))
            assert spent.bytes < 100_000 + (FOOTER if row == 0 else 0), (row, spent)


def test_a_file_of_duckdb_is_streamed(small, tmp_path):
    with duckdb.connect() as connection:
        connection.register("t", TABLE)
        connection.execute(f"COPY t TO '{tmp_path}/t.parquet' (ROW_GROUP_SIZE 1000000, DATA_PAGE_SIZE_LIMIT 100000)")
    data = (tmp_path / "t.parquet").read_bytes()
    with small.cost() as spent:
        assert is_same(small.scan(small.put("duckdb.parquet", data)), TABLE)
    assert column_bytes(data, "text") > MEMORY and spent.bytes <= len(data) + FOOTER, spent


def page_of_lists(repetitions, values, padding=0):
    """A data page of version 1, as parquet-format describes it, of lists without NULLs."""

    def varint(number):
        return bytes([number >> shift & 0x7F | 0x80 for shift in (0, 7, 14)] + [number >> 21])

    def integers(*numbers):
        return b"".join(b"\x15" + varint(2 * number) for number in numbers)

    packed = np.packbits(repetitions, bitorder="little").tobytes()
    levels = [varint(2 * len(packed) + 1) + packed, varint(2 * len(values)) + b"\x03"]
    body = b"".join(len(part).to_bytes(4, "little") + part for part in levels) + values.tobytes() + bytes(padding)
    return integers(0, len(body), len(body)) + b"\x2c" + integers(len(values), 0, 3, 3) + b"\0\0" + body


def test_lists_may_span_pages(small):
    # Older writers cut pages within a list, and pyarrow no longer does. So its pages are replaced by such, of the same total length.
    ids = np.arange(2_000)
    offsets = np.concatenate([[0], np.cumsum(np.where(ids % 500 == 250, 60_000, 1 + ids * 37 % 500))])
    values = np.arange(offsets[-1])
    table = pa.table({"id": ids, "list": pa.ListArray.from_arrays(offsets, values)})
    data = parquet(table, use_dictionary=False, compression="none", max_rows_per_page=1)
    chunk = pq.ParquetFile(io.BytesIO(data)).metadata.row_group(0).column(1)
    repetitions = ~np.isin(values, offsets)
    pages = [(repetitions[at : at + 3_000], values[at : at + 3_000]) for at in range(0, len(values), 3_000)]
    padding = chunk.total_compressed_size - sum(len(page_of_lists(*page)) for page in pages)
    column = b"".join(page_of_lists(*page) for page in pages[:-1]) + page_of_lists(*pages[-1], padding)
    data = data[: chunk.data_page_offset] + column + data[chunk.data_page_offset + len(column) :]
    assert len(column) > MEMORY and is_same(pq.read_table(io.BytesIO(data)), table)
    url = small.put("spanning.parquet", data)
    assert is_same(small.scan(url), table)
    for step in (2, 7, 13, 17, 23, 29, 251, 750):
        assert is_same(small.scan(url, filter=f"id % {step} = 0"), table.take(ids[::step])), step


def test_a_paused_reader_holds_a_window_and_reads_one_version():
    table = pa.table({"bytes": pa.array([np.random.default_rng(at).bytes(20_000) for at in range(2_000)])})
    data = parquet(table, use_dictionary=False, write_batch_size=4, data_page_size=100_000)
    with counted.lake("--capacity", "2MiB", "--reserve", "6MiB") as lake:
        ticket = flight.Ticket(json.dumps({"url": lake.put("t.parquet", data)}).encode())
        options = [("grpc.http2.bdp_probe", 0)]
        paused, resumed = (flight.connect(lake.server.uri, generic_options=options).do_get(ticket) for _ in range(2))
        paused.read_chunk()
        batches = [resumed.read_chunk().data]
        # It needs all that the readers' unsent frames leave, so they lose their windows.
        other = table.slice(0, 250)
        assert is_same(lake.scan(lake.put("other.parquet", parquet(other, use_dictionary=False))), other)
        for chunk in resumed:
            batches.append(chunk.data)
            assert sum(lake.server.act("stats")[0][f"{part}_bytes"] for part in ("resident", "in_flight", "streaming")) <= 8 << 20
        assert is_same(pa.Table.from_batches(batches), table)
        assert lake.total("store_bytes") < len(data) * 1.7
        lake.put("t.parquet", data + b" ")
        with pytest.raises(flight.FlightError, match=r"t\.parquet"):
            paused.read_all()


def test_a_page_above_the_memory_is_refused(small):
    url = small.put("page.parquet", parquet(TABLE.select(["text"]), use_dictionary=False, compression="none", data_page_size=1 << 30, max_rows_per_page=ROWS))
    with pytest.raises(pa.ArrowException, match=r"(?is)resource.exhausted.*one page of each column"):
        small.scan(url)


def test_a_damaged_header_names_its_column(small):
    data = bytearray(FILES["no_index.parquet"])
    start = pq.ParquetFile(io.BytesIO(data)).metadata.row_group(0).column(2).data_page_offset
    data[start : start + 8] = b"\xff" * 8
    with pytest.raises(pa.ArrowException, match=r"text.*page header"):
        small.scan(small.put("damaged.parquet", bytes(data)))


NUMBERS = pa.table({"id": np.random.default_rng(1).permutation(200_000), "a": np.random.default_rng(2).random(200_000), "b": np.arange(200_000)})


@pytest.mark.parametrize("has_index", [True, False])
@pytest.mark.parametrize("capacity", ["1MiB", "4MiB"])
def test_a_full_cache_reads_a_column_once(has_index, capacity):
    data = parquet(NUMBERS, use_dictionary=False, compression="none", write_page_index=has_index)
    wanted = NUMBERS.filter(pc.field("id") == 123_456)
    with counted.lake("--capacity", capacity, objects=FILES) as lake:
        reads = {
            "scan": lambda url: lake.scan(url, filter="id = 123456"),
            "never": lambda url: lake.scan(url, filter="id = 123456", populate="never"),
            "aggregate": lambda url: lake.sql(f"SELECT min(id) AS id, min(a) AS a, min(b) AS b FROM '{url}' WHERE id + 1 = 123457"),
            "rows": lambda url: lake.scan(url, rows=wanted["b"].to_pylist()),
        }
        for name, read in reads.items():
            for _ in range(2):
                lake.scan("s3://lake/index.parquet", columns=["id", "place"])
            url = lake.put(f"{name}.parquet", data)
            with lake.cost() as spent:
                assert is_same(read(url), wanted)
            assert spent.bytes <= len(data) + FOOTER, (name, spent)
