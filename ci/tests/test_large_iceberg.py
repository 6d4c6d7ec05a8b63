"""Iceberg tables with long histories and many files: what a refresh lists, and which manifests a statement reads."""

import itertools
import json
import uuid

import pytest
import test_warm_equals_fresh as histories
from formats.clients import serving
from formats.reference import Reference
from formats.store import put

from lab.large_tables import Iceberg, date_of, digest
from lab.mock_store import Object, mock_store

NUMBERS = itertools.count()
FLAGS = ("--source", "s3://lake/", "--freshness", "always")


def hadoop(number):
    return f"v{number}.metadata.json"


def catalog(number):
    return f"{number:05}-{uuid.UUID(digest(str(number)))}.metadata.json"


class History(Iceberg):
    """A table of three files at the metadata file `last`. The `length` files before it have the same content, and each has a manifest."""

    def __init__(self, store, naming, last, length, has_hint):
        self.naming = naming
        self.has_hint = has_hint
        self.version = last - 1
        super().__init__(store, f"history{next(NUMBERS)}", files=1, days=3)
        self.table = Reference(self.url)
        old = store.get(self.metadata_key(last))
        old = Object(old.size, old.data, old.etag)
        numbers = range(last - length, last)
        keys = [*map(self.metadata_key, numbers), *(f"{self.name}/metadata/{uuid.UUID(digest(f'm{number}'))}-m0.avro" for number in numbers)]
        # These make even a short history longer than a page.
        keys += [f"{self.name}/metadata/old-{at}.avro" for at in range(1_000)]
        with store.lock:
            store.written |= dict.fromkeys(keys, old)
            store.written_keys = sorted(store.written)

    def metadata_key(self, number):
        return f"{self.name}/metadata/{self.naming(number)}"

    @property
    def hint_key(self):
        return f"{self.name}/metadata/version-hint.text"

    def append(self, manifests):
        super().append(manifests)
        written = f"{self.name}/metadata/{hadoop(self.version)}"
        data = self.store.get(written).data()
        self.store.delete(written)
        self.store.put(self.metadata_key(self.version), data)
        self.metadata["metadata-log"][-1]["metadata-file"] = f"s3://lake/{self.metadata_key(self.version)}"
        if not self.has_hint:
            self.store.delete(self.hint_key)

    def check(self, clients):
        """Returns the counts of the requests for one statement."""
        self.store.take_counts()
        assert clients.sql(f"SELECT count(*) FROM '{self.url}'") == [(10 * (self.count + len(self.added)),)]
        return self.store.take_counts()


class SmallManifests(Iceberg):
    manifest_files = 20


@pytest.fixture(scope="module")
def store():
    with mock_store() as store:
        yield store


@pytest.fixture(scope="module")
def clients(store):
    with serving(1, *FLAGS, env=store.env) as clients:
        yield clients


def manifests_read(store):
    return [request.key for request in store.requests if request.key.endswith("-m0.avro")]


@pytest.mark.parametrize("has_hint", [True, False], ids=["hint", "no-hint"])
@pytest.mark.parametrize("naming", [hadoop, catalog])
@pytest.mark.parametrize(("last", "length"), [(998, 300), (99_998, 300), (67_000, 66_999)])
@pytest.mark.quick("998-300-hadoop-hint", "99998-300-catalog-no-hint")
@pytest.mark.seconds(10)
def test_a_refresh_lists_only_the_end_of_a_history(naming, last, length, has_hint):
    with mock_store() as store, serving(1, *FLAGS, env=store.env) as clients:
        table = History(store, naming, last, length, has_hint)
        cold = table.check(clients)
        assert not has_hint or cold["requests"] <= 30, cold
        for commits in (0, 1, 1, 3):
            for _ in range(commits):
                table.commit()
            counts = table.check(clients)
            assert counts["listed"] <= 60 and counts["LIST"] <= 6, counts
        counts = table.check(clients)
        assert counts["LIST"] <= 4 and counts["GET"] == 1, counts


@pytest.mark.parametrize("hint", [b"290", b"3", b"9000", b"junk"])
@pytest.mark.quick(every=3)
def test_a_wrong_hint_hides_no_commit_and_is_doubted_once(store, clients, hint):
    table = History(store, hadoop, 300, 299, has_hint=False)
    for step in range(3):
        table.commit()
        store.put(table.hint_key, hint)
        counts = table.check(clients)
        assert step == 0 or counts["listed"] <= 60, counts


def test_commits_across_a_window_and_after_a_gap_are_found(store, clients):
    table = History(store, catalog, 298, 200, has_hint=False)
    table.check(clients)
    for _ in range(5):
        table.commit()
    assert table.check(clients)["listed"] <= 60
    for _ in range(3):
        table.commit()
    store.delete(table.metadata_key(table.version - 1))
    table.check(clients)


@pytest.mark.parametrize("number", [0, 1, 300], ids=["created-with-rows", "first-commit", "rival"])
def test_another_table_beside_a_long_history_is_noticed(store, clients, number):
    table = History(store, catalog, 300, 200, has_hint=False)
    table.check(clients)
    other = table.metadata | {"table-uuid": str(uuid.UUID(int=1)), "metadata-log": []}
    store.put(f"{table.name}/metadata/00000-attempt.metadata.json", json.dumps(other | {"snapshots": []}).encode())
    assert table.check(clients)["listed"] <= 60
    store.put(f"{table.name}/metadata/{number:05}-other.metadata.json", json.dumps(other).encode())
    clients.expect_refusal(table.table, "INVALID_ARGUMENT", "ambiguous")


class LongHistory(histories.IcebergHistory):
    """It begins just before a number that has more digits or another window, in a folder of many keys."""

    def write_metadata(self):
        if not self.kept:
            self.number = self.chance.choice([self.number, 8, 97, 998, 5_098, 9_998, 99_998])
            for at in range(1_000):
                put(self.store, f"{self.url}/metadata/old-{at}.avro", b"old")
        super().write_metadata()


@pytest.mark.parametrize(("folders", "steps"), [(4, 3), pytest.param(12, 12, marks=pytest.mark.slow)])
@pytest.mark.seconds(30)
def test_a_warm_node_equals_a_fresh_one_on_long_histories(monkeypatch, folders, steps):
    monkeypatch.setattr(histories, "IcebergHistory", LongHistory)
    monkeypatch.setattr(histories, "FOLDERS", folders)
    histories.test_a_warm_node_equals_a_fresh_one(1, steps, 1_000)


def test_a_share_reads_only_the_manifest_of_its_day(store, clients):
    table = SmallManifests(store, "shared", files=2, days=1_000)
    store.take_counts()
    plan = clients.plan(Reference(table.url), filter=f"day = '{date_of(700)}'")
    assert store.take_counts()["requests"] <= 30
    with serving(1, *FLAGS, env=store.env) as other:
        tickets = [endpoint.ticket for endpoint in plan.endpoints]
        assert [t for ticket in tickets for t in other.server.client.do_get(ticket).read_all()["t"].to_pylist()] == list(range(14_000, 14_020))
    assert len(manifests_read(store)) == 1


def test_a_commit_keeps_no_more_memory_in_a_larger_table(store, clients):
    def added_bytes(table):
        for _ in range(2):
            before = clients.stat("resident_bytes")
            first = 10 * table.commit()
            assert clients.sql(f"SELECT min(t) FROM '{table.url}' WHERE day = '{date_of(99)}' AND t >= {first}") == [(first,)]
        return clients.stat("resident_bytes") - before

    assert added_bytes(SmallManifests(store, "large", files=20, days=100)) < added_bytes(Iceberg(store, "small", files=1, days=100)) + 10_000


@pytest.mark.slow
@pytest.mark.seconds(20)
def test_manifests_that_do_not_fit_are_ruled_out_by_their_ranges(store):
    class Table(Iceberg):
        manifest_files = 1_000

    table = Table(store, "ranges", files=40, days=1_000)
    with serving(1, *FLAGS, "--capacity", "4MiB", env=store.env) as clients:
        # A range may be evicted with its manifest until a statement has used it.
        for t in (123_456, 7, 399_999, 250_000, 60_000):
            store.take_counts()
            assert clients.sql(f"SELECT v FROM '{table.url}' WHERE t = {t}") == [(t % 7,)]
        assert len(manifests_read(store)) <= 1


@pytest.mark.slow
@pytest.mark.seconds(20)
def test_a_share_reads_each_evicted_manifest_once(store):
    class Table(Iceberg):
        manifest_files = 500

    table = Table(store, "evicted", files=20, days=1_000)
    values = list(range(3, 200_000, 10_000))
    with serving(1, *FLAGS, "--capacity", "1MiB", env=store.env) as clients:
        (endpoint,) = clients.plan(Reference(table.url), filter=f"t IN {tuple(values)}").endpoints
        store.take_counts()
        assert sorted(clients.server.client.do_get(endpoint.ticket).read_all()["t"].to_pylist()) == values
        assert len(manifests_read(store)) <= 40
