"""Plain pyarrow and the command line over the Unix socket."""

import json
import subprocess

import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from conftest import BIN, Server


@pytest.fixture(scope="module")
def url(files):
    pq.write_table(pa.table({"id": [6, 7], "name": ["six", None]}), files / "unix.parquet")
    return f"file://{files}/unix.parquet"


@pytest.fixture(scope="module")
def location(tmp_path_factory, files):
    path = tmp_path_factory.mktemp("unix") / "cache.sock"
    server = Server("--source", f"file://{files}/", "--listen-unix", str(path), env={})
    yield f"grpc+unix://{path}"
    server.stop()
    assert not path.exists()


def test_pyarrow(location, url):
    client = flight.connect(location, generic_options=[("grpc.default_authority", "localhost")])
    info = client.get_flight_info(flight.FlightDescriptor.for_path(url))
    assert [endpoint.locations for endpoint in info.endpoints] == [[]], "the same connection serves it"
    table = pa.concat_tables(client.do_get(endpoint.ticket).read_all() for endpoint in info.endpoints)
    assert table.num_rows == info.total_records == 2 and table.schema == info.schema
    assert client.do_get(flight.Ticket(json.dumps({"url": url}).encode())).read_all() == table
    assert [found.descriptor.path for found in client.list_flights()] == [[url.encode()]]
    [stats] = client.do_action(flight.Action("flightcache.stats", b""))
    assert json.loads(stats.body.to_pybytes())["resident_footers"] == 1
    with pytest.raises(pa.lib.ArrowKeyError, match="missing"):
        client.do_get(flight.Ticket(json.dumps({"url": url, "columns": ["missing"]}).encode())).read_all()


def test_the_command_line(location, url):
    answer = subprocess.run([BIN / "flightcache", "--server", location, "get", url, "--columns", "id", "--format", "csv"], capture_output=True, text=True, check=True)
    assert sorted(answer.stdout.split()[1:]) == list("67")
