"""Writes Delta tables action by action, also ones that no real writer would."""

import base64
import itertools
import json
import string
import uuid

import pyarrow as pa
from writers import by_pyarrow

from . import vectors
from .reference import Reference
from .store import put

TABLE_NUMBERS = itertools.count(1)
ALPHANUMERIC = string.digits + string.ascii_uppercase + string.ascii_lowercase
BASE85_TO_Z85 = str.maketrans(ALPHANUMERIC + "!#$%&()*+-;<=>?@^_`{|}~", ALPHANUMERIC.swapcase() + ".-:+=^!/*?&<>()[]{}@%$#")
WRITTEN_AT_MS = 1_767_225_600_000


def z85(data):
    return base64.b85encode(data, pad=True).decode().translate(BASE85_TO_Z85)


class Delta:
    """A table at `url`, with `columns` such as `{"id": "long"}`, and `notes` with the metadata of some. File names depend only on the order of calls."""

    def __init__(self, store, url, columns, partitioned_by=(), features=(), notes=()):
        self.store = store
        self.url = url
        self.table = Reference(f"{url}/")
        self.partitioned_by = list(partitioned_by)
        self.numbers = itertools.count()
        self.version = -1
        fields = [{"name": name, "type": kind, "nullable": True, "metadata": dict(notes).get(name, {})} for name, kind in columns.items()]
        features = ["deletionVectors", *features]
        self.metadata = {
            "id": str(uuid.UUID(int=next(TABLE_NUMBERS))),
            "format": {"provider": "parquet", "options": {}},
            "schemaString": json.dumps({"type": "struct", "fields": fields}),
            "partitionColumns": self.partitioned_by,
            "configuration": {"delta.enableDeletionVectors": "true"},
            "createdTime": WRITTEN_AT_MS,
        }
        self.protocol = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": features, "writerFeatures": features}
        self.write_commit({"protocol": self.protocol}, {"metaData": self.metadata})

    def commit_url(self, version):
        return f"{self.url}/_delta_log/{version:020}.json"

    def write_commit(self, *actions):
        self.version += 1
        put(self.store, self.commit_url(self.version), "".join(f"{json.dumps(action)}\n" for action in actions).encode())

    def url_of(self, file):
        return file["path"] if "://" in file["path"] else f"{self.url}/{file['path']}"

    def data_file(self, columns, url=None, has_bounds=True, **options):
        """Writes rows of one partition, and returns their `add` action. Integer columns get bounds."""
        rows = pa.table(columns)
        partition = {name: str(rows[name][0].as_py()) for name in self.partitioned_by}
        rows = rows.drop_columns(self.partitioned_by)
        data = by_pyarrow(rows, **options)
        bounded = {field.name: rows[field.name].drop_null().to_pylist() for field in rows.schema if has_bounds and pa.types.is_integer(field.type)}
        statistics = {
            "numRecords": rows.num_rows,
            "minValues": {name: min(values) for name, values in bounded.items()},
            "maxValues": {name: max(values) for name, values in bounded.items()},
            "nullCount": {name: rows[name].null_count for name in bounded},
        }
        file = {
            "path": url or f"part-{next(self.numbers)}.parquet",
            "partitionValues": partition,
            "size": len(data),
            "modificationTime": WRITTEN_AT_MS,
            "dataChange": True,
            "stats": json.dumps(statistics),
        }
        put(self.store, self.url_of(file), data)
        return file

    def commit(self, *added, removed=()):
        kept = ("path", "dataChange", "deletionVector")
        removals = [{"remove": {key: file[key] for key in kept if key in file} | {"deletionTimestamp": WRITTEN_AT_MS}} for file in removed]
        self.write_commit(*removals, *({"add": file} for file in added))

    def append(self, columns, **options):
        file = self.data_file(columns, **options)
        self.commit(file)
        return file

    def delete(self, file, positions, url=None, is_inline=False):
        """Commits a deletion vector with all deleted positions of a file. Returns its URL."""
        bitmap = vectors.bitmap(positions)
        if is_inline:
            vector = {"storageType": "i", "pathOrInlineDv": z85(bitmap)}
        else:
            name = uuid.UUID(int=next(self.numbers))
            vector = {"storageType": "p" if url else "u", "pathOrInlineDv": url or z85(name.bytes), "offset": 1}
            url = url or f"{self.url}/deletion_vector_{name}.bin"
            put(self.store, url, b"\x01" + vectors.framed(bitmap))
        before = dict(file)
        file["deletionVector"] = vector | {"sizeInBytes": len(bitmap), "cardinality": len(positions)}
        file["stats"] = json.dumps(json.loads(file["stats"]) | {"tightBounds": False})
        self.commit(file, removed=[before])
        return url
