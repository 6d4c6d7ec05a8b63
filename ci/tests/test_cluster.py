"""Two servers of a cluster, each a process, from the command line."""

import json
import os
import signal
import subprocess
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from conftest import BIN, Server, free_ports
from test_scans import parquet


def cli(server, *args, check=True):
    result = subprocess.run([BIN / "flightcache", "--server", server.uri, *args], capture_output=True, text=True)
    assert not check or result.returncode == 0, result.stderr
    return result


def free_udp(count):
    """Gossip addresses that are reserved for this process."""
    base = free_ports(count)
    return [f"127.0.0.1:{base + at}" for at in range(count)]


def nodes(server):
    return {node["uri"]: node for node in json.loads(cli(server, "nodes", "--json").stdout)}


def until(condition):
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.fixture(scope="module", autouse=True)
def misplaced(s3, tmp_path_factory):
    """A node that tells the location of another one, and its log. It looks for half a minute before it says so: it starts before all tests."""
    addresses = free_udp(2)
    common = ("--source", "s3://lake/", "--cluster", "misplaced", "--seed", *addresses)
    log = tmp_path_factory.mktemp("misplaced") / "log"
    first = Server(*common, "--gossip", addresses[0], env=s3.env)
    with open(log, "w") as lines:
        second = Server(*common, "--gossip", addresses[1], "--advertise", first.uri, "--replicas", "2", env=s3.env, log=lines)
    yield second, log
    for server in (first, second):
        server.process.kill()
        server.process.wait()


@pytest.fixture
def pair(s3, tmp_path, request):
    # However little a statement reads, both have a part in it.
    settings = ("--detection-bound", getattr(request, "param", "5s"), "--sql-one-node", "1B")
    addresses = free_udp(2)
    started = []
    for at in range(2):
        gossip = ("--gossip", addresses[at], "--seed", *addresses)
        weight = ("--weight", str(1 + 2 * at), "--data-directory", tmp_path / str(at))
        server = Server("--source", "s3://lake/", "--cluster", "test", *gossip, *weight, *settings, env=s3.env)
        server.gossip = gossip[1]
        started.append(server)
    yield started
    for server in started:
        if server.process.poll() is None:
            server.stop()


@pytest.mark.parametrize("pair", ["1h"], indirect=True)
def test_nodes_slots_drain(pair, s3):
    first, second = pair
    both = {first.uri, second.uri}
    is_whole = lambda server: {uri for uri, node in nodes(server).items() if node["slots_owned"] > 0 and node["state"] == "active"} == both
    until(lambda: is_whole(first) and is_whole(second))
    seen = nodes(first)
    assert [node["state"] for node in seen.values()] == ["active", "active"]
    assert sum(node["slots_preferred"] for node in seen.values()) == 16_384
    assert 0.9 < seen[second.uri]["slots_preferred"] / (0.75 * 16_384) < 1.1
    table = cli(second, "nodes").stdout
    for text in (first.uri, second.uri, "active", "share", seen[first.uri]["id"]):
        assert text in table, table
    slots = cli(first, "slots").stdout
    assert all(node["id"] in slots for node in seen.values()) and "epoch" in slots
    epoch = json.loads(cli(first, "slots", "--json").stdout)["epoch"]

    url = s3.put("cluster/t.parquet", parquet(pa.table({"v": range(1_000)})))
    drained = seen[second.uri]["id"]
    assert cli(first, "drain", drained[:13]).stdout == f"{drained} is draining\n"
    until(lambda: nodes(first)[first.uri]["slots_owned"] == 16_384)
    assert nodes(first)[second.uri]["state"] == "draining" and nodes(first)[second.uri]["slots_owned"] == 0
    assert json.loads(cli(first, "slots", "--json").stdout)["epoch"] > epoch
    for server in pair:
        assert server.scan(url).column("v").to_pylist() == list(range(1_000))
    failed = cli(first, "drain", "nobody", check=False)
    assert failed.returncode == 1 and "nobody" in failed.stderr
    again = json.loads(cli(second, "drain", drained, "--json").stdout)
    assert again["state"] == "draining"
    # Only its farewell can end this wait: with a bound of an hour, its silence would tell after half an hour at the earliest.
    second.stop()
    until(lambda: set(nodes(first)) == {first.uri})


def test_a_killed_node_is_gone_and_comes_back(pair, s3, tmp_path):
    """server/cluster/src/tests.rs checks the detection bound, on a simulated clock."""
    first, second = pair
    until(lambda: all(node["state"] == "active" for node in nodes(first).values()) and len(nodes(first)) == 2)
    name = nodes(first)[second.uri]["id"]
    for at in range(16):
        s3.put(f"killed/{at}.parquet", parquet(pa.table({"v": [at]})))

    def check_rows():
        assert sorted(map(int, cli(first, "get", "s3://lake/killed/", "--format", "csv").stdout.split()[1:])) == list(range(16))

    check_rows()
    second.process.send_signal(signal.SIGKILL)
    second.process.wait()
    # As a rule, the routes still name the dead node.
    check_rows()
    until(lambda: set(nodes(first)) == {first.uri})
    [gossip] = free_udp(1)
    again = Server("--source", "s3://lake/", "--cluster", "test", "--gossip", gossip, "--seed", first.gossip,
                   "--data-directory", tmp_path / "1", env=s3.env)
    until(lambda: {node["id"] for node in nodes(first).values() if node["slots_owned"] > 0} >= {name} and len(nodes(first)) == 2)
    assert nodes(first)[again.uri]["id"] == name
    check_rows()
    again.stop()


@pytest.mark.slow
@pytest.mark.seconds(12)
def test_requests_give_up_a_node_that_stands_still(pair, s3):
    first, second = pair
    for at in range(4):
        s3.put(f"shared/{at}.parquet", parquet(pa.table({"v": range(1_000)})))
    statement = "SELECT v % 7 AS k, count(*) AS n FROM 's3://lake/shared/' GROUP BY 1 ORDER BY 1"
    expected = cli(first, "sql", statement, "--format", "csv").stdout
    pool = ThreadPoolExecutor()
    # The requests must begin while the first node still has the second in its slot map. If they come too late, the round is repeated.
    for _ in range(5):
        until(lambda: [node["state"] for node in nodes(first).values()] == ["active", "active"])
        until(lambda: "tasks=2" in cli(first, "sql", f"EXPLAIN {statement}").stdout)
        second.process.send_signal(signal.SIGSTOP)
        try:
            answered = pool.submit(cli, first, "sql", statement, "--format", "csv")
            evicted = pool.submit(cli, first, "evict", "s3://lake/cluster/")
            # A plain client asks the first one only, which asks the second for what that owns.
            read = pool.submit(first.scan, "s3://lake/shared/")
            stats = {told["node"]["uri"]: told for told in json.loads(cli(first, "stats", "--cluster", "--json").stdout)}
            # Once it is lost, there is nobody left to be told, and the first does it all alone.
            assert evicted.result().returncode == 0
            assert answered.result().stdout == expected
            assert read.result().num_rows == 4_000
        finally:
            second.process.send_signal(signal.SIGCONT)
        if second.uri in stats:
            break
    assert "uptime_s" in stats[first.uri]["stats"]
    # Failure detection ended the request, not the timeout of its connection.
    assert "its cluster has lost it" in stats[second.uri]["error"]


def test_what_nodes_should_not_tell_is_logged(misplaced):
    server, log = misplaced
    until(lambda: "this node is not where it says" in log.read_text())
    assert "another node has the same --advertise" in log.read_text()
    differing = [line for line in log.read_text().splitlines() if "nodes of the cluster differ" in line]
    assert differing and all('setting="replicas" here="2" there="1"' in line for line in differing), differing
    assert "flightcache_cluster_nodes_differing 1\n" in urllib.request.urlopen(server.admin + "/metrics").read().decode()


def test_a_location_that_leads_nowhere_is_told_at_start(s3, tmp_path):
    log = tmp_path / "log"
    with open(log, "w") as lines:
        server = Server("--source", "s3://lake/", "--cluster", "nowhere", "--gossip", *free_udp(1), "--advertise", "grpc://127.0.0.1:1", env=s3.env, log=lines)
    try:
        until(lambda: "does not reach itself" in log.read_text())
    finally:
        server.stop()


def test_mistakes_are_refused(s3, tmp_path):
    run = lambda *args: subprocess.run(
        [BIN / "flightcache-server", "--admin", "127.0.0.1:0", "--source", "s3://lake/", *args],
        capture_output=True, text=True, env={**os.environ, **s3.env})
    for args, named in [(("--seed", "a:1"), "--cluster"), (("--cluster", "c", "--seed", "a"), "seed"), (("--cluster", "c", "--weight", "0"), "weight"),
                        (("--cluster", "c", "--open", "--listen", "0.0.0.0:0"), "--advertise")]:
        failed = run(*args)
        assert failed.returncode == 2 and named in failed.stderr, (args, failed.stderr)


def test_a_server_alone_has_one_node(server):
    [node] = json.loads(cli(server, "nodes", "--json").stdout)
    assert node["uri"] == server.uri and node["state"] == "active" and node["slots_owned"] == 16_384
    assert "100.0 %" in cli(server, "nodes").stdout
    assert "no cluster" in cli(server, "drain", node["id"], check=False).stderr
