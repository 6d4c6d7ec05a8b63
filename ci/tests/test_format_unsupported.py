"""An Iceberg or Delta table with a feature that is not supported is refused by the feature's name, and never read in part."""

import itertools

import pytest
from bucket import put as put_files
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.reference import Reference
from formats.store import key_of, put, recording_bucket
from lakes.parts import at_keys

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
    return f"s3://lake/unsupported/{next(NUMBERS)}"


# Each function writes a table, and returns patterns that the error must match.


def unknown_reader_feature(store, url):
    writer = Delta(store, url, COLUMNS, features=["teleportation"])
    writer.append({"id": [1]})
    return "Delta", "teleportation"


def reader_feature_of_a_later_commit(store, url):
    writer = Delta(store, url, COLUMNS)
    writer.append({"id": [1]})
    features = ["deletionVectors", "teleportation"]
    writer.write_commit({"protocol": {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": features, "writerFeatures": features}})
    return "Delta", "teleportation"


def catalog_managed(store, url):
    writer = Delta(store, url, COLUMNS)
    writer.append({"id": [1]})
    features = {"readerFeatures": ["catalogManaged"], "writerFeatures": ["catalogManaged", "inCommitTimestamp"]}
    writer.write_commit({"protocol": {"minReaderVersion": 3, "minWriterVersion": 7, **features}})
    return "Delta", "(?i)catalog.?managed"


def beside_a_parquet_file(store, url, **fields):
    writer = Iceberg(store, url, COLUMNS)
    writer.commit(writer.data_file({"id": [1]}), writer.data_file({"id": [2]}) | fields)


def orc_data_file(store, url):
    beside_a_parquet_file(store, url, file_format="ORC")
    return "Iceberg", "(?i)\\borc\\b"


def avro_data_file(store, url):
    beside_a_parquet_file(store, url, file_format="AVRO")
    return "Iceberg", "(?i)[^.]avro"


def orc_delete_file(store, url):
    writer = Iceberg(store, url, COLUMNS)
    writer.commit(writer.position_deletes(writer.append({"id": [1, 2]}), [0]) | {"file_format": "ORC"})
    return "Iceberg", "(?i)\\borc\\b"


def encrypted_data_file(store, url):
    beside_a_parquet_file(store, url, key_metadata=b"\x01key")
    return "Iceberg", "(?i)encrypt"


def encrypted_manifest(store, url):
    writer = Iceberg(store, url, COLUMNS)
    writer.append({"id": [1]})
    [(entry, _)] = writer.manifests
    entry["key_metadata"] = b"\x01key"
    put(store, entry["manifest_path"], b"AGS1".ljust(entry["manifest_length"]))
    writer.append({"id": [2]})
    return "Iceberg", "(?i)encrypt"


def encrypted_manifest_list(store, url):
    writer = IcebergV3(store, url, COLUMNS)
    writer.append({"id": [1]})
    [snapshot] = writer.metadata["snapshots"]
    snapshot["key-id"] = "k1"
    writer.metadata["encryption-keys"] = [{"key-id": "k1", "encrypted-key-metadata": "a2V5"}]
    put(store, snapshot["manifest-list"], b"AGS1".ljust(100))
    writer.write_metadata()
    return "Iceberg", "(?i)encrypt"


def format_version_4(store, url):
    writer = IcebergV3(store, url, COLUMNS)
    writer.append({"id": [1]})
    writer.metadata["format-version"] = 4
    writer.write_metadata()
    return "Iceberg", "(?i)version\\W+(is )?4"


def hudi(store, url):
    put_files(store, key_of(url), at_keys("a.parquet") | {".hoodie/hoodie.properties": b"hoodie.table.name=t\n"})
    return ("Hudi",)


UNSUPPORTED = [
    unknown_reader_feature,
    reader_feature_of_a_later_commit,
    catalog_managed,
    orc_data_file,
    avro_data_file,
    orc_delete_file,
    encrypted_data_file,
    encrypted_manifest,
    encrypted_manifest_list,
    format_version_4,
    hudi,
]


@pytest.mark.parametrize("write", UNSUPPORTED)
def test_what_is_not_supported_is_refused_by_name(clients, store, url, write):
    clients.expect_refusal(Reference(f"{url}/"), "UNIMPLEMENTED", *write(store, url))


def test_an_unknown_writer_feature_does_not_concern_readers(clients, store, url):
    writer = Delta(store, url, COLUMNS)
    writer.append({"id": [1]})
    features = {"readerFeatures": ["deletionVectors"], "writerFeatures": ["deletionVectors", "teleportation"]}
    writer.write_commit({"protocol": {"minReaderVersion": 3, "minWriterVersion": 7, **features}})
    clients.expect_ids(writer.table, [1])
