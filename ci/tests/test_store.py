"""Between the server and a real S3: how often it asks, and what it does when the store fails."""

import contextlib
import http.server
import os
import random
import re
import threading
import time
import urllib.request

import numpy as np
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from conftest import Server
from proxy import Proxy
from source_states import wait_until_checked
from test_scans import parquet

ROWS = 40_000


@pytest.fixture(scope="module")
def proxy(s3):
    proxy = Proxy(s3.endpoint)
    yield proxy
    proxy.shutdown()


@pytest.fixture
def start(s3, proxy):
    """Starts servers behind the proxy; what they asked while starting is not counted."""
    servers = []

    def start(*args):
        proxy.fate = lambda *_: None
        servers.append(Server("--source", "s3://lake/", "--freshness", "immutable", *args, env={**s3.env, "AWS_ENDPOINT_URL": proxy.endpoint}))
        wait_until_checked(servers[-1])
        proxy.take()
        return servers[-1]

    yield start
    proxy.fate = lambda *_: None
    for server in servers:
        server.stop()


@pytest.fixture(scope="module")
def table():
    rng = np.random.default_rng(3)
    return pa.table({"c0": np.arange(ROWS), **{f"c{i}": rng.random(ROWS) for i in range(1, 20)}})


@pytest.fixture(scope="module")
def url(s3, table):
    return s3.put("store/t.parquet", parquet(table, row_group_size=10_000, use_dictionary=False, compression="none"))


def metric(server, name):
    text = urllib.request.urlopen(server.admin + "/metrics").read().decode()
    return float(re.search(rf"^flightcache_{name} (\S+)", text, re.M)[1])


def data_bytes(requests):
    """Bytes asked for by ranges that are not suffixes."""
    ranges = [re.fullmatch(r"bytes=(\d+)-(\d+)", r) for _, _, r in requests if r]
    return sum(int(m[2]) - int(m[1]) + 1 for m in ranges if m)


def test_bloom_filters_skip_row_groups(start, proxy, s3):
    rng = np.random.default_rng(5)
    # Every row group spans the same range, so that statistics cannot tell.
    keys = rng.permutation(np.arange(0, 2 * ROWS, 2))
    table = pa.table({"key": keys, "s": [f"k{k}" for k in keys], "v": np.arange(ROWS)})
    url = s3.put("store/bloom.parquet", parquet(table, row_group_size=4_000, bloom_filter_options={"key": True, "s": True}))
    server = start()
    wanted = int(keys[23_456])
    assert server.scan(url, filter=f"key = {wanted}")["v"].to_pylist() == [23_456]
    cold = data_bytes(proxy.take())
    assert server.act("stats")[0]["resident_chunks"] == 3, "the columns of one row group of ten"
    assert server.scan(url, filter=f"s IN ('k{wanted}', 'none')")["v"].to_pylist() == [23_456]
    proxy.take()
    # No row group can hold it: its data is not read, and the filters are known by now.
    for nothing in (f"key = {wanted + 1}", "s = 'k1'"):
        assert server.scan(url, filter=nothing).num_rows == 0
    assert proxy.take() == []
    print("bytes read for one key", cold)


@pytest.mark.parametrize("fate", [503, "reset", "reset-body", "short-body"])
def test_failures_that_pass_are_retried(start, proxy, url, table, fate):
    server = start()
    dice = random.Random(11)
    before = proxy.failed
    proxy.fate = lambda *_: fate if dice.random() < 0.3 else None
    for _ in range(3):
        assert server.scan(url).equals(table)
        server.act("evict", {"url": url})
    failures = proxy.failed - before
    print(fate, failures, "failures, retries", metric(server, "store_retries_total"))
    assert failures >= 2 and metric(server, "store_retries_total") == failures


def test_a_store_that_stays_down_is_unavailable(start, proxy, url, table):
    server = start("--store-retries", "2")
    proxy.fate = lambda *_: 503
    with pytest.raises(flight.FlightUnavailableError, match=re.escape(url)):
        server.scan(url)
    assert len(proxy.take()) == 3
    proxy.fate = lambda *_: None
    assert server.scan(url).equals(table)
    # Data may fail after the footer was read, and after rows have been sent: an error, never a short answer.
    server.act("evict", {"url": url})
    proxy.fate = lambda number, *_: "reset" if number > 3 else None
    proxy.take()
    with pytest.raises(flight.FlightUnavailableError):
        server.scan(url)
    # The loads of other row groups end behind the answer.
    deadline = time.monotonic() + 60
    while server.act("stats")[0]["in_flight_bytes"]:
        assert time.monotonic() < deadline
        time.sleep(0.01)


# Three attempts take 6 s. With the default timeout they would take 90 s.
@pytest.mark.timeout(80, func_only=True)
@pytest.mark.slow
@pytest.mark.seconds(9)
def test_a_store_that_stalls_is_given_up(start, proxy, url, table):
    server = start("--store-timeout", "2s", "--store-retries", "2")
    proxy.fate = lambda number, *_: "stall" if number == 2 else None
    assert server.scan(url).equals(table)
    server.act("evict", {"url": url})
    proxy.fate = lambda *_: "stall"
    proxy.take()
    with pytest.raises(flight.FlightUnavailableError, match=re.escape(url)):
        server.scan(url)
    assert len(proxy.take()) == 3, "one attempt and two retries"
    proxy.fate = lambda *_: None
    assert server.scan(url).equals(table)


class MetadataMock(http.server.BaseHTTPRequestHandler):
    """A metadata endpoint without credentials: it responds with `server.status`, or closes the connection if that is `None`."""

    def do_PUT(self):
        self.server.requests.append((self.command, self.path))
        if self.server.status:
            self.send_error(self.server.status)

    do_GET = do_PUT


@pytest.mark.parametrize("behaviour", ["refuses", "closes", "404"])
def test_a_server_without_credentials_says_so(monkeypatch, proxy, behaviour):
    for name in [name for name in os.environ if name.startswith("AWS_") and "METADATA" not in name]:
        monkeypatch.delenv(name)
    with contextlib.ExitStack() as stack:
        mock = stack.enter_context(http.server.HTTPServer(("127.0.0.1", 0), MetadataMock, bind_and_activate=False))
        mock.requests, mock.status = [], 404 if behaviour == "404" else None
        # A socket that is bound and does not listen refuses connections.
        mock.server_bind()
        if behaviour != "refuses":
            mock.server_activate()
            threading.Thread(target=mock.serve_forever, daemon=True).start()
            stack.callback(mock.shutdown)
        env = {"AWS_METADATA_ENDPOINT": f"http://127.0.0.1:{mock.server_port}", "AWS_ENDPOINT_URL": proxy.endpoint, "AWS_ALLOW_HTTP": "true"}
        proxy.take()
        server = Server("--source", "s3://lake/", env=env)
        stack.callback(server.stop)
        with pytest.raises(flight.FlightUnauthorizedError, match="AWS_ACCESS_KEY_ID"):
            server.scan("s3://lake/t.parquet")
        wait_until_checked(server)
        assert metric(server, "store_http_requests_total") == 0
        # One for the check at the start, and one for the scan unless it shared that one's failure.
        assert set(mock.requests) == (set() if behaviour == "refuses" else {("PUT", "/latest/api/token")}) and len(mock.requests) <= 2
        assert proxy.take() == []
