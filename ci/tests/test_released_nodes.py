"""What the nodes of 0.1.4 stored and sent each other is understood. `ci/released/README.md` describes the samples."""

import json
import types

import pyarrow.parquet as pq
import pytest
from doors import until
from formats.store import is_data_file
from pyarrow import flight
from released_files import unpack, unpacked
from released_samples import Sample, assert_case, assert_dump_restores, assert_names_are_listed, cluster_of, serving, stats
from test_erase import found

SAMPLE = Sample("2da644c6", datasets=(), disk_records=6)
ERASED = "TO-BE-ERASED"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = unpack(SAMPLE / "nodes", tmp_path_factory.mktemp("released"))
    assert found(directory / "1", ERASED)
    flags = [("--config", directory / "server.toml", "--data-directory", directory / f"{at}/data", "--disk", directory / f"{at}/disk") for at in range(2)]
    with SAMPLE.configured(directory) as store, cluster_of(store, [flags[0], (*flags[1], "--zone", "west")]) as nodes:
        admins = [SAMPLE.user(node, "admin") for node in nodes]
        until(lambda: all(states(admin) == ["active", "active"] for admin in admins), "the cluster forms")
        yield types.SimpleNamespace(directory=directory, store=store, nodes=nodes, admins=admins)


def states(admin):
    [slot_map] = admin.act("slot_map")
    return [node["state"] for node in slot_map.get("zones", {}).get("all", slot_map)["nodes"]]


def test_the_nodes_keep_their_identities(cluster):
    [slot_map] = cluster.admins[0].act("slot_map")
    assert slot_map["zones"]["by_node"] == {SAMPLE.json(f"nodes/{at}/data/node.json")["uuid"]: zone for at, zone in enumerate(["east", "west"])}


def test_an_erasure_reaches_the_node_that_missed_it_and_is_not_repeated(cluster):
    until(lambda: not found(cluster.directory, ERASED), "node 1 erases the object")
    for admin, name in [(cluster.admins[0], "customers"), *((admin, "neighbour") for admin in cluster.admins)]:
        # An eviction waits until the disk's index is restored.
        admin.act("evict", url="s3://lake/none.parquet")
        assert admin.table({"url": f"s3://lake/{name}.parquet"}).to_pylist() == pq.read_table(SAMPLE / f"lake/{name}.parquet").to_pylist()
        assert f"{name}.parquet" not in cluster.store.reads


def test_tables_and_views_have_their_names_rows_and_rights(cluster):
    assert_names_are_listed(SAMPLE, cluster.admins[0])
    for at, case in enumerate(SAMPLE.json("expected/cases.json")):
        assert_case(SAMPLE, cluster.nodes[at % 2], case)


def test_a_stored_view_with_an_owner_fails_once_its_table_is_taken_over(cluster):
    assert_take_over_is_noticed(cluster.store, cluster.nodes[0])


def test_a_dump_restores_a_new_node_with_the_locations_of_its_views(tmp_path):
    with SAMPLE.new_node(tmp_path) as (store, node):
        assert_dump_restores(SAMPLE, node, tmp_path)
        assert_take_over_is_noticed(store, node)


def assert_take_over_is_noticed(store, node):
    admin = SAMPLE.user(node, "admin")
    store.objects.update(unpacked(SAMPLE / "later"))
    admin.act("refresh", url="s3://lake/")
    later = pq.read_table(SAMPLE / "later/team/acl/part-0.parquet", columns=["id"]).to_pylist()
    # A list of the tables begins a search.
    until(lambda: admin.rows("SHOW TABLES") and admin.table("FROM follows").to_pylist() == later, "the view without an owner reads the new table")
    assert "has come to mean" in SAMPLE.user(node, "acme").refusal("SELECT * FROM allowed")


@pytest.fixture(scope="module")
def lone(tmp_path_factory):
    disk = unpack(SAMPLE / "disk", tmp_path_factory.mktemp("disk"))
    with SAMPLE.bucket() as store, serving(store, "--disk", disk, "--disk-capacity", "256MiB") as server:
        until(lambda: stats(server)["disk_records"] == SAMPLE.disk_records, "all records are restored")
        yield store, server


@pytest.mark.parametrize("read", SAMPLE.json("expected/disk.json"), ids=lambda read: read["form"])
def test_the_disk_serves_parts_of_its_records(lone, read):
    store, server = lone
    before = stats(server)["disk_read_bytes"]
    store.reads.clear()
    assert server.scan(**read["scan"]).to_pylist() == read["rows"]
    assert 0 < stats(server)["disk_read_bytes"] - before <= read["most_disk_bytes"]
    assert list(filter(is_data_file, store.reads)) == []


def act(client, name, body, options=None, padded_to=0):
    action = flight.Action(f"flightcache.{name}", json.dumps(body).encode().ljust(padded_to))
    return [result.body.to_pybytes() for result in client.do_action(action, options)]


def masked(value, recorded):
    """`value` with "*" where the record has one, and without the keys that were added since."""
    if isinstance(recorded, dict) and isinstance(value, dict):
        return {key: masked(value[key], inner) for key, inner in recorded.items() if key in value}
    if isinstance(recorded, list) and isinstance(value, list) and len(value) == len(recorded):
        return list(map(masked, value, recorded, strict=True))
    return "*" if recorded == "*" else value


@pytest.mark.parametrize("message", SAMPLE.json("messages.json"), ids=lambda message: message["action"])
def test_a_request_of_a_node_gets_its_response(lone, message):
    store, server = lone
    server.scan("s3://lake/train/")
    first, *others = act(server.client, message["action"], message["request"], padded_to=message.get("padded_to", 0))
    head, _, rest = first.partition(b"\n")
    rest += b"".join(others)
    assert masked(json.loads(head), message["response"]) == message["response"]
    if "files" in message:
        assert masked([file for line in rest.splitlines() for file in json.loads(line)], message["files"]) == message["files"]
    elif "then_the_end_of" in message:
        assert rest and store.objects[message["then_the_end_of"]].endswith(rest)
    else:
        assert len(rest) == message.get("then_bytes", 0)
