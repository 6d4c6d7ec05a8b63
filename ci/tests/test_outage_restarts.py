"""Nodes that start while the store is down: the others stay fast, `/readyz` is truthful, and all recover."""

import contextlib
import time
import types
import urllib.error
import urllib.request

import deltalake
import pyarrow as pa
import pytest
from bucket import bucket
from conftest import Server, free_ports
from counted import parquet
from doors import ERRORS, Doors, until
from outage import Switch
from test_reload import gauge

URL = "s3://lake/orders/"
FILES = 24
TOTAL = 480
# A single wait for the store's retries takes 12 s or more.
FAST_SECONDS = 8
SCAN = types.SimpleNamespace(sql=None, columns=None, filter=None)


class Nodes:
    """Three nodes with a pinned table, whose store is behind `switch`."""

    def __init__(self, directory, switch, env, flags):
        self.directory, self.switch, self.flags = directory, switch, flags
        self.env = env | {"AWS_ENDPOINT_URL": switch.endpoint}
        first = free_ports(3)
        self.gossip = [f"127.0.0.1:{first + at}" for at in range(3)]
        self.running = {}
        (directory / "server.toml").write_text(f'[[warm]]\nname = "orders"\ntable = "{URL}"\npin = true\nevery = "1s"\n')

    def start(self, at):
        self.running[at] = Server(
            *("--source", "s3://lake/", "--config", self.directory / "server.toml", "--data-directory", self.directory / str(at), *self.flags),
            *("--freshness", "1s", "--stale-if-error", "1h", "--reuse", "off", "--sql-one-node", "1B"),
            *("--cluster", "restarts", "--gossip", self.gossip[at], "--seed", *self.gossip, "--gossip-interval", "50ms"),
            env=self.env,
        )
        return self.running[at]

    def wait_until_whole(self):
        until(lambda: all(gauge(node, 'cluster_nodes{state="active"}') == 3 for node in self.running.values()), "the cluster forms")

    def warm_up(self):
        for at in range(3):
            self.start(at)
        self.wait_until_whole()
        until(lambda: self.rule(0)["state"] == "warm" and all(gauge(node, "pinned_bytes") for node in self.running.values()), "the table is pinned")
        for node in self.running.values():
            check(node)

    def rule(self, at):
        return self.running[at].act("warm_rules")[0][0]


@pytest.fixture
def nodes(tmp_path):
    with bucket() as store, contextlib.closing(Switch(store.env["AWS_ENDPOINT_URL"])) as switch:
        # Even a share of a Delta table needs the table's metadata, which no peer sends.
        rows = pa.table({"id": range(TOTAL), "part": [at % FILES for at in range(TOTAL)]})
        deltalake.write_deltalake(tmp_path / "orders", rows, partition_by=["part"])
        store.objects.update({str(path.relative_to(tmp_path)): path.read_bytes() for path in (tmp_path / "orders").rglob("*.*")})
        nodes = Nodes(tmp_path, switch, store.env, ())
        yield nodes
        for node in nodes.running.values():
            node.process.kill()
            node.process.wait()


def is_ready(node):
    try:
        return urllib.request.urlopen(f"{node.admin}/readyz").status == 200
    except urllib.error.HTTPError:
        return False


def check(node, within=None):
    """A statement on all nodes, a scan through this node, and a scan by its endpoints."""
    doors = Doors(node, None)
    for read in (lambda: doors.execute(f"SELECT id FROM '{URL}' GROUP BY id"), lambda: node.scan(URL), lambda: doors.endpoints(URL, SCAN)):
        began = time.monotonic()
        assert sorted(read()["id"].to_pylist()) == list(range(TOTAL))
        assert within is None or time.monotonic() - began < within


@pytest.mark.parametrize(("outage", "end"), [("refused", "stop"), ("503", "crash"), ("hanging", "stop")])
@pytest.mark.quick("refused-stop")
@pytest.mark.seconds(15)
def test_a_restart_during_an_outage_slows_no_other_node(nodes, outage, end):
    nodes.flags = ("--replicas", "2") if end == "crash" else ()
    nodes.warm_up()
    nodes.switch.set(outage)
    # The rule's leader restarts, and has no listing then.
    leader = nodes.rule(0)["leader"]
    [uri] = [node["uri"] for node in nodes.running[0].act("slot_map")[0]["nodes"] if node["id"] == leader]
    [at] = [at for at, node in nodes.running.items() if node.uri == uri]
    others = [node for node in nodes.running.values() if node.uri != uri]
    if end == "crash":
        nodes.running[at].process.kill()
        nodes.running[at].process.wait()
    else:
        nodes.running[at].stop()
    restarted = nodes.start(at)
    nodes.wait_until_whole()
    assert not is_ready(restarted) and all(map(is_ready, others))
    for node in others:
        check(node, FAST_SECONDS)
    until(lambda: gauge(restarted, "pinned_bytes") > 0 and nodes.rule(at)["leader"] == leader, "the restarted node pins what its peers have")
    assert all(gauge(node, "pinned_bytes") > 0 for node in others)
    for node in others:
        check(node, FAST_SECONDS)

    nodes.switch.set("up")
    until(lambda: is_ready(restarted), "the node is ready when the store returns")
    check(restarted)


@pytest.mark.slow
@pytest.mark.seconds(10)
def test_a_node_with_another_source_stays_ready(nodes, tmp_path):
    (tmp_path / "a.parquet").write_bytes(parquet({"id": [7]}))
    nodes.flags = ("--source", f"file://{tmp_path}/")
    nodes.warm_up()
    nodes.switch.set("refused")
    nodes.running[2].stop()
    restarted = nodes.start(2)
    nodes.wait_until_whole()
    assert is_ready(restarted) and restarted.scan(f"file://{tmp_path}/a.parquet")["id"].to_pylist() == [7]
    with pytest.raises(ERRORS, match="since this node started"):
        restarted.scan(URL)
    check(nodes.running[0], FAST_SECONDS)


@pytest.mark.slow
@pytest.mark.seconds(10)
def test_a_cluster_that_starts_during_an_outage_is_ready_and_recovers(nodes):
    nodes.switch.set("refused")
    started = [nodes.start(at) for at in range(3)]
    nodes.wait_until_whole()
    assert all(map(is_ready, started))
    nodes.switch.set("up")
    until(lambda: nodes.rule(0)["state"] == "warm" and all(map(is_ready, started)), "the table is loaded")
    for node in started:
        check(node)
    assert gauge(started[0], 'warm_interval_seconds{rule="orders"}') == 1
