"""Damaged or missing files of an Iceberg or Delta table get a typed error that names the format. The server goes on."""

import gzip
import io
import itertools
import random
import re
import zlib

import fastavro
import pytest
from bucket import put as put_files
from formats import spark
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.reference import Reference
from formats.store import key_of, put, recording_bucket

NUMBERS = itertools.count()
COLUMNS = {"id": "long"}


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, store):
    with serving(request.param, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        yield clients


@pytest.fixture
def url():
    return f"s3://lake/faults/{next(NUMBERS)}"


# Each function writes a table, and returns the URL of the file to damage and the table's ids.


def with_deletes(kind, store, url):
    """Returns the writer and the URL of its deletes."""
    writer = kind(store, url, COLUMNS)
    return writer, writer.delete(writer.append({"id": [1, 2, 3]}), [1])


def iceberg_metadata(store, url):
    return with_deletes(Iceberg, store, url)[0].metadata_urls[-1], [1, 3]


def iceberg_gzipped_metadata(store, url):
    plain, ids = iceberg_metadata(store, url)
    gzipped = plain.replace(".metadata.json", ".gz.metadata.json")
    put(store, gzipped, gzip.compress(store.objects.pop(key_of(plain))))
    return gzipped, ids


def iceberg_manifest_list(store, url):
    return with_deletes(Iceberg, store, url)[0].metadata["snapshots"][-1]["manifest-list"], [1, 3]


def iceberg_data_manifest(store, url):
    return with_deletes(Iceberg, store, url)[0].manifests[0][0]["manifest_path"], [1, 3]


def iceberg_delete_manifest(store, url):
    return with_deletes(Iceberg, store, url)[0].manifests[1][0]["manifest_path"], [1, 3]


def iceberg_position_deletes(store, url):
    return with_deletes(Iceberg, store, url)[1], [1, 3]


def iceberg_equality_deletes(store, url):
    writer = Iceberg(store, url, COLUMNS)
    writer.append({"id": [1, 2, 3]})
    deletes = writer.equality_deletes({"id": [2]})
    writer.commit(deletes)
    return writer.url_of(deletes), [1, 3]


def iceberg_deletion_vector(store, url):
    return with_deletes(IcebergV3, store, url)[1], [1, 3]


def delta_first_commit(store, url):
    return with_deletes(Delta, store, url)[0].commit_url(0), [1, 3]


def delta_last_commit(store, url):
    return with_deletes(Delta, store, url)[0].commit_url(2), [1, 3]


def delta_deletion_vector(store, url):
    return with_deletes(Delta, store, url)[1], [1, 3]


def copy_of_sparks(name, pattern, store, url):
    files = spark.files_of(name)
    # It repeats parts of the checkpoint, which a reader then need not open.
    del files["_delta_log/_last_checkpoint"]
    put_files(store, key_of(url), files)
    [path] = [path for path in files if re.search(pattern, path)]
    return f"{url}/{path}", range(30)


def delta_checkpoint(store, url):
    return copy_of_sparks("delta/checkpoint", r"\.checkpoint\.parquet", store, url)


def delta_v2_checkpoint(store, url):
    return copy_of_sparks("delta/checkpoint_v2", r"\.checkpoint\..*\.json", store, url)


def delta_sidecar(store, url):
    return copy_of_sparks("delta/checkpoint_v2", "_sidecars/", store, url)


NAMED_BY_METADATA = [
    iceberg_manifest_list,
    iceberg_data_manifest,
    iceberg_delete_manifest,
    iceberg_position_deletes,
    iceberg_equality_deletes,
    iceberg_deletion_vector,
    delta_deletion_vector,
    delta_sidecar,
]
FOUND_BY_LISTING = [iceberg_metadata, iceberg_gzipped_metadata, delta_first_commit, delta_last_commit, delta_checkpoint, delta_v2_checkpoint]


def truncated(data):
    # The vector of a Puffin file lies near its start, and needs no footer.
    return data[:20] if data.startswith(b"PFA1") else data[:-20]


def noise(data):
    return random.Random(1).randbytes(len(data))


def flipped_bit(data):
    """Turns the deleted position 1 into 0, which only the checksum shows."""
    start = 4 if data.startswith(b"PFA1") else 1
    at = start + 4 + int.from_bytes(data[start : start + 4]) - 2
    assert data[at] == 1
    return data[:at] + b"\x00" + data[at + 1 :]


def header_alone(data):
    """An Avro file that ends before its first block is valid, and has no records."""
    return data[: next(fastavro.block_reader(io.BytesIO(data))).offset]


def empty_object(_):
    return b"{}"


def deep_nesting(_):
    return b'{"format-version": 2, "schemas": ' + b"[" * 100_000


DAMAGES = [
    *itertools.product(NAMED_BY_METADATA + FOUND_BY_LISTING, [truncated, noise]),
    *itertools.product([iceberg_deletion_vector, delta_deletion_vector], [flipped_bit]),
    *itertools.product([iceberg_data_manifest, iceberg_delete_manifest], [header_alone]),
    *itertools.product([iceberg_metadata, delta_first_commit], [empty_object, deep_nesting]),
]


def format_of(write):
    return write.__name__.split("_")[0].title()


@pytest.mark.parametrize(("write", "damage"), DAMAGES)
@pytest.mark.quick(every=3)
def test_damaged_metadata_is_data_loss_until_it_is_repaired(clients, store, url, write, damage):
    damaged, ids = write(store, url)
    table, intact = Reference(f"{url}/"), store.objects[key_of(damaged)]
    put(store, damaged, damage(intact))
    clients.expect_refusal(table, "DATA_LOSS", format_of(write))
    put(store, damaged, intact)
    clients.expect_ids(table, ids)


@pytest.mark.parametrize("write", NAMED_BY_METADATA)
def test_a_missing_file_is_an_error(clients, store, url, write):
    missing, _ = write(store, url)
    del store.objects[key_of(missing)]
    clients.expect_refusal(Reference(f"{url}/"), "NOT_FOUND DATA_LOSS", re.escape(missing.rpartition("/")[2]))


@pytest.mark.parametrize("kind", [Iceberg, Delta])
def test_a_missing_data_file_is_an_error(clients, store, url, kind):
    writer = kind(store, url, COLUMNS)
    missing = writer.url_of(writer.append({"id": [1]}))
    writer.append({"id": [2]})
    del store.objects[key_of(missing)]
    clients.expect_refusal(writer.table, "NOT_FOUND DATA_LOSS ABORTED", re.escape(key_of(missing)))
    clients.expect_ids(writer.table, [2], filter="id = 2")


def test_a_gap_in_the_log_is_data_loss(clients, store, url):
    writer = Delta(store, url, COLUMNS)
    writer.append({"id": [1]})
    writer.append({"id": [2]})
    del store.objects[key_of(writer.commit_url(1))]
    clients.expect_refusal(writer.table, "DATA_LOSS", "Delta")


def test_a_current_snapshot_that_is_not_listed_is_data_loss(clients, store, url):
    writer = Iceberg(store, url, COLUMNS)
    writer.append({"id": [1]})
    writer.metadata["snapshots"].clear()
    writer.write_metadata()
    clients.expect_refusal(writer.table, "DATA_LOSS", "Iceberg")


@pytest.mark.slow
@pytest.mark.seconds(15)
def test_metadata_that_inflates_to_gigabytes_is_refused(clients, store, url):
    gzipped, _ = iceberg_gzipped_metadata(store, url)
    compressor = zlib.compressobj(wbits=31)
    start = compressor.compress(b"{") + compressor.flush(zlib.Z_FULL_FLUSH)
    mebibyte = compressor.compress(b" " * 2**20) + compressor.flush(zlib.Z_FULL_FLUSH)
    put(store, gzipped, start + mebibyte * 4_096)
    clients.expect_refusal(Reference(f"{url}/"), "RESOURCE_EXHAUSTED", "Iceberg")
