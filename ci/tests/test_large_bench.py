"""The benchmark of large tables, and its mock store. The store's expected responses are those of Amazon S3's API reference."""

import subprocess
import sys

import boto3
import deltalake
import pytest
from botocore.exceptions import ClientError
from conftest import BIN, ROOT
from pyiceberg.table import StaticTable

from lab.large_tables import Delta, Hive, Iceberg
from lab.mock_store import mock_store

pytestmark = pytest.mark.slow


@pytest.fixture
def store():
    with mock_store() as store:
        yield store


@pytest.fixture
def client(store):
    return boto3.client("s3", "us-east-1", endpoint_url=store.env["AWS_ENDPOINT_URL"], aws_access_key_id="key", aws_secret_access_key="secret")


def test_listings_come_in_pages_that_count_prefixes(store, client):
    table = Hive(store, "t", files=2, days=1_001)
    store.put("t/_SUCCESS", b"")
    store.delete(table.key(1))

    def pages(**options):
        listed = client.get_paginator("list_objects_v2").paginate(Bucket="lake", Prefix="t/", **options)
        return [[entry.get("Key") or entry["Prefix"] for entry in page.get("Contents", []) + page.get("CommonPrefixes", [])] for page in listed]

    keys = ["t/_SUCCESS", table.key(0), *map(table.key, range(2, 2_002))]
    assert pages(MaxKeys=5_000) == [keys[:1_000], keys[1_000:2_000], keys[2_000:]]
    assert pages(StartAfter=keys[-4], MaxKeys=2) == [keys[-3:-1], keys[-1:]]
    assert store.take_counts()["listed"] == 2_005
    first, second = pages(Delimiter="/")
    assert (len(first), first[:2], second) == (1_000, ["t/_SUCCESS", "t/day=2023-01-01/"], ["t/day=2025-09-26/", "t/day=2025-09-27/"])


def test_reads_take_ranges_and_conditions(store, client):
    store.put("a", b"0123456789")
    etag = client.head_object(Bucket="lake", Key="a")["ETag"]
    for wanted, data in {"2-4": b"234", "8-": b"89", "8-99": b"89", "-3": b"789", "-99": b"0123456789"}.items():
        assert client.get_object(Bucket="lake", Key="a", Range=f"bytes={wanted}", IfMatch=etag)["Body"].read() == data
    for status, options in {304: {"IfNoneMatch": etag}, 404: {"Key": "b"}, 412: {"IfMatch": '"other"'}, 416: {"Range": "bytes=10-"}}.items():
        with pytest.raises(ClientError) as refused:
            client.get_object(**{"Bucket": "lake", "Key": "a"} | options)
        assert refused.value.response["ResponseMetadata"]["HTTPStatusCode"] == status


def test_other_readers_read_the_tables(store, monkeypatch):
    monkeypatch.setattr(Iceberg, "manifest_files", 5)
    for table in (Iceberg(store, "iceberg", files=3, days=4), Delta(store, "delta", files=3, days=4)):
        table.commit()
    assert [key for key, found in store.objects("", "") if found.size() != len(found.data())] == []
    properties = {"s3.endpoint": store.env["AWS_ENDPOINT_URL"], "s3.access-key-id": "key", "s3.secret-access-key": "secret", "s3.region": "us-east-1"}
    iceberg = StaticTable.from_metadata("s3://lake/iceberg", properties)
    delta = deltalake.DeltaTable("s3://lake/delta", storage_options=store.env)
    assert sorted(iceberg.scan().to_arrow()["t"].to_pylist()) == sorted(delta.to_pyarrow_table()["t"].to_pylist()) == list(range(130))
    assert sorted(iceberg.scan("day = '2023-01-04'").to_arrow()["t"].to_pylist()) == list(range(90, 130))
    assert len(list(iceberg.scan("t >= 59 AND t <= 60").plan_files())) == 2


@pytest.mark.seconds(60)
def test_the_benchmark_reports_each_bar():
    sizes = "--days 3 --files 1 2 --folder-files 2 3 --rounds 1 --period-ms 300 --periods 1 --without-duckdb".split()
    command = [sys.executable, ROOT / "benches/large.py", "--server", BIN / "flightcache-server", *sizes]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    # Three formats have a bar when cold, when warm and when fresh. The folder has one, and two formats have two after a commit.
    assert printed.count("at most") == 3 * 3 + 1 + 2 * 2 and "error" not in printed, printed
