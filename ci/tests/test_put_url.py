"""`flightcache put` from a URL of the server's sources, and the action `flightcache.download` behind it."""

import gzip
import json
import subprocess
import types

import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from access import new_token, section
from bucket import bucket
from conftest import BIN, Server
from doors import until

CSV = b"a\n1\n2\n"
LARGE = b"".join(b"%07d\n" % n for n in range(1000)) * 1100


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    directory = tmp_path_factory.mktemp("put_url")
    token, digest = new_token()
    role = {"name": "etl", "read": ["s3://lake/open/", "scratch://"], "write": ["scratch://"], "tokens": {"etl": digest}}
    (directory / "server.toml").write_text(section([role]))
    with bucket() as store, open(directory / "log", "w") as log:
        server = Server("--source", "s3://lake/", "--scratch-capacity", "64MiB", "--config", directory / "server.toml", env=store.env, log=log)
        options = flight.FlightCallOptions(headers=[(b"authorization", f"Bearer {token}".encode())])
        command = [BIN / "flightcache", "--server", server.uri]
        yield types.SimpleNamespace(
            objects=store.objects, store=store,
            run=lambda *words: subprocess.run([*command, *words], env={"FLIGHTCACHE_TOKEN": token}, capture_output=True, text=True),
            download=lambda key: server.client.do_action(("flightcache.download", json.dumps({"url": f"s3://lake/{key}"}).encode()), options),
            audited=lambda key: [(line["outcome"], line["bytes"]) for line in map(json.loads, filter(lambda text: key in text, (directory / "log").open()))],
        )
        server.stop()


def test_files_and_tables(lake):
    parquet = pa.BufferOutputStream()
    pq.write_table(pa.table({"a": [1, 2]}), parquet)
    lake.objects.update({"open/t.CSV": CSV, "open/_y=1/t.json.gz": gzip.compress(b'[{"a":1},{"a":2}]'), "open/t/0.parquet": parquet.getvalue().to_pybytes()})
    for number, key in enumerate(["t.CSV", "_y=1/t.json.gz", "t/0.parquet", "t/"]):
        done = lake.run("put", f"s3://lake/open/{key}", f"scratch://t{number}")
        assert lake.run("get", f"scratch://t{number}", "--format", "csv").stdout == CSV.decode(), done.stderr
    until(lambda: ("ok", len(CSV)) in lake.audited("open/t.CSV"), "an audit line")
    lake.objects["open/empty.csv"] = b""
    for key, cause in [("empty.csv", "it is empty"), ("absent.csv", "no such object"), ("*.csv", "Name one file")]:
        assert cause in lake.run("put", f"s3://lake/open/{key}", "scratch://none").stderr


@pytest.mark.parametrize("key", ["closed/t.csv", "open/.env", "open/id.pem", "open/.aws/a.json", "open/_delta_log/0.json", "open/metadata/v1.metadata.json"])
def test_only_data_files_that_the_caller_may_read_are_sent(lake, key):
    lake.objects[key] = CSV
    with pytest.raises(flight.FlightUnauthorizedError):
        list(lake.download(key))
    until(lambda: len(lake.audited(key)) == 1, "one audit line")


@pytest.mark.parametrize("is_writable", [False, True])
def test_readers_and_read_only_servers_get_no_download(tmp_path, is_writable):
    token, digest = new_token()
    (tmp_path / "t.csv").write_bytes(CSV)
    (tmp_path / "server.toml").write_text(section([{"name": "reader", "read": [f"file://{tmp_path}/"], "tokens": {"reader": digest}}]))
    server = Server("--source", tmp_path, *(("--scratch-capacity", "8MiB", "--config", tmp_path / "server.toml") if is_writable else ()))
    options = flight.FlightCallOptions(headers=[(b"authorization", f"Bearer {token}".encode())])
    try:
        with pytest.raises(flight.FlightUnauthorizedError, match="only a put"):
            list(server.client.do_action(("flightcache.download", json.dumps({"url": f"file://{tmp_path}/t.csv"}).encode()), options))
    finally:
        server.stop()


def test_a_download_has_one_version(lake, monkeypatch):
    lake.objects["open/large.csv"] = LARGE
    size, *parts = (result.body.to_pybytes() for result in lake.download("open/large.csv"))
    assert int(size) == len(LARGE) and b"".join(parts) == LARGE
    # The store overwrites the object when it records the first read.
    monkeypatch.setattr(lake.store, "reads", types.SimpleNamespace(append=lambda key: lake.objects.update({key: LARGE[::-1]})))
    with pytest.raises((flight.FlightError, pa.ArrowException), match="overwritten"):
        list(lake.download("open/large.csv"))
