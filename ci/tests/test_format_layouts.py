"""Valid Iceberg and Delta tables in layouts that Spark's samples lack."""

import gzip
import itertools
import os
import re
import uuid
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from bucket import put as put_files
from doors import write
from formats import spark
from formats.clients import serving
from formats.compare import assert_result
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.reference import Reference
from formats.spark import LATEST, earlier
from formats.store import key_of, put, recording_bucket

NUMBERS = itertools.count()
COLUMNS = {"id": "long"}


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, store, files):
    with serving(request.param, "--source", "s3://lake/", "--source", f"file://{files}/", "--freshness", "always", env=store.env) as clients:
        yield clients


@pytest.fixture
def url():
    return f"s3://lake/layouts/{next(NUMBERS)}"


@pytest.fixture
def directory(files):
    return files / "layouts" / str(next(NUMBERS))


# Iceberg's current metadata


def appended(store, url, commits):
    """A table with the ids 0, 1, ..., one a commit. Its last metadata file has the number `commits + 1`."""
    writer = Iceberg(store, url, COLUMNS)
    for number in range(commits):
        writer.append({"id": [number]})
    return writer


def rename_metadata(store, writer, name_of, encode=bytes):
    """Renames the metadata files, in the metadata logs too. `name_of` takes a file's number. Returns the new URLs."""
    renamed = {old: f"{writer.url}/metadata/{name_of(number)}" for number, old in enumerate(writer.metadata_urls, 1)}
    for old, new in renamed.items():
        text = re.sub(r's3://[^"]*\.metadata\.json', lambda found: renamed[found[0]], store.objects.pop(key_of(old)).decode())
        put(store, new, encode(text.encode()))
    return list(renamed.values())


def as_by_a_catalog(store, writer):
    del store.objects[key_of(writer.hint_url)]
    return rename_metadata(store, writer, lambda number: f"{number - 1:05}-{uuid.UUID(int=100 * writer.table_number + number)}.metadata.json")


@pytest.mark.parametrize("hint", [b"3", b"3\n", b"3\r\n", b"\xef\xbb\xbf3", b" 3 \n"])
def test_spellings_of_the_hint(clients, store, url, hint):
    writer = appended(store, url, 2)
    put(store, writer.hint_url, hint)
    clients.expect_ids(writer.table, range(2))


def test_a_stale_hint_hides_no_commit(clients, store, url):
    """A writer commits by creating the metadata file. It updates the hint afterwards, and may fail to."""
    writer = appended(store, url, 3)
    put(store, writer.hint_url, b"2")
    clients.expect_ids(writer.table, range(3))
    writer.append({"id": [3]})
    put(store, writer.hint_url, b"2")
    clients.expect_ids(writer.table, range(4))


def test_without_a_hint_versions_compare_as_numbers(clients, store, url):
    writer = appended(store, url, 10)
    del store.objects[key_of(writer.hint_url)]
    clients.expect_ids(writer.table, range(10))


def test_the_directory_of_a_catalogs_table(clients, store, url):
    writer = appended(store, url, 3)
    first, *_ = as_by_a_catalog(store, writer)
    # Writers delete old metadata files.
    del store.objects[key_of(first)]
    clients.expect_ids(writer.table, range(3))


def check_ambiguous(clients, table):
    status, message = clients.refusal(table)
    assert status in ("INVALID_ARGUMENT", "UNIMPLEMENTED") and all(word in message for word in ("Iceberg", "metadata", "catalog")), (status, message)


def test_two_newest_metadata_files_are_ambiguous(clients, store, url):
    """Two writers raced, and only their catalog knows the winner."""
    won = as_by_a_catalog(store, appended(store, url, 2))[-1]
    lost = f"{url}/metadata/00002-{uuid.UUID(int=2**127)}.metadata.json"
    put(store, lost, store.objects[key_of(won)] + b"\n")
    check_ambiguous(clients, Reference(f"{url}/"))
    clients.expect_ids(Reference(won), range(2))


def test_a_new_table_beside_the_longer_history_of_a_dropped_one_is_ambiguous(clients, store, url):
    as_by_a_catalog(store, appended(store, url, 3))
    new = Iceberg(store, url, COLUMNS)
    new.commit(new.data_file({"id": [7]}, url=f"{url}/data/new.parquet"), manifest_url=f"{url}/metadata/new.avro", list_url=f"{url}/metadata/snap-new.avro")
    current = as_by_a_catalog(store, new)[-1]
    check_ambiguous(clients, new.table)
    clients.expect_ids(Reference(current), [7])


@pytest.mark.parametrize("name", ["v{}.gz.metadata.json", "v{}.metadata.json.gz"])
@pytest.mark.parametrize("has_hint", [True, False], ids=["hint", "no-hint"])
def test_gzipped_metadata(clients, store, url, name, has_hint):
    writer = appended(store, url, 2)
    urls = rename_metadata(store, writer, name.format, gzip.compress)
    if not has_hint:
        del store.objects[key_of(writer.hint_url)]
    clients.expect_ids(writer.table, range(2))
    clients.expect_ids(Reference(urls[1]), [0])


def test_a_branch_is_not_the_table(clients, store, url):
    writer = appended(store, url, 2)
    first, second = (snapshot["snapshot-id"] for snapshot in writer.metadata["snapshots"])
    writer.metadata["current-snapshot-id"] = first
    writer.metadata["refs"] = {"main": {"snapshot-id": first, "type": "branch"}, "audit": {"snapshot-id": second, "type": "branch"}}
    del writer.metadata["snapshot-log"][1]
    writer.write_metadata()
    clients.expect_ids(writer.table, [0])
    clients.expect_ids(replace(writer.table, version="audit"), [0, 1])
    clients.expect_ids(replace(writer.table, timestamp="2026-01-01 00:05:00"), [0])


# Deletes


def test_equality_deletes_apply_to_their_partition_and_to_older_files(clients, store, url):
    writer = Iceberg(store, url, {"id": "long", "name": "string", "k": "long"}, ["k"])

    def file(first, k):
        return writer.data_file({"id": range(first, first + 3), "name": ["a", "b", None], "k": [k] * 3})

    writer.commit(file(10, 1), file(20, 2))
    # A file of the same commit is not older than the deletes.
    writer.commit(file(30, 1), writer.equality_deletes({"name": ["a", None]}, {"k": 1}))
    clients.expect_ids(writer.table, [11, 20, 21, 22, 30, 31, 32])
    # Deletes of an unpartitioned spec apply to all partitions. All their columns must match.
    writer.commit(writer.equality_deletes({"id": [20, 21, 32], "name": ["a", "a", None]}))
    writer.commit(file(20, 2))
    clients.expect_ids(writer.table, [11, 21, 22, 30, 31, 20, 21, 22])
    assert clients.sql(f"SELECT k, count(*) FROM {writer.table.sql} GROUP BY k ORDER BY k") == [(1, 3), (2, 5)]


def test_position_deletes_apply_to_a_file_of_their_own_commit(clients, store, url):
    writer = Iceberg(store, url, COLUMNS)
    files = [writer.data_file({"id": [first, first + 1]}) for first in (10, 20)]
    writer.commit(*files, writer.position_deletes(files[0], [0]))
    clients.expect_ids(writer.table, [11, 20, 21])


def test_an_inline_deletion_vector(clients, store, url):
    writer = Delta(store, url, COLUMNS)
    writer.delete(writer.append({"id": range(10)}, row_group_size=4), [0, 3, 4], is_inline=True)
    clients.expect_ids(writer.table, [1, 2, *range(5, 10)])


@pytest.mark.parametrize("kind", [Iceberg, IcebergV3, Delta])
@pytest.mark.quick("*-IcebergV3")
def test_positions_beyond_one_piece_and_one_roaring_container(clients, store, url, kind):
    writer = kind(store, url, COLUMNS)
    deleted = {*range(0, 60_000, 3), 65_535, 65_536, 139_999}
    writer.delete(writer.append({"id": range(140_000)}), sorted(deleted))
    live = set(range(140_000)) - deleted
    for _ in range(3):
        assert clients.sql(f"SELECT count(id), sum(id), max(id) FROM {writer.table.sql} WHERE id % 1 = 0") == [(len(live), sum(live), max(live))]
        assert sorted(clients.scan(writer.table)["id"].to_pylist()) == sorted(live)


# Paths


def test_a_shallow_clone_has_its_own_deletes(clients, store, url):
    original = Delta(store, f"{url}/original", COLUMNS)
    file = original.append({"id": range(4)})
    vector_url = original.delete(file, [0], url=f"{original.url}/vector.bin")
    clone = Delta(store, f"{url}/clone", COLUMNS)
    cloned = file | {"path": original.url_of(file)}
    assert cloned["deletionVector"]["pathOrInlineDv"] == vector_url
    clone.commit(cloned)
    clients.expect_ids(clone.table, [1, 2, 3])
    clone.delete(cloned, [0, 2])
    clone.append({"id": [9]})
    for _ in range(2):
        clients.expect_ids(clone.table, [1, 3, 9])
        clients.expect_ids(original.table, [1, 2, 3])


@pytest.mark.parametrize("kind", [Iceberg, IcebergV3, Delta])
def test_files_that_hadoop_names_by_s3a(clients, store, url, kind):
    writer = kind(store, url, COLUMNS)
    elsewhere = url.replace("s3:", "s3a:") + "-files"
    writer.delete(writer.append({"id": [1, 2]}, url=f"{elsewhere}/a.parquet"), [0], url=f"{elsewhere}/deletes")
    clients.expect_ids(writer.table, [2])


@pytest.mark.parametrize("kind", [Iceberg, Delta])
def test_files_that_no_commit_names_are_no_part_of_the_table(clients, store, url, kind):
    writer = kind(store, url, COLUMNS)
    writer.append({"id": [1]})
    writer.data_file({"id": [2]})
    clients.expect_ids(writer.table, [1])


HINTS = {
    "missing": None,
    "empty": b"",
    "truncated": b'{"version":',
    "stale": b'{"version": 0, "size": 3}',
    "deleted": b'{"version": 3, "size": 3}',
    "ahead": b'{"version": 70, "size": 3, "parts": 2}',
}


@pytest.mark.parametrize("hint", HINTS.values(), ids=HINTS)
def test_the_last_checkpoint_file_is_only_a_hint(clients, store, url, hint):
    files = spark.files_of("delta/checkpoint") | {"_delta_log/_last_checkpoint": hint}
    put_files(store, key_of(url), {path: data for path, data in files.items() if data is not None})
    clients.expect_ids(Reference(f"{url}/"), range(30))


def test_without_the_hinted_checkpoint_the_log_has_to_be_whole(clients, store, url):
    writer = Delta(store, url, COLUMNS)
    writer.append({"id": [1]})
    writer.write_commit({"protocol": writer.protocol}, {"metaData": writer.metadata})
    writer.append({"id": [2]})
    put(store, f"{url}/_delta_log/_last_checkpoint", b'{"version": 2, "size": 3}')
    clients.expect_ids(writer.table, [1, 2])
    clients.expect_ids(replace(writer.table, version=2), [1])
    for version in (0, 1):
        del store.objects[key_of(writer.commit_url(version))]
    clients.expect_refusal(writer.table, "DATA_LOSS", "neither a checkpoint nor its first commit")


# Local files


@pytest.mark.parametrize("name", ["delta/deletion_vectors", "delta/partitions", "delta/checkpoint_v2"])
@pytest.mark.quick("*/deletion_vectors")
def test_sparks_delta_tables_as_local_files(clients, directory, name):
    url = write(directory, spark.files_of(name))
    for result, door in itertools.product([LATEST[name], *earlier(name)], clients.over_flight):
        assert_result(door(replace(result.table, url=url)), result, door.__name__)


@pytest.mark.parametrize("kind", [Iceberg, IcebergV3])
@pytest.mark.parametrize("scheme", ["file://", "file:"])
def test_iceberg_tables_as_local_files(clients, store, directory, kind, scheme):
    """Hadoop writes `file:/data/t` where others write `file:///data/t`."""
    writer = kind(store, f"{scheme}{directory}", COLUMNS)
    file = writer.append({"id": [1, 2]})
    clients.expect_ids(Reference(f"file://{directory}/"), [1, 2])
    writer.delete(file, [0])
    clients.expect_ids(Reference(f"file://{directory}"), [2])


def test_a_local_delta_table_is_read_during_a_commit(clients, store, directory):
    """`deltalake` writes a commit under a name that ends in `#1`, and then gives it its final name."""
    writer = Delta(store, f"file://{directory}", COLUMNS)
    writer.append({"id": [1, 2]})
    (directory / f"_delta_log/{writer.version + 1:020}.json#1").write_text('{"add":')
    clients.expect_ids(Reference(f"file://{directory}"), [1, 2])
    writer.append({"id": [3]})
    clients.expect_ids(Reference(f"file://{directory}"), [1, 2, 3])


def test_a_delta_timestamp_follows_the_modification_times_of_commits(clients, store, directory):
    writer = Delta(store, f"file://{directory}", COLUMNS)
    for number in range(3):
        writer.append({"id": [number]})
    for version in range(4):
        committed_at = datetime(2026, 3, 1 + version, tzinfo=UTC).timestamp()
        os.utime(writer.commit_url(version).removeprefix("file://"), (committed_at, committed_at))
    for timestamp, rows in [("2026-03-01 12:00:00", 0), ("2026-03-02 23:59:59", 1), ("2026-03-03", 2), ("2026-03-04T01:00:00+01:00", 3)]:
        clients.expect_ids(replace(writer.table, timestamp=timestamp), range(rows))
