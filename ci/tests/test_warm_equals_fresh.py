"""Whatever writers do to a folder, a node that has read it before returns what a new node returns, and what the writers meant.

Each folder has a seeded history. A step changes all folders, and then a new node starts. The test counts no requests, so it holds for any way to
revalidate.
"""

import copy
import gzip
import itertools
import json
import random
import uuid
from dataclasses import replace

import conftest
import pyarrow as pa
import pytest
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg
from formats.reference import Reference
from formats.store import drop, key_of, put, recording_bucket
from writers import by_pyarrow

FOLDERS = 12
COLUMNS = {"id": "long"}
TEXTS = pa.map_(pa.string(), pa.string())
CHECKPOINT = pa.schema(
    {
        "add": pa.struct(
            {"path": pa.string(), "partitionValues": TEXTS, "size": pa.int64(), "modificationTime": pa.int64(), "dataChange": pa.bool_(), "stats": pa.string()}
        ),
        "metaData": pa.struct(
            {
                "id": pa.string(),
                "format": pa.struct({"provider": pa.string(), "options": TEXTS}),
                "schemaString": pa.string(),
                "partitionColumns": pa.list_(pa.string()),
                "configuration": TEXTS,
                "createdTime": pa.int64(),
            }
        ),
        "protocol": pa.struct(
            {"minReaderVersion": pa.int32(), "minWriterVersion": pa.int32(), "readerFeatures": pa.list_(pa.string()), "writerFeatures": pa.list_(pa.string())}
        ),
    }
)


def remove(store, url):
    store.objects.pop(key_of(url), None)


class IcebergHistory(Iceberg):
    """Writers of both namings take turns. `versions` has the ids of each snapshot, and `kept` the state at each metadata file that is left."""

    STEPS = ("add", "add", "add", "roll_back", "undo", "clean")

    def __init__(self, folder):
        self.folder = folder
        self.chance = folder.chance
        self.is_hadoop = self.chance.random() < 0.5
        self.has_hints = self.chance.random() < 0.5
        self.number = int(self.is_hadoop)
        self.ids = []
        self.versions = {}
        self.manifests_of = {}
        self.kept = []
        super().__init__(folder.store, folder.url, COLUMNS)

    def write_metadata(self):
        self.is_hadoop ^= bool(self.kept) and self.chance.random() < 0.4
        stem = f"v{self.number}" if self.is_hadoop else f"{self.number:05}-{uuid.UUID(int=self.chance.getrandbits(128))}"
        suffix = self.chance.choice([".metadata.json"] * 4 + [".gz.metadata.json", ".metadata.json.gz"])
        url = f"{self.url}/metadata/{stem}{suffix}"
        text = json.dumps(self.metadata).encode()
        put(self.store, url, gzip.compress(text, mtime=0) if ".gz" in suffix else text)
        hint = self.chance.choice([str(self.number), stem, "stays", "stays", "goes"] if self.has_hints else ["stays"])
        self.folder.log.append(f"{stem}{suffix}, hint {hint}")
        if hint == "goes":
            remove(self.store, self.hint_url)
        elif hint != "stays":
            put(self.store, self.hint_url, hint.encode())
        self.number += 1
        self.metadata["metadata-log"].append({"timestamp-ms": self.metadata["last-updated-ms"], "metadata-file": url})
        if "current-snapshot-id" in self.metadata:
            self.versions[self.version] = self.ids
            self.manifests_of[self.version] = list(self.manifests)
        self.kept.append((url, copy.deepcopy((self.metadata, self.manifests, self.ids, self.versions))))

    def add(self):
        new = self.folder.new_ids()
        self.ids = self.ids + new
        self.metadata.setdefault("current-snapshot-id", -1)
        self.append({"id": new}, compression="none")

    def roll_back(self):
        """Commits an earlier snapshot as the current one."""
        if self.versions:
            version = self.chance.choice(list(self.versions))
            self.ids = self.versions[version]
            self.manifests = list(self.manifests_of[version])
            self.metadata |= {"current-snapshot-id": version, "refs": {"main": {"snapshot-id": version, "type": "branch"}}}
            self.write_metadata()

    def undo(self):
        """Deletes the newest metadata file. The next commit takes its number, but no name of its manifests."""
        if len(self.kept) > 1:
            remove(self.store, self.kept.pop()[0])
            self.number -= 1
            used = self.metadata["last-sequence-number"]
            self.metadata, self.manifests, self.ids, self.versions = copy.deepcopy(self.kept[-1][1])
            self.metadata["last-sequence-number"] = used

    def clean(self):
        for _ in range(self.chance.randrange(len(self.kept))):
            remove(self.store, self.kept.pop(0)[0])


class DeltaHistory(Delta):
    """`files_of` has the files of each version that can still be read, each with its ids."""

    STEPS = ("add", "add", "add", "roll_back", "undo", "checkpoint", "checkpoint", "clean")

    def __init__(self, folder):
        super().__init__(folder.store, folder.url, COLUMNS)
        self.folder = folder
        self.chance = folder.chance
        self.files_of = {0: []}
        self.checkpoints = set()

    @property
    def versions(self):
        return {version: [number for _, ids in files for number in ids] for version, files in self.files_of.items()}

    @property
    def ids(self):
        return self.versions[self.version]

    def checkpoint_url(self, version):
        return self.commit_url(version).replace(".json", ".checkpoint.parquet")

    def commit_files(self, files):
        before = self.files_of[self.version]
        added = [{"add": file} for file, ids in files if (file, ids) not in before]
        removed = [{"remove": {"path": file["path"], "dataChange": True}} for file, ids in before if (file, ids) not in files]
        self.write_commit({"commitInfo": {"txnId": str(self.chance.getrandbits(64))}}, *removed, *added)
        self.files_of[self.version] = files

    def add(self):
        new = self.folder.new_ids()
        self.commit_files([*self.files_of[self.version], (self.data_file({"id": new}, compression="none"), new)])

    def roll_back(self):
        self.commit_files(self.chance.choice(list(self.files_of.values())))

    def undo(self):
        """Deletes the last commits. The next ones take their versions."""
        for _ in range(min(self.chance.randint(1, 3), len(self.files_of) - 1)):
            self.remove_version(self.version)
            self.version -= 1

    def checkpoint(self):
        actions = [{"protocol": self.protocol}, {"metaData": self.metadata}, *({"add": file} for file, _ in self.files_of[self.version])]
        put(self.store, self.checkpoint_url(self.version), by_pyarrow(pa.Table.from_pylist(actions, CHECKPOINT)))
        self.checkpoints.add(self.version)
        if self.chance.random() < 0.7:
            put(self.store, f"{self.url}/_delta_log/_last_checkpoint", json.dumps({"version": self.version, "size": len(actions)}).encode())

    def clean(self):
        for version in [version for version in self.files_of if version < max(self.checkpoints, default=0)]:
            self.remove_version(version)

    def remove_version(self, version):
        remove(self.store, self.commit_url(version))
        remove(self.store, self.checkpoint_url(version))
        self.checkpoints.discard(version)
        del self.files_of[version]


class DirectoryHistory:
    """Its files have the names and the sizes of the other formats' files."""

    STEPS = ("add", "add", "delete")
    NAMES = ("data/0", "data/2", "part-0", "part-1")

    def __init__(self, folder):
        self.folder = folder
        self.files = {}
        self.versions = {}
        self.add()

    @property
    def ids(self):
        return [number for ids in self.files.values() for number in ids]

    def add(self):
        """Writes a file, or overwrites one."""
        url = f"{self.folder.url}/{self.folder.chance.choice(self.NAMES)}.parquet"
        self.files[url] = self.folder.new_ids()
        put(self.folder.store, url, by_pyarrow({"id": self.files[url]}, compression="none"))

    def delete(self):
        if len(self.files) > 1:
            remove(self.folder.store, self.files.popitem()[0])


class Folder:
    """The last of `tables` is the one that is read. The others were converted in place, and their files are still there."""

    def __init__(self, store, seed):
        self.store = store
        self.url = f"s3://lake/{seed}"
        self.chance = random.Random(seed)
        self.numbers = itertools.count(1_000)
        self.log = []
        self.create()

    def new_ids(self):
        return [next(self.numbers) for _ in range(3)]

    def create(self):
        drop(self.store, self.url)
        self.tables = [self.chance.choice([IcebergHistory, IcebergHistory, DeltaHistory, DeltaHistory, DirectoryHistory])(self)]

    def convert(self):
        kinds = [type(table) for table in self.tables]
        if kinds[-2:] == [IcebergHistory, DeltaHistory]:
            drop(self.store, f"{self.url}/_delta_log")
            self.tables.pop()
        elif kinds[-1] is not DeltaHistory:
            self.tables.append(self.chance.choice([IcebergHistory, DeltaHistory] if kinds[-1] is DirectoryHistory else [DeltaHistory])(self))

    def change(self):
        for _ in range(self.chance.choice([0, 1, 1, 1, 2, 4, 8])):
            target = self if self.chance.random() < 0.12 else self.tables[-1]
            step = self.chance.choice(("create", "convert") if target is self else target.STEPS)
            self.log.append(f"{type(target).__name__}.{step}")
            getattr(target, step)()

    def reads(self):
        """The newest state and the first few versions, each with its ids."""
        table = Reference(f"{self.url}/")
        versions = list(self.tables[-1].versions.items())[1:3]
        return [(table, self.tables[-1].ids), *((replace(table, version=str(version)), ids) for version, ids in versions)]


@pytest.mark.parametrize(
    ("nodes", "steps", "first_seed"), [(1, 5, 0), *(pytest.param(1 + 2 * (at % 2), 12, 1_000 * at, marks=pytest.mark.slow) for at in range(1, 5))]
)
@pytest.mark.seconds(25)
def test_a_warm_node_equals_a_fresh_one(nodes, steps, first_seed):
    flags = ("--source", "s3://lake/", "--freshness", "always")
    with recording_bucket() as store, serving(nodes, *flags, env=store.env) as warm:
        folders = [Folder(store, first_seed + conftest.seed(0) * FOLDERS + at) for at in range(FOLDERS)]
        for _ in range(steps):
            for folder in folders:
                folder.change()
                folder.log.append("read")
            with serving(1, *flags, env=store.env) as fresh:
                for folder in folders:
                    for table, ids in folder.reads():
                        context = "\n".join([table.sql, *folder.log])
                        assert sorted(fresh.scan(table)["id"].to_pylist()) == sorted(ids), f"a fresh node: {context}"
                        door = folder.chance.choice(warm.over_flight)
                        assert sorted(door(table)["id"].to_pylist()) == sorted(ids), f"a warm node's {door.__name__}: {context}"
                    table, ids = folder.reads()[0]
                    assert warm.sql(f"SELECT count(*), max(id) FROM {table.sql}") == [(len(ids), max(ids, default=None))], folder.log
