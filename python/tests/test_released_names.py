"""The names and the dated shard of the package of 0.1.5 keep working. `ci/released/README.md` describes the samples."""

import pickle

import pyarrow as pa
import pyarrow.parquet as pq
import test_released
from conftest import ROOT, servers
from test_released import bucket, released_files

SAMPLE = ROOT / "ci/released/a40b1722"


def test_the_public_names_of_0_1_5_remain(monkeypatch):
    monkeypatch.setattr(test_released, "SAMPLE", SAMPLE)
    test_released.test_the_public_names_remain()


def test_a_pickled_shard_dates_folders_of_two_depths():
    with bucket.bucket() as store:
        store.objects.update(released_files.unpacked(SAMPLE / "lake"))
        # The pickle has room for a port of five digits.
        address = f"127.0.0.1:{servers.free_ports(1)}"
        server = servers.Server("--source", "s3://lake/", env=store.env, listen=address)
        try:
            shard = pickle.loads((SAMPLE / "pickles/dated_shard.pickle").read_bytes().replace(b"127.0.0.1:00000", address.encode()))
            rows = pa.Table.from_batches(list(shard))
        finally:
            server.stop()
    assert rows.sort_by("id").to_pylist() == pq.read_table(SAMPLE / "expected/logs.parquet").sort_by("id").to_pylist()
