"""Small reads take few round trips, and go ahead of large reads. The store records its requests."""

import contextlib
import json
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import bucket
import counted
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from doors import until
from source_states import wait_until_checked


def noise(rows: int) -> pa.Table:
    """Returns a table that takes 16 bytes a row."""
    columns = {name: pa.py_buffer(random.Random(name).randbytes(8 * rows)) for name in "ab"}
    return pa.table({name: pa.Array.from_buffers(pa.int64(), rows, [None, values]) for name, values in columns.items()})


def parquet(table: pa.Table, **options: Any) -> bytes:
    return bytes(counted.parquet(table, compression="none", use_dictionary=False, **options))


SMALL = noise(60_000)
LARGE = noise(800_000)


class Recording(bucket.Handler):
    """Records the name and the size of each read. Holds the response while the store is closed."""

    def respond(self, status: int, headers: Any = None, body: bytes = b"") -> None:
        store: Any = self.server
        if status == 206:
            store.served.append((self.path.rsplit("/", 1)[1], len(body)))
            store.is_open.wait()
        super().respond(status, headers, body)


@contextlib.contextmanager
def recording_lake(*flags: str) -> Iterator[counted.Lake]:
    with mock.patch.object(bucket, "Handler", Recording), counted.lake(*flags) as lake:
        lake.store.served = []
        lake.store.is_open = threading.Event()
        lake.store.is_open.set()
        yield lake


def in_one_request(lake: counted.Lake, url: str, **scan: Any) -> pa.Table:
    """Sends a scan as our clients do without planning it first. No chunk set fits one byte, so the rows come as batches."""
    options = flight.FlightCallOptions(headers=[(b"flightcache-accept", b"chunks=2, chunks=3, field-chunks"), (b"flightcache-max-set-bytes", b"1")])
    return lake.server.client.do_get(flight.Ticket(json.dumps({"url": url, **scan})), options).read_all()


def test_the_first_small_object_of_a_directory_takes_one_request() -> None:
    data = parquet(SMALL)
    with recording_lake() as lake:
        assert in_one_request(lake, lake.put("t.parquet", data)) == SMALL
        assert lake.store.served == [("t.parquet", len(data))]


def test_a_planned_scan_that_is_announced_as_small_takes_one_request() -> None:
    data = parquet(SMALL)
    with recording_lake() as lake:
        url, client = lake.put("t.parquet", data), lake.server.client
        options = flight.FlightCallOptions(headers=[(b"flightcache-accept", b"small-scan")])
        [endpoint] = client.get_flight_info(flight.FlightDescriptor.for_command(json.dumps({"url": url})), options).endpoints
        assert client.do_get(endpoint.ticket).read_all() == SMALL
        assert lake.store.served == [("t.parquet", len(data))]


def test_a_tiny_object_takes_one_request_whichever_columns_come_first() -> None:
    table = noise(200)
    with recording_lake() as lake:
        url = lake.put("t.parquet", parquet(table, row_group_size=100))
        wait_until_checked(lake.server)
        before = lake.server.act("stats")[0]["store_requests"]
        assert [lake.scan(url, columns=[name]) for name in "ba"] == [table.select([name]) for name in "ba"]
        assert lake.server.act("stats")[0]["store_requests"] == before + 1


def test_other_requests_read_only_the_footer_first() -> None:
    with recording_lake() as lake:
        in_one_request(lake, lake.put("known/large.parquet", parquet(LARGE)))
        for directory, request in {
            "columns": lambda url: in_one_request(lake, url, columns=["a"]),
            "filter": lambda url: in_one_request(lake, url, filter="a = 1"),
            "limit": lambda url: in_one_request(lake, url, limit=1),
            "schema": lambda url: lake.server.client.get_schema(flight.FlightDescriptor.for_path(url)),
            "info": lambda url: lake.server.act("info", {"url": url}),
            "plain": lake.scan,
            "known": lambda url: in_one_request(lake, url),
        }.items():
            lake.store.served.clear()
            request(lake.put(f"{directory}/t.parquet", parquet(SMALL)))
            assert lake.store.served[0] == ("t.parquet", 64 << 10), directory


def test_a_small_scan_passes_the_queued_reads_of_a_large_scan() -> None:
    with recording_lake("--store-requests", "1") as lake, ThreadPoolExecutor(2) as pool:
        # No single read is large, so only the plan shows that the scan is.
        large = lake.put("large.parquet", parquet(LARGE, row_group_size=200_000))
        small = lake.put("small.parquet", parquet(SMALL))
        for url in (large, small):
            lake.server.act("info", {"url": url})
        lake.store.served.clear()
        lake.store.is_open.clear()
        try:
            of_large = pool.submit(lake.scan, large)
            until(lambda: lake.store.served and lake.total("chunks_missed") == 8, "all chunks of the large scan are requested")
            of_small = pool.submit(lake.scan, small)
            until(lambda: lake.total("chunks_missed") == 10, "the chunks of the small scan are requested")
        finally:
            lake.store.is_open.set()
        assert (of_large.result(), of_small.result()) == (LARGE, SMALL)
        names = [name for name, _ in lake.store.served]
        assert len(names) == 5 and names[-1] == "large.parquet", names


def test_a_response_announces_its_bytes_if_its_plan_determines_them() -> None:
    announced = []

    class Call(flight.ClientMiddleware):
        def received_headers(self, headers: dict[str, list[str]]) -> None:
            announced.extend(map(int, headers.get("flightcache-planned-bytes", [])))

    class Calls(flight.ClientMiddlewareFactory):
        def start_call(self, _info: object) -> Call:
            return Call()

    with recording_lake() as lake, flight.connect(lake.server.uri, middleware=[Calls()]) as client:
        url = lake.put("t.parquet", parquet(SMALL))
        for options in ("", ', "limit": 1', ', "filter": "a = 1"'):
            client.do_get(flight.Ticket(f'{{"url": "{url}"{options}}}')).read_all()
    assert announced == [pytest.approx(SMALL.nbytes, rel=0.05)]
