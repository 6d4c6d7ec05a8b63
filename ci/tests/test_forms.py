"""How chunks rest, and how answers travel: all answers are alike."""

import json
import random
import subprocess
import time
import urllib.request

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from conftest import BIN, Server, seed
from samples import HUGE, WRITTEN, apache, place
from test_parquet_testing import REFUSED, same
from test_scans import parquet

ROWS = 200_000


@pytest.fixture(scope="module")
def cache(files):
    server = Server("--source", f"file://{files}/", "--reuse", "off", env={})
    yield server
    server.stop()


@pytest.fixture(scope="module")
def url(s3):
    # Random values: periodic ones compress so well in Parquet that their chunks are not encoded.
    chance = random.Random(seed(0))
    return s3.put("forms/t.parquet", parquet(pa.table({
        "id": range(ROWS),
        "station": [f"station-{chance.randrange(40)}" for _ in range(ROWS)],
        "note": [f"paid for trip no. {chance.randrange(10**6)}" if i % 7 else None for i in range(ROWS)],
        "tags": [[chance.randrange(10**6), None] for _ in range(ROWS)],
    })))


def until_encoded(server, url, before, chunks):
    """Scans until `chunks` more chunks are encoded than `before`. A second use of a chunk has it encoded in the background."""
    deadline = time.monotonic() + 60
    while (encoded := chunks_encoded(server) - before) < chunks:
        assert time.monotonic() < deadline, f"{encoded} of {chunks} chunks were encoded"
        server.scan(url)
        time.sleep(0.05)


def chunks_encoded(server):
    return server.act("stats")[0]["chunks_encoded"]


def resident_chunks(server, url):
    return sum(column["resident_chunks"] for column in server.act("info", {"url": url})[0]["columns"])


# So many chunks of a file stay Parquet, because they would grow too much (`MAX_GROWTH` in server/engine/src/chunks/encode.rs).
NOT_ENCODED = {"only-nulls.parquet": 1, "only-nulls-v2.parquet": 1}


@pytest.mark.parametrize("sample", [*WRITTEN, *(file for file in apache() if file.id not in {*REFUSED, HUGE})])
@pytest.mark.quick("*-dictionary", every=8)
def test_every_file_is_the_same_once_it_is_encoded(cache, files, sample):
    path = place(sample, files)
    url = f"file://{path}"
    before = chunks_encoded(cache)
    # Decoded from Parquet: test_parquet_testing.py compares that with pyarrow.
    expected = cache.scan(url)
    chunks = resident_chunks(cache, url) - NOT_ENCODED.get(path.name, 0)
    assert chunks > 0 or expected.num_rows == 0
    until_encoded(cache, url, before, chunks)
    assert same(cache.scan(url), expected)
    if expected.num_rows > 2 and expected.num_columns:
        rows = [expected.num_rows - 1, 0, 1, 0]
        assert same(cache.scan(url, rows=rows), expected.take(rows))


def get(server, url, transfer, tmp_path):
    """A scan by our own client, and the bytes that the server sent for it."""
    out = tmp_path / f"{transfer}.arrow"
    before = served_bytes(server)
    command = [BIN / "flightcache", "--server", server.uri, "get", url, "--transfer", transfer, "--format", "arrow", "-o", out]
    subprocess.run(command, check=True)
    return pa.ipc.open_file(out).read_all(), served_bytes(server) - before


def served_bytes(server):
    metrics = urllib.request.urlopen(server.admin + "/metrics").read().decode()
    return int(next(line.split()[1] for line in metrics.splitlines() if line.startswith("flightcache_served_bytes_total ")))


def test_chunks_are_smaller_and_the_same(s3, url, tmp_path, request):
    # A server of its own, so that the count of encoded chunks is that of this object.
    server = Server("--source", "s3://lake/", env=s3.env)
    request.addfinalizer(server.stop)
    arrow, arrow_bytes = get(server, url, "arrow", tmp_path)
    assert arrow.num_rows == ROWS and chunks_encoded(server) == 0
    # As read, and encoded.
    for encoded in (0, arrow.num_columns):
        until_encoded(server, url, 0, encoded)
        chunks, chunks_bytes = get(server, url, "chunks", tmp_path)
        assert same(chunks, arrow) and chunks.schema.equals(arrow.schema)
        assert chunks_bytes < arrow_bytes / 1.5, (chunks_bytes, arrow_bytes)


def test_what_rests_is_told(s3, url, request):
    # A server of its own: the shared one may still encode or evict the chunks of earlier tests.
    server = Server("--source", "s3://lake/", env=s3.env)
    request.addfinalizer(server.stop)
    [before] = server.act("stats")
    server.scan(url)
    [once] = server.act("stats")
    assert once["resident_parquet_bytes"] > before["resident_parquet_bytes"]
    server.scan(url)
    deadline = time.monotonic() + 30
    while (twice := server.act("stats")[0])["resident_encoded_bytes"] <= before["resident_encoded_bytes"]:
        assert time.monotonic() < deadline, "it is never encoded"
        time.sleep(0.05)
    assert twice["chunks_encoded"] > before["chunks_encoded"] and twice["chunks_missed"] == once["chunks_missed"]


def test_compressed_answers_are_smaller_and_the_same(server, s3):
    table = pa.table({"id": pa.array(range(ROWS)), "s": [f"station-{i % 40}" for i in range(ROWS)]})
    url = s3.put("forms/compressed.parquet", parquet(table))
    sizes = {}
    for codec in (None, "lz4", "zstd"):
        scan = {"url": url} | ({"compression": codec} if codec else {})
        reader = server.client.do_get(flight.Ticket(json.dumps(scan).encode()))
        batches, figures = [], None
        for chunk in reader:
            batches.append(chunk.data)
            figures = json.loads(chunk.app_metadata.to_pybytes())
        assert pa.Table.from_batches(batches) == table
        sizes[codec] = figures["bytes"]
    assert sizes["zstd"] < sizes["lz4"] < sizes[None] / 1.5, sizes


def test_an_unknown_compression_is_refused(server, s3):
    with pytest.raises((flight.FlightError, pa.ArrowInvalid), match="compression|brotli"):
        server.scan("s3://lake/none.parquet", compression="brotli")
