"""A version of a Delta table is derived from the last known one. It costs its commits, and has the files of a full replay in the same order."""

import io
import json
import random
from dataclasses import replace

import conftest
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from formats import vectors
from formats.clients import serving
from formats.delta import z85
from formats.reference import Reference

from lab import large_tables
from lab.large_tables import FILE_ROWS, date_of
from lab.mock_store import mock_store

FLAGS = ("--source", "s3://lake/", "--freshness", "always")
VECTOR = pa.struct({"storageType": pa.string(), "pathOrInlineDv": pa.string(), "sizeInBytes": pa.int32(), "cardinality": pa.int64()})


class History(large_tables.Delta):
    """`live` has the `add` action of each file by its number, and `versions` has that of each version which the log can give."""

    def __init__(self, store, name, files, days, columns=2, seed=0):
        super().__init__(store, name, files, days, columns)
        self.chance = random.Random(seed)
        self.table = Reference(self.url)
        first = pq.read_table(io.BytesIO(self.write_checkpoint())).slice(0, 2)
        self.metadata = first["metaData"].to_pylist(maps_as_pydicts="strict")[1]
        self.protocol = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": ["deletionVectors"], "writerFeatures": ["deletionVectors"]}
        types = {field.name: field.type for field in first.schema}
        features = dict.fromkeys(["readerFeatures", "writerFeatures"], pa.list_(pa.string()))
        protocol = pa.struct([*types["protocol"], *features.items()])
        self.schema = pa.schema({"add": pa.struct([*types["add"], ("deletionVector", VECTOR)]), "metaData": types["metaData"], "protocol": protocol})
        self.live = {number: self.add(number) for number in range(self.count)}
        self.versions = {self.version: self.live}
        self.checkpoint()

    def log_key(self, version, suffix="json"):
        return f"{self.name}/_delta_log/{version:020}.{suffix}"

    def write(self, live, *actions):
        """Commits the difference to these files. A file whose vector stays is added again without a removal."""
        changed = [file for number, file in self.live.items() if number not in live or live[number].get("deleted") != file.get("deleted")]
        removed = [{"remove": {key: file[key] for key in ("path", "dataChange", "deletionVector") if key in file}} for file in changed]
        added = [{"add": file} for number, file in live.items() if self.live.get(number) != file]
        self.version += 1
        self.live = self.versions[self.version] = live
        actions = [{"commitInfo": {"txnId": str(self.chance.random())}}, *actions, *removed, *added]
        self.store.put(self.log_key(self.version), "".join(f"{json.dumps(action)}\n" for action in actions).encode())

    def write_next_version(self, number):
        self.write(self.live | {number: self.add(number)})

    def checkpoint(self):
        """Spark writes the files in no useful order either."""
        rows = [{"protocol": self.protocol}, {"metaData": self.metadata}]
        rows += ({"add": file} for file in self.chance.sample(list(self.live.values()), len(self.live)))
        out = io.BytesIO()
        pq.write_table(pa.Table.from_pylist(rows, self.schema), out)
        self.store.put(self.log_key(self.version, "checkpoint.parquet"), out.getvalue())
        self.store.put(f"{self.name}/_delta_log/_last_checkpoint", json.dumps({"version": self.version, "size": len(rows)}).encode())
        self.checkpointed = self.version

    def clean(self):
        for version in [version for version in self.versions if version < self.checkpointed]:
            del self.versions[version]
            self.store.delete(self.log_key(version))
            self.store.delete(self.log_key(version, "checkpoint.parquet"))

    def some(self):
        """A few of the files that `check` reads."""
        numbers = [number for number in self.live if self.day_of(number) in (0, self.days - 1)]
        return self.chance.sample(numbers, min(len(numbers), 2))

    def append(self):
        self.commit(self.chance.choice([0, self.days - 1]))

    def remove(self):
        gone = self.some()
        self.write({number: file for number, file in self.live.items() if number not in gone})

    def remove_many(self):
        self.write({number: file for number, file in self.live.items() if self.chance.random() < 0.7})

    def touch(self):
        self.write(self.live | {number: self.live[number] | {"modificationTime": self.chance.randrange(4)} for number in self.some()})

    def delete_rows(self):
        rows = sorted(self.chance.sample(range(FILE_ROWS), 3))
        bitmap = vectors.bitmap(rows)
        vector = {"storageType": "i", "pathOrInlineDv": z85(bitmap), "sizeInBytes": len(bitmap), "cardinality": len(rows)}
        self.write(self.live | {number: self.live[number] | {"deletionVector": vector, "deleted": rows} for number in self.some()})

    def restore(self):
        self.write(self.chance.choice(list(self.versions.values())))

    def undo(self):
        """Replaces the last commit."""
        if self.version > self.checkpointed and self.version != getattr(self, "altered", None):
            del self.versions[self.version]
            self.version -= 1
            self.live = self.versions[self.version]
            self.remove()

    def alter(self):
        schema = json.loads(self.metadata["schemaString"])
        schema["fields"].insert(0, {"name": f"new{self.version}", "type": "long", "nullable": True, "metadata": {}})
        self.metadata |= {"schemaString": json.dumps(schema)}
        self.write(self.live, {"metaData": self.metadata}, {"protocol": self.protocol})
        self.altered = self.version

    def values(self, version, days):
        """The values of `t` in the order of a scan."""
        files = sorted(self.versions[version].items(), key=lambda item: (item[1]["modificationTime"], item[1]["path"]))
        files = [(number, file.get("deleted", ())) for number, file in files if self.day_of(number) in days]
        return [number * FILE_ROWS + row for number, deleted in files for row in range(FILE_ROWS) if row not in deleted]

    def check(self, clients, version=None):
        table = self.table if version is None else replace(self.table, version=str(version))
        version = self.version if version is None else version
        expected = self.values(version, (0, self.days - 1))
        scan = {"columns": ["t"], "filter": f"day = '{date_of(0)}' OR day >= '{date_of(self.days - 1)}'"}
        assert clients.scan(table, **scan)["t"].to_pylist() == expected
        assert sorted(clients.shares(table, **scan)["t"].to_pylist()) == sorted(expected)
        everything = self.values(version, range(self.days))
        assert clients.scan(table, columns=["t"], limit=25)["t"].to_pylist() == everything[:25]
        assert clients.sql(f"SELECT count(*) FROM {table.sql}") == [(len(everything),)]


@pytest.fixture(scope="module")
def store():
    with mock_store() as store:
        yield store


@pytest.fixture(scope="module")
def clients(store):
    with serving(1, *FLAGS, env=store.env) as clients:
        yield clients


def log_reads(store):
    """The names of the log files that were read since the last call."""
    names = [request.key.rpartition("/")[2] for request in store.requests if request.verb != "LIST" and "_delta_log" in request.key]
    store.requests.clear()
    return names


def check_file(clients, table, number):
    first = number * FILE_ROWS
    filter = f"day = '{date_of(table.day_of(number))}' AND t BETWEEN {first} AND {first + 1}"
    assert clients.scan(Reference(table.url), columns=["t"], filter=filter)["t"].to_pylist() == [first, first + 1]


@pytest.mark.parametrize(
    ("nodes", "capacity", "days", "steps"),
    [
        (1, "64MiB", 100, 8),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in [(1, "64MiB", 3, 30), (3, "64MiB", 900, 12), (1, "150KiB", 300, 10)]),
    ],
)
def test_a_derived_version_has_the_files_of_a_replay_in_their_order(store, nodes, capacity, days, steps):
    table = History(store, f"history-{days}", files=3, days=days, seed=conftest.seed(days + nodes))
    changes = ["append", "remove", "touch", "delete_rows"] * 3 + ["restore", "remove_many", "checkpoint", "checkpoint", "clean", "undo", "alter"]
    with serving(nodes, *FLAGS, "--capacity", capacity, env=store.env) as clients:
        for _ in range(steps):
            for change in table.chance.choices(changes, k=table.chance.choice([1, 1, 3])):
                print(change)
                getattr(table, change)()
            table.check(clients)
            if table.chance.random() < 0.3:
                table.check(clients, table.chance.choice(list(table.versions)))
            assert len(clients.plan(table.table, limit=1).schema) == len(json.loads(table.metadata["schemaString"])["fields"])


def test_a_commit_costs_the_same_in_a_large_table(store, clients):
    added_bytes = []
    for files in (1, 20):
        table = large_tables.Delta(store, f"commit-{files}", files, days=300)
        store.requests.clear()
        check_file(clients, table, 7)
        assert len(store.requests) <= 10
        before = clients.stat("resident_bytes")
        store.requests.clear()
        check_file(clients, table, table.commit())
        assert [request.verb for request in store.requests if "_delta_log" in request.key] == ["LIST", "GET"]
        added_bytes.append(clients.stat("resident_bytes") - before)
    assert added_bytes[1] < 1.2 * added_bytes[0]


def test_only_new_commits_are_read_across_a_checkpoint_and_for_recent_versions(store, clients):
    table = History(store, "checkpoints", files=1, days=100)
    table.check(clients)
    table.append()
    table.checkpoint()
    table.remove()
    store.requests.clear()
    table.check(clients)
    table.check(clients, 11)
    assert sorted(log_reads(store)) == [f"{version:020}.json" for version in (11, 12)]
    # A node that is far behind reads the checkpoint instead.
    for _ in range(50):
        table.write(table.live)
    table.checkpoint()
    table.check(clients)
    assert len(log_reads(store)) <= 3


def test_a_commit_that_needs_an_unknown_feature_is_refused(store, clients):
    table = History(store, "features", files=1, days=3)
    table.check(clients)
    table.write(table.live, {"protocol": table.protocol | dict.fromkeys(["readerFeatures", "writerFeatures"], ["future"])})
    clients.expect_refusal(table.table, "UNIMPLEMENTED", "future")


@pytest.mark.slow
def test_a_long_chain_of_commits_keeps_no_dead_data(store, clients):
    table = History(store, "chain", files=1, days=100)
    resident_bytes = []
    for _ in range(250):
        table.touch()
        store.requests.clear()
        assert clients.scan(table.table, filter="t < 0").num_rows == 0
        assert max(request.listed for request in store.requests if "_delta_log" in request.key) <= 70 and len(log_reads(store)) <= 4
        resident_bytes.append(clients.stat("resident_bytes"))
    assert max(resident_bytes[175:]) - max(resident_bytes[75:150]) < 20_000


@pytest.mark.slow
def test_a_file_list_that_exceeds_the_capacity_is_cached_in_parts(store):
    table = History(store, "parts", files=10, days=1_000)
    with serving(1, *FLAGS, "--capacity", "1MiB", env=store.env) as clients:
        check_file(clients, table, 5)
        store.requests.clear()
        check_file(clients, table, 6)
        check_file(clients, table, table.commit(0))
        assert log_reads(store) == [f"{11:020}.json"]
        # The evicted parts came from a checkpoint that is gone.
        table.checkpoint()
        table.remove()
        table.check(clients)
        table.clean()
        for number in range(500, 10_000, 3_000):
            check_file(clients, table, number)


@pytest.mark.slow
def test_statistics_that_do_not_fit_are_left_out(store):
    table = large_tables.Delta(store, "wide", files=5, columns=32)
    with serving(1, *FLAGS, "--capacity", "2MiB", "--reserve", "2MiB", env=store.env) as clients:
        check_file(clients, table, 5)
        assert len({request.key for request in store.requests if request.key.startswith("wide/day=")}) == 1
        check_file(clients, table, table.commit())
