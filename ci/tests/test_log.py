"""The log of the server's program: nobody waits for whoever reads it, and an event is a line."""

import json
import os
import signal
import subprocess

import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from conftest import BIN

REQUESTS = 2_000


@pytest.mark.slow
@pytest.mark.seconds(8)
def test_a_log_that_nobody_reads_stops_no_request(tmp_path):
    pq.write_table(pa.table({"a": range(10)}), tmp_path / "t.parquet")
    url = f"file://{tmp_path}/t.parquet"
    command = [BIN / "flightcache-server", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--source", f"file://{tmp_path}/"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env={**os.environ, "FLIGHTCACHE_LOG": "info"})
    try:
        client = flight.connect(process.stdout.readline().decode().split()[2].removeprefix("flight="))
        options = flight.FlightCallOptions(timeout=30)
        # A pipe holds 64 KiB: a few hundred lines.
        for at in range(REQUESTS):
            # Long enough to be cut, and with what would begin a line.
            filter = "a <\n3 " + " " * (5_000 if at < 3 else 0)
            ticket = flight.Ticket(json.dumps({"url": url, "filter": filter}).encode())
            assert client.do_get(ticket, options).read_all().num_rows == 3
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=30) == 0
        lines = process.stderr.read().decode().splitlines()
    finally:
        process.kill()
        process.wait()
    answered = [line for line in lines if "do_get" in line]
    assert len(answered) > 100
    assert all("INFO" in line and "\x1b" not in line and len(line) < 2_500 for line in lines[:-1]), lines[:5]
    assert 'filter="a <\\n? ' in answered[0], answered[0]


def test_a_filter_selects_the_events_of_an_inner_crate(tmp_path):
    command = [BIN / "flightcache-server", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--source", f"file://{tmp_path}/"]
    command += ["--disk", tmp_path / "disk", "--disk-capacity", "128MiB"]
    env = {**os.environ, "FLIGHTCACHE_LOG": "flightcache_server::disk=info"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        log = process.stderr.read()
    assert "flightcache_server::disk::directory: disk cache restored" in log
    assert "draining" not in log
