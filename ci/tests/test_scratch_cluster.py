"""Scratch datasets on servers as processes: restarts, lost nodes, repair, drains, expiry, and readers beside a writer."""

import json
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from conftest import ROOT, Server
from putting import delete, ids, ids_at, metric, noise, put
from test_cluster import free_udp, until


class Nodes:
    """A cluster whose nodes come and go. With a directory, they keep their shards there."""

    def __init__(self):
        self.gossip, self.live = free_udp(4), {}

    def start(self, *numbers, directory=None):
        def start_one(at):
            kept = ("--data-directory", directory / str(at)) if directory else ()
            cluster = ("--cluster", "scratch", "--gossip", self.gossip[at], "--seed", *self.gossip)
            self.live[at] = Server("--scratch-capacity", "64MiB", "--scratch-repair-delay", "1s", *cluster, *kept, env={})

        with ThreadPoolExecutor() as pool:
            list(pool.map(start_one, numbers))
        self.settle()

    def settle(self):
        until(lambda: all(metric(node, 'cluster_nodes{state="active"}') == len(self.live) for node in self.live.values()))

    def kill(self, at):
        process = self.live.pop(at).process
        process.kill()
        process.wait()

    def any(self):
        return self.live[min(self.live)]

    def total(self, name):
        return sum(metric(node, f"scratch_{name}") for node in self.live.values())

    def holders(self):
        return [at for at, node in self.live.items() if metric(node, "scratch_stored_bytes")]

    def health(self):
        return {dataset["health"] for dataset in self.any().act("stats")[0]["scratch"]["datasets"]}

    def read_shards(self, url):
        self.any().act("evict", {"url": url})
        return self.any().scan(url)


@pytest.fixture
def nodes():
    nodes = Nodes()
    yield nodes
    for at in list(nodes.live):
        nodes.kill(at)


def test_a_dataset_survives_one_loss_between_repairs(nodes):
    nodes.start(0, 1, 2, 3)
    table = noise(3)
    written = put(nodes.any(), "scratch://t", table, redundancy="2+1")
    assert nodes.total("data_bytes") == pytest.approx(written["bytes"], rel=0.001)
    assert nodes.total("stored_bytes") == pytest.approx(1.5 * written["bytes"], rel=0.001)
    assert nodes.read_shards("scratch://t").equals(table)
    assert nodes.total("decoded_stripes_total") == 0

    nodes.kill(nodes.holders()[0])
    nodes.settle()
    until(lambda: nodes.health() == {"healthy"})
    # The next read comes before gossip has noticed the loss.
    nodes.any().act("evict", {"url": "scratch://t"})
    nodes.kill(nodes.holders()[0])
    assert nodes.any().scan("scratch://t").equals(table)
    with pytest.raises(flight.FlightUnavailableError, match="too few nodes"):
        put(nodes.any(), "scratch://u", table, redundancy="2+1")

    nodes.kill(nodes.holders()[0])
    nodes.settle()
    assert nodes.health() == {"unavailable"}
    with pytest.raises(flight.FlightUnavailableError, match="too few shards"):
        nodes.read_shards("scratch://t")


@pytest.mark.slow
@pytest.mark.seconds(15)
def test_nodes_that_stop_hand_their_shards_over(nodes):
    nodes.start(0, 1, 2)
    table = noise(1)
    for name, redundancy in [("single", "1"), ("coded", "2+1"), ("default", None)]:
        put(nodes.any(), f"scratch://{name}", table, redundancy=redundancy)
    until(lambda: metric(nodes.any(), "recommended_nodes") >= 3)
    for at in (0, 1):
        nodes.live.pop(at).stop()
        nodes.settle()
    for name in ("single", "coded", "default"):
        assert nodes.read_shards(f"scratch://{name}").equals(table)


def test_a_node_that_missed_writes_serves_nothing_old(nodes, tmp_path):
    nodes.start(0, 1, directory=tmp_path)
    for name in ("deleted", "replaced", "kept"):
        put(nodes.any(), f"scratch://{name}", ids(1))
    nodes.kill(1)
    delete(nodes.any(), "scratch://deleted")
    put(nodes.any(), "scratch://replaced", ids(2), redundancy="1")
    nodes.start(1, directory=tmp_path)
    assert (ids_at(nodes.live[1], "scratch://replaced"), ids_at(nodes.live[1], "kept")) == ([2], [1])
    with pytest.raises(pa.ArrowKeyError, match="no such dataset"):
        nodes.live[1].scan("scratch://deleted")


def test_a_server_alone_keeps_its_datasets_through_a_crash_until_they_expire(nodes, tmp_path):
    def start():
        nodes.live[0] = Server("--scratch-capacity", "64MiB", "--data-directory", tmp_path, env={})
        return nodes.live[0]

    put(start(), "scratch://team/t", ids(1))
    put(nodes.any(), "scratch://team/t", ids(2), mode="append")
    nodes.kill(0)
    assert ids_at(start(), "scratch://team/t") == [1, 2]
    put(nodes.any(), "scratch://team/t", ids(3), ttl="1s")
    until(lambda: nodes.total("stored_bytes") == 0 and nodes.any().act("stats")[0]["resident_chunks"] == 0)
    assert list(tmp_path.glob("scratch/shards/*")) == []
    with pytest.raises(pa.ArrowKeyError, match="expired"):
        nodes.any().scan("scratch://team/t")


def test_readers_on_all_nodes_see_whole_versions_and_every_append(nodes):
    nodes.start(0, 1, 2)
    put(nodes.any(), "scratch://t", ids(*[0] * 1_000))
    ended = threading.Event()

    def read(node):
        while not ended.is_set():
            try:
                info = node.client.get_flight_info(flight.FlightDescriptor.for_command(json.dumps({"url": "scratch://t"})))
                values = [value for endpoint in info.endpoints for value in node.client.do_get(endpoint.ticket).read_all()["id"].to_pylist()]
            except (pa.ArrowException, flight.FlightError) as error:
                # A reader that stalls for seconds loses its version.
                assert re.search("replaced|deleted|overwritten", str(error))
                continue
            assert values == values[:1] * 1_000

    with ThreadPoolExecutor(8) as pool:
        readers = [pool.submit(read, node) for node in nodes.live.values()]
        try:
            for version in range(1, 20):
                put(nodes.live[version % 3], "scratch://t", ids(*[version] * 1_000))
                assert set(ids_at(nodes.live[(version + 1) % 3], "scratch://t")) == {version}
        finally:
            ended.set()
        for reader in readers:
            reader.result()
        list(pool.map(lambda at: put(nodes.live[at % 3], "scratch://log", ids(at), mode="append"), range(30)))
    for node in nodes.live.values():
        assert ids_at(node, "scratch://log") == list(range(30))


def test_the_manual_puts_with_plain_flight(nodes, capsys):
    nodes.live[0] = Server("--scratch-capacity", "1MiB", env={})
    [lines] = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/writing.md").read_text(), re.DOTALL)
    exec(lines.replace("grpc://127.0.0.1:50051", nodes.any().uri), {})
    assert "Harbour" in capsys.readouterr().out
    assert nodes.total("stored_bytes") == 0


def test_a_node_that_remembers_members_needs_one_of_them_or_the_operator(tmp_path):
    flags = ("--scratch-capacity", "64MiB", "--data-directory", tmp_path)
    server = Server(*flags, env={})
    put(server, "scratch://t", ids(1))
    server.stop()
    shutil.copy(ROOT / "ci/released/peers-1/peers", tmp_path / "scratch")
    server = Server(*flags, env={})
    for request in (server.scan, lambda url: server.act("list", {"url": url}), lambda url: delete(server, url)):
        with pytest.raises(flight.FlightUnavailableError, match="--scratch-alone"):
            request("scratch://t")
    server.stop()
    for said in (("--scratch-alone", "on"), ()):
        server = Server(*flags, *said, env={})
        assert ids_at(server, "scratch://t") == [1]
        server.stop()
