"""What the nodes of 0.1.6 stored opens whole. `ci/released/README.md` describes the samples."""

import contextlib
import re
import shutil
import time
import tomllib

import pyarrow.parquet as pq
import pytest
from conftest import BIN, Server
from doors import until
from formats.store import is_data_file
from putting import metric
from released_files import unpack, unpacked
from released_samples import Sample, assert_datasets_are_unexpired, assert_grants_and_rules, cluster_of, in_order, replay_dump, run, serving, stats

SAMPLE = Sample("a0def8ef", datasets=("saved",), disk_records=0)
# The values of these views' expressions may be corrected, so only their columns are compared.
VIEWS = {
    "taxed": ["id", "gross", "tip", "part", "is_exact", "rate"],
    "whole": ["id", "units", "dollars", "n"],
    "aged": ["id", "asked", "age", "since"],
    "local_times": ["id", "berlin", "local_hour", "noon"],
    "early": ["id", "month", "period"],
}


@contextlib.contextmanager
def configured_node(directory):
    """Yields the store, and a node with the sample's configuration and catalog. Its data directory is `data` in `directory`."""
    shutil.copy(SAMPLE / "server.toml", directory)
    (directory / "lake.sqlite").write_bytes(unpacked(SAMPLE / ".")["lake.sqlite"])
    with SAMPLE.bucket() as store, contextlib.chdir(directory):
        node = Server("--config", directory / "server.toml", "--data-directory", directory / "data", env=store.env)
        try:
            yield store, node
        finally:
            node.stop()


@pytest.fixture(scope="module")
def restored(tmp_path_factory):
    directory = tmp_path_factory.mktemp("released")
    scans = unpack(SAMPLE / "data", directory / "data") / "scans.json"
    # A node drops a scan eight days after its last use.
    scans.write_text(re.sub(r'"used_ms":\d+', f'"used_ms":{time.time_ns() // 10**6}', scans.read_text()))
    with configured_node(directory) as (store, node):
        yield store, node


def assert_rows(admin, request, name):
    assert in_order(admin.table(request)).to_pylist() == in_order(SAMPLE.rows(name)).to_pylist(), request


def assert_definitions(node):
    admin = SAMPLE.user(node, "admin")
    assert_rows(admin, "FROM orders", "orders.parquet")
    assert_rows(admin, "FROM lake.main.items", "items.parquet")
    assert_rows(admin, "FROM stocked", "items.parquet")
    assert {name: admin.table(f"FROM {name}").column_names for name in VIEWS} == VIEWS
    assert_grants_and_rules(SAMPLE, admin)
    acme = SAMPLE.user(node, "acme")
    assert sorted(acme.rows("FROM taxed")) == sorted(admin.rows("FROM taxed")) != []
    assert "not found" in acme.refusal("FROM whole")
    until(lambda: all(rule["state"] == "warm" and rule["pinned_bytes"] for rule in admin.act("warm_rules")[0]), "the rule pins its chunks")


def test_the_configuration_keeps_its_meaning(monkeypatch):
    monkeypatch.chdir(SAMPLE / ".")
    printed = run(BIN / "flightcache-server", "--config", "server.toml", "--print-config")
    assert (printed.returncode, printed.stderr) == (0, "")
    now = tomllib.loads(printed.stdout)
    [stored] = tomllib.loads((SAMPLE / "server.toml").read_text())["catalog"]
    assert now["prefetch"] == "on" and [{key: catalog[key] for key in stored} for catalog in now["catalog"]] == [stored]


def test_the_data_directory_has_its_table_views_grants_and_rule(restored):
    _, node = restored
    assert_definitions(node)


def test_the_data_directory_has_its_dataset(restored):
    _, node = restored
    assert_datasets_are_unexpired()
    assert_rows(SAMPLE.user(node, "admin"), {"url": "scratch://saved"}, "orders.parquet")


def test_the_remembered_scans_are_prefetched(restored):
    store, node = restored
    admin = SAMPLE.user(node, "admin")
    until(lambda: (prefetch := stats(admin)["prefetch"])["scans"] and not prefetch["pending"], "the prefetch ends")
    assert {key.split("/")[1] for key in store.reads if key.startswith("panels/")} == {"sums", "filtered", "top"}
    store.reads.clear()
    for panel in SAMPLE.json("expected/panels.json"):
        assert sorted(map(list, admin.rows(panel["statement"]))) == sorted(panel["rows"]), panel
    assert [key for key in store.reads if key.startswith("panels/")] == []


def test_the_dump_restores_a_new_node(tmp_path):
    with configured_node(tmp_path) as (_, node):
        replay_dump(SAMPLE, node, tmp_path)
        assert_definitions(node)


def test_the_disk_serves_encoded_lists_and_maps(tmp_path):
    with SAMPLE.bucket() as store, serving(store, "--disk", unpack(SAMPLE / "disk", tmp_path), "--disk-capacity", "256MiB") as server:
        # An eviction waits until the disk's index is restored.
        server.act("evict", {"url": "s3://lake/none.parquet"})
        assert server.scan("s3://lake/lists.parquet").to_pylist() == pq.read_table(SAMPLE / "lake/lists.parquet").to_pylist()
        assert list(filter(is_data_file, store.reads)) == []


def test_a_refresh_reaches_the_node_that_missed_it(tmp_path):
    unpack(SAMPLE / "nodes", tmp_path)
    zones = dict(enumerate(["east", "west"]))
    identities = {SAMPLE.json(f"nodes/{at}/data/node.json")["uuid"]: zone for at, zone in zones.items()}
    # The sample's stored scans would let prefetching read the chunks from disk before the test does.
    shared = ("--source", "s3://lake/", "--cluster", "kept", "--freshness", "immutable", "--disk-capacity", "256MiB", "--prefetch", "off")
    flags = [(*shared, "--zone", zone, "--data-directory", tmp_path / f"{at}/data", "--disk", tmp_path / f"{at}/disk") for at, zone in zones.items()]
    with SAMPLE.bucket() as store, cluster_of(store, flags) as nodes:
        until(lambda: all(node.act("slot_map")[0].get("zones", {}).get("by_node") == identities for node in nodes), "the cluster forms")
        # Until its own zone has an active node, a node reads from the other zone.
        until(lambda: all(metric(node, 'cluster_nodes{state="active"}') == 2 for node in nodes), "both nodes are active")
        for node in nodes:
            # An eviction waits until the disk's index is restored.
            node.act("evict", {"url": "s3://lake/none.parquet"})
            for key in ("fixed/a.parquet", "fixed/b.parquet"):
                assert node.scan(f"s3://lake/{key}").to_pylist() == pq.read_table(SAMPLE / "lake" / key).to_pylist(), key
            assert stats(node)["chunks_from_disk"]
        assert "fixed/b.parquet" not in store.reads
