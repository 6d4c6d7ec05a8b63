"""Iceberg and Delta tables that change: what readers see, and what a refresh asks of the store."""

import concurrent.futures
import contextlib
import itertools
import threading
import urllib.parse
from dataclasses import replace

import pytest
from doors import ERRORS, rows_of, until
from formats.clients import Clients, serving
from formats.compare import assert_rows, difference
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.live import DeltaLake, PyIceberg
from formats.store import drop, is_data_file, recording_bucket
from proxy import Proxy
from source_states import wait_until_checked

NUMBERS = itertools.count()
CONFIGURATION = """
[[source]]
url = "s3://lake/always/"
freshness = "always"

[[source]]
url = "s3://lake/second/"
freshness = "ttl=1s"

[[source]]
url = "s3://lake/hour/"
freshness = "ttl=1h"
"""

live_writers = pytest.mark.parametrize("kind", [PyIceberg, DeltaLake])
hand_writers = pytest.mark.parametrize("kind", [Iceberg, IcebergV3, Delta])


@pytest.fixture(scope="module")
def configuration(tmp_path_factory):
    path = tmp_path_factory.mktemp("changes") / "server.toml"
    path.write_text(CONFIGURATION)
    return path


@pytest.fixture(scope="module")
def proxy(s3):
    with Proxy(s3.endpoint) as proxy:
        yield proxy
        proxy.shutdown()


@pytest.fixture(scope="module")
def one(s3, proxy, configuration):
    with serving(1, "--config", configuration, env=s3.env | {"AWS_ENDPOINT_URL": proxy.endpoint}) as clients:
        wait_until_checked(clients.server)
        proxy.take()
        yield clients


@pytest.fixture(scope="module")
def three(s3, configuration):
    with serving(3, "--config", configuration, env=s3.env) as clients:
        yield clients


def directory(freshness):
    """A new key below the source with that freshness."""
    return f"{freshness}/{next(NUMBERS)}"


def requests_of(proxy):
    return [f"{method} {urllib.parse.unquote(path)}" for method, path, _ in proxy.take()]


def check(clients, writer):
    for door in clients.over_flight:
        table = door(writer.table)
        assert table.column_names == writer.rows.column_names, door.__name__
        assert_rows(table, rows_of(writer.rows), door.__name__)


# Readers beside a writer


def self_join(clients, table):
    """Has a row with NULL if the two sides are of different snapshots."""
    return clients.doors.execute(f"SELECT a.id AS left_id, b.id AS right_id FROM {table.sql} a FULL JOIN {table.sql} b ON a.id = b.id")


def aggregate(clients, table):
    return clients.doors.execute(f"SELECT (SELECT count(*) FROM {table.sql}) AS counted, (SELECT sum(id) FROM {table.sql}) AS summed")


def whole(rows):
    return rows.column_names, rows_of(rows)


# Each request, and the column names and rows that it returns for a table's content.
READS = [
    (Clients.scan, whole),
    (Clients.shares, whole),
    (Clients.select, whole),
    (self_join, lambda rows: (["left_id", "right_id"], [(number, number) for number in rows["id"].to_pylist()])),
    (aggregate, lambda rows: (["counted", "summed"], [(rows.num_rows, sum(rows["id"].to_pylist()) if rows.num_rows else None)])),
]


class Reader:
    """Repeats one request. Only its own thread writes `responses`: each is a table or an error, with the writer's step at its start."""

    def __init__(self, node, read, expected_of):
        self.node = node
        self.read = read
        self.expected_of = expected_of
        self.responses = []

    def run(self, table, history, is_done):
        with contextlib.closing(Clients([self.node])) as clients:
            while not is_done.is_set():
                step = len(history) - 1
                try:
                    response = self.read(clients, table)
                except ERRORS as error:
                    response = error
                self.responses.append((step, response))

    def has_read(self, step):
        return bool(self.responses) and self.responses[-1][0] == step

    def check(self, history):
        """The writer waits for all readers after each step. So a request that starts after step n sees that step or the next."""
        for step, response in self.responses:
            allowed = [self.expected_of(rows) for rows in history[step : step + 2]]
            context = f"{self.read.__name__} after step {step}"
            if isinstance(response, Exception):
                # A response may not have other columns than its plan announced.
                assert allowed[0][0] != allowed[-1][0], f"{context}: {response}"
            else:
                faults = [difference(rows_of(response), rows) if response.column_names == names else response.column_names for names, rows in allowed]
                assert None in faults, f"{context}: {faults}"


@live_writers
@pytest.mark.parametrize("nodes", ["one", "three"])
@pytest.mark.parametrize("rounds", [1, pytest.param(6, marks=pytest.mark.slow)])
@pytest.mark.quick("1-one-DeltaLake")
@pytest.mark.seconds(20)
def test_every_response_is_one_committed_snapshot(request, s3, kind, nodes, rounds):
    writer = kind(s3, directory("always"))
    history, is_done = [writer.rows], threading.Event()
    readers = [Reader(node, *read) for node, read in zip(itertools.cycle(request.getfixturevalue(nodes).nodes), READS)]
    with concurrent.futures.ThreadPoolExecutor(len(readers)) as pool:
        running = [pool.submit(reader.run, writer.table, history, is_done) for reader in readers]

        def all_have_read():
            for stopped in filter(concurrent.futures.Future.done, running):
                stopped.result()
            return all(reader.has_read(len(history) - 1) for reader in readers)

        try:
            until(all_have_read, "all readers read the empty table")
            for step in kind.STEPS * rounds:
                getattr(writer, step)()
                history.append(writer.rows)
                until(all_have_read, f"all readers read after {step}")
        finally:
            is_done.set()
    assert_rows(writer.read(), rows_of(writer.rows), "the writer's own reader")
    for reader in readers:
        reader.check(history)


# Requests to the store


@live_writers
def test_a_commit_costs_only_what_is_new(s3, one, proxy, kind):
    writer = kind(s3, directory("always"))
    for _ in range(8):
        writer.append()
    proxy.take()
    check(one, writer)
    known = {request for request in requests_of(proxy) if is_data_file(request)}
    assert len(known) == 16

    check(one, writer)
    unchanged = requests_of(proxy)
    assert unchanged and not [request for request in unchanged if request.endswith((".parquet", ".avro"))]

    writer.append()
    assert_rows(one.scan(writer.table), rows_of(writer.rows))
    refresh = requests_of(proxy)
    read = set(filter(is_data_file, refresh))
    assert len(read) == 2 and not read & known, refresh
    assert len([request for request in refresh if not is_data_file(request)]) <= 6, refresh


@live_writers
def test_a_snapshot_is_used_for_its_time_to_live(s3, one, proxy, kind):
    writer = kind(s3, directory("hour"))
    writer.append()
    check(one, writer)
    before = rows_of(writer.rows)
    writer.delete()
    proxy.take()
    one.expect(writer.table, before)
    assert requests_of(proxy) == []
    one.evict(writer.table.url)
    check(one, writer)


@live_writers
def test_a_commit_is_seen_after_the_time_to_live(s3, one, kind):
    writer = kind(s3, directory("second"))
    writer.append()
    check(one, writer)
    writer.delete()
    until(lambda: one.scan(writer.table).num_rows == writer.rows.num_rows, "the commit is seen")
    check(one, writer)


@live_writers
@pytest.mark.parametrize("door", ["scan", "select"])
@pytest.mark.quick("scan-PyIceberg", "select-DeltaLake")
def test_a_cached_snapshot_whose_files_are_gone_is_replaced(s3, one, kind, door):
    writer = kind(s3, directory("hour"))
    writer.append()
    writer.append()
    # The files of the other partition stay unread.
    assert one.scan(writer.table, filter="part = 'p0'").num_rows == 20
    writer.compact()
    writer.expire()
    assert_rows(getattr(one, door)(writer.table), rows_of(writer.rows))


@live_writers
def test_a_table_that_is_written_anew_is_noticed(s3, one, kind):
    writer = kind(s3, directory("always"))
    for _ in range(2):
        writer.append()
        check(one, writer)
        writer.drop()
        writer.create()
    check(one, writer)


# Hand-written tables, whose file names repeat


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, store, configuration):
    with serving(request.param, "--config", configuration, env=store.env) as clients:
        yield clients


@hand_writers
@pytest.mark.parametrize("commits", [1, 2, 3], ids=["fewer-commits", "as-many-commits", "more-commits"])
@pytest.mark.quick(every=4)
def test_a_new_table_with_the_same_file_names_and_sizes_is_noticed(clients, store, kind, commits):
    url = f"s3://lake/{directory('always')}"

    def create(first, commits, deleted):
        """Returns the table and its ids."""
        drop(store, url)
        writer = kind(store, url, {"id": "long"})
        file = writer.append({"id": range(first, first + 3)}, compression="none")
        writer.delete(file, [deleted])
        for number in range(1, commits):
            writer.append({"id": range(first + 3 * number, first + 3 * number + 3)}, compression="none")
        return writer.table, set(range(first, first + 3 * commits)) - {first + deleted}

    for table, ids in (create(*each) for each in [(10, 2, 0), (50, commits, 1)]):
        for _ in range(2):
            clients.expect_ids(table, ids)
            assert clients.sql(f"SELECT count(*), min(id), max(id) FROM {table.sql}") == [(len(ids), min(ids), max(ids))]


@pytest.mark.parametrize(("old", "new"), [(Iceberg, Delta), (Delta, Iceberg)])
def test_a_table_is_dropped_and_comes_back_in_another_format(clients, store, old, new):
    url = f"s3://lake/{directory('always')}"
    for number, kind in enumerate([old, new]):
        writer = kind(store, url, {"id": "long"})
        writer.append({"id": [number]})
        clients.expect_ids(writer.table, [number])
        drop(store, url)
    status, message = clients.refusal(writer.table)
    assert status == "NOT_FOUND", message


@hand_writers
def test_a_commit_that_only_deletes_reads_no_data_file(clients, store, kind):
    writer = kind(store, f"s3://lake/{directory('always')}", {"id": "long"})
    file = writer.append({"id": range(5)})
    clients.expect_ids(writer.table, range(5))
    deletes_url = writer.delete(file, [1, 3])
    store.requests.clear()
    clients.expect_ids(writer.table, [0, 2, 4])
    assert not [request for request in store.requests if writer.url_of(file).endswith(request.split()[-1])]
    # The bitmap is cached too.
    store.requests.clear()
    clients.expect_ids(writer.table, [0, 2, 4])
    assert not [request for request in store.requests if deletes_url.endswith(request.split()[-1])]


@hand_writers
def test_a_version_newer_than_the_cached_snapshot_is_found(clients, store, kind):
    writer = kind(store, f"s3://lake/{directory('hour')}", {"id": "long"})
    writer.append({"id": [1]})
    clients.expect_ids(writer.table, [1])
    writer.append({"id": [2]})
    clients.expect_ids(replace(writer.table, version=writer.version), [1, 2])
