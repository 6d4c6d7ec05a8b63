"""A node that hangs, crawls or has lost its store is set aside and named, and comes back with its cache. Expected rows are numpy's."""

import contextlib
import itertools
import json
import urllib.request

import numpy as np
import pyarrow.flight as flight
import pytest
from doors import ERRORS, until
from putting import ids, ids_at, put
from test_outage_restarts import is_ready
from ward import URL, VALUES, Ward, series

REASONS = {
    "hanging": "silent",
    "closing": "unreachable",
    "crawling": "slow",
    "starved": "slow",
    "store hanging": "lacks_store",
    "store refused": "lacks_store",
    "store 503": "lacks_store",
}
pytestmark = pytest.mark.seconds(25)


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda *flags: Ward(stack, tmp_path, *flags)


def served(node):
    return sum(series(node, 'requests_total{method="do_get"').values()) + sum(series(node, 'requests_total{method="get_flight_info"').values())


def store_bytes(nodes):
    return sum(node.act("stats")[0]["store_bytes"] for node in nodes)


def until_set_aside(ward, read, reason):
    """Reads go on meanwhile, as only a node that is waited for is judged."""
    until(lambda: read() or all(ward.set_aside(at) == {ward.third_id: reason} for at in (0, 1)), f"the third node is {reason}")


@pytest.mark.parametrize("sickness", REASONS)
@pytest.mark.quick("closing")
def test_a_sick_node_is_passed_over_and_returns_with_its_cache(start, sickness):
    ward = start("--freshness", "always" if "store" in sickness else "immutable")
    reads = [ward.grouping, ward.sum, ward.scan, ward.get, ward.endpoints]
    for read in reads:
        read()
    with ward.sick(sickness):
        until_set_aside(ward, lambda: ward.grouping() or ward.scan(), REASONS[sickness])
        before, relayed = served(ward.third), ward.links[2].requests
        for read in reads * 2:
            read()
        assert served(ward.third) == before
        if sickness == "hanging":
            # A probe's connection sends up to three segments. The reads would send dozens of requests.
            assert ward.links[2].requests - relayed <= 18
        if "store" in sickness:
            assert not is_ready(ward.third)

        listed = {node["id"]: node.get("set_aside") for node in json.loads(ward.doors.run("nodes", "--json"))}
        assert listed.pop(ward.third_id) == REASONS[sickness] and not any(listed.values())
        assert series(ward.first, "nodes_set_aside") == {f'flightcache_nodes_set_aside{{node="{ward.third_id}",reason="{REASONS[sickness]}"}}': 1}
        request = urllib.request.Request(f"{ward.first.admin}/api/figures", headers={"x-flightcache-page": "1"})
        assert [node["id"] for node in json.load(urllib.request.urlopen(request))["nodes"] if node["set_aside"]] == [ward.third_id]
        [line] = [line for line in (ward.directory / "0.log").read_text().splitlines() if "set aside" in line]
        assert ward.third_id in line

    until(lambda: not any(map(ward.set_aside, range(3))) and is_ready(ward.third), "the node returns")
    before, read_bytes = served(ward.third), store_bytes([ward.third])
    for read in reads:
        read()
    assert served(ward.third) > before and store_bytes([ward.third]) == read_bytes
    assert not any(series(node, "moved_chunks_total")["flightcache_moved_chunks_total"] for node in ward.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("sickness", ["hanging", "crawling"])
@pytest.mark.parametrize("read", ["sum", "scan", "get", "put"])
def test_the_first_request_resumes_elsewhere(start, sickness, read):
    ward = start("--freshness", "immutable")
    ward.scan()
    with ward.sick(sickness):
        # A cold table has the request wait for listings, footers and chunks of the sick node.
        ward.sum(ward.write("cold")) if read == "sum" else getattr(ward, read)()
        assert sickness == "crawling" or ward.third_id in ward.set_aside() or read == "get"


@pytest.mark.slow
def test_a_put_goes_round_a_silent_node_unless_its_redundancy_needs_it(start):
    ward = start()
    ward.put("before", redundancy="2+1")
    with ward.sick("hanging"):
        assert ward.put()["redundancy"] == "2"
        with pytest.raises(ERRORS, match=f"too few nodes.*{ward.third_id} does not respond"):
            ward.put("three", redundancy="3")
        for name in ("before", "d"):
            ward.first.act("evict", {"url": f"scratch://{name}", "passed_on": True})
            assert np.array_equal(ward.nodes[1].scan(f"scratch://{name}")["v"], VALUES)
        # Nothing is repaired for it.
        assert {dataset["health"] for dataset in ward.first.act("stats")[0]["scratch"]["datasets"]} == {"healthy"}
    assert ward.third.act("stats")[0]["scratch"]["stored_bytes"] < VALUES.nbytes


@pytest.mark.slow
def test_a_cured_node_misses_no_commit_while_it_is_still_set_aside(start):
    ward = start()
    ward.put(mode="append", ttl="1h")
    with ward.sick("stalling"):
        until_set_aside(ward, ward.grouping, "silent")
        assert ward.put(mode="append", ttl="2h")["redundancy"] == "2"
    for number in range(6):
        put(ward.first, f"scratch://new{number}", ids(number), mode="create")
        assert ids_at(ward.third, f"scratch://new{number}") == [number]
        with pytest.raises(ERRORS, match="already exists"):
            put(ward.third, f"scratch://new{number}", ids(9), mode="create")


@pytest.mark.slow
def test_a_node_whose_store_crawls_is_set_aside_until_it_is_quick_again(start):
    ward = start()
    tables = (ward.write(f"cold-{number}") for number in itertools.count())
    with ward.sick("store crawling"):
        until_set_aside(ward, lambda: ward.sum(next(tables)), "slow")
        before = store_bytes([ward.third])
        ward.sum(next(tables))
        assert store_bytes([ward.third]) == before
    until(lambda: not any(map(ward.set_aside, range(3))), "the node returns")


@pytest.mark.slow
@pytest.mark.parametrize("sickness", ["crawling", "stalling"])
def test_a_put_does_not_wait_for_a_node_that_is_set_aside(start, sickness):
    ward = start()
    with ward.sick(sickness):
        until(lambda: ward.grouping() or ward.third_id in ward.set_aside(), "the third node is set aside")
        # From here on, the node answers nothing until the puts are done.
        ward.links[2].set("stalling")
        for number in range(6):
            put(ward.first, f"scratch://new{number}", ids(number), mode="create")
            assert ids_at(ward.nodes[1], f"scratch://new{number}") == [number]
    until(lambda: len(ward.third.act("stats")[0]["scratch"]["datasets"]) == 6, "the node learns of the puts")


@pytest.mark.slow
def test_a_store_that_throttles_all_nodes_sets_none_aside(start):
    ward = start("--store-retries", "100")
    with ward.sick("store throttling", nodes=range(3)):
        ward.sum()
        assert not any("other nodes serve" in (ward.directory / f"{at}.log").read_text() for at in range(3))


@pytest.mark.slow
def test_a_refresh_names_the_node_that_is_set_aside(start):
    ward = start()
    with ward.sick("hanging"):
        until_set_aside(ward, ward.grouping, "silent")
        with pytest.raises(ERRORS, match=ward.third_id):
            ward.first.act("refresh", {"url": URL})


@pytest.mark.slow
@pytest.mark.parametrize("sickness", ["crawling", "starved", "store refused", "store hanging", "store crawling"])
def test_nobody_is_set_aside_if_all_are_sick(start, sickness):
    ward = start("--freshness", "1s", "--stale-if-error", "1h")
    ward.sum()
    ward.sum()
    with ward.sick(sickness, nodes=range(3)):
        for _ in range(3):
            ward.sum()
            # An uncached object has a node wait for its store.
            with contextlib.suppress(*ERRORS):
                ward.first.client.do_get(flight.Ticket(b'{"url": "s3://lake/uncached.parquet"}'), flight.FlightCallOptions(timeout=1)).read_all()
            assert not any(map(ward.set_aside, range(3))) and all(map(is_ready, ward.nodes))
