"""Tables of many small files in a `MockStore`: a plain folder, and Hive, Iceberg and Delta tables that are partitioned by `day`.

Files are numbered from 0 in the order of their days. File n has ten rows, with `t` from 10 n to 10 n + 9, `v` = t % 7, and constant columns `c0` = 0,
`c1` = 1 and so on. The files of a table are uncompressed, so they have one size, and a listing need not write them.
"""

import datetime
import functools
import hashlib
import io
import json
import struct
import uuid
from typing import Any

import fastavro
import pyarrow as pa
import pyarrow.parquet as pq

from lab.mock_store import CREATED_AT_S, MockStore, Object

FILE_ROWS = 10
FIRST_DAY = datetime.date(2023, 1, 1)
CREATED_AT_MS = CREATED_AT_S * 1_000
Json = dict[str, Any]


@functools.cache
def date_of(day: int) -> str:
    return str(FIRST_DAY + datetime.timedelta(day))


def digest(text: str) -> str:
    return hashlib.md5(text.encode()).hexdigest()


class Folder:
    """`days` times `files` files in the one directory `name`. `columns` counts `t`, `v` and the constant columns."""

    data_directory = ""

    def __init__(self, store: MockStore, name: str, files: int, days: int = 1_000, columns: int = 2) -> None:
        self.store = store
        self.name = name
        self.files = files
        self.days = days
        self.url = f"s3://lake/{name}/"
        self.prefix = f"{name}/{self.data_directory}"
        self.constants = {f"c{value}": value for value in range(columns - 2)}
        self.count = days * files
        # This has the day of each file that `commit` has added.
        self.added: dict[int, int] = {}
        self.data = functools.lru_cache(maxsize=4_096)(self.write_file)
        self.file_bytes = len(self.data(0))
        store.series.append(self)
        self.write_first_version()

    def day_of(self, number: int) -> int:
        return self.added.get(number, number // self.files)

    def key(self, number: int) -> str:
        return f"{self.prefix}part-{number:08}.parquet"

    def object(self, number: int) -> Object:
        return Object(lambda: self.file_bytes, lambda: self.data(number), f"{number:032x}")

    def rows(self, number: int) -> pa.Table:
        t = range(FILE_ROWS * number, FILE_ROWS * (number + 1))
        return pa.table({"t": list(t), "v": [value % 7 for value in t]} | {name: [value] * FILE_ROWS for name, value in self.constants.items()})

    def bounds(self) -> dict[str, tuple[int, int]]:
        """The bounds that all files share. Those of `t` are the file's own."""
        return {"v": (0, 6)} | {name: (value, value) for name, value in self.constants.items()}

    def write_file(self, number: int) -> bytes:
        out = io.BytesIO()
        pq.write_table(self.rows(number), out, compression="none", use_dictionary=False, store_schema=False)
        return out.getvalue()

    def commit(self, day: int | None = None) -> int:
        """Adds one file to a day, by default the last, and returns the file's number. The day may be a new one."""
        number = self.count + len(self.added)
        self.added[number] = self.days - 1 if day is None else day
        self.store.put(self.key(number), self.data(number))
        self.write_next_version(number)
        return number

    def write_first_version(self) -> None:
        pass

    def write_next_version(self, number: int) -> None:
        pass


class Hive(Folder):
    def key(self, number: int) -> str:
        return f"{self.prefix}day={date_of(self.day_of(number))}/part-{number:08}.parquet"


class Delta(Hive):
    """The log starts at a checkpoint of version 10, as it does once earlier commits have expired. The first listing of the log writes the checkpoint."""

    version = 10

    def add(self, number: int) -> Json:
        stats = self.stats_format % (FILE_ROWS * number, FILE_ROWS * (number + 1) - 1)
        action = {"path": self.key(number)[len(self.prefix) :], "partitionValues": {"day": date_of(self.day_of(number))}, "size": self.file_bytes}
        return action | {"modificationTime": CREATED_AT_MS, "dataChange": True, "stats": stats}

    def write_first_version(self) -> None:
        lower, upper = ({"t": "%d"} | {name: pair[side] for name, pair in self.bounds().items()} for side in (0, 1))
        stats = {"numRecords": FILE_ROWS, "minValues": lower, "maxValues": upper, "nullCount": dict.fromkeys(lower, 0)}
        self.stats_format = json.dumps(stats, separators=(",", ":")).replace('"%d"', "%d")
        checkpoint = functools.cache(self.write_checkpoint)
        key = f"{self.name}/_delta_log/{self.version:020}.checkpoint.parquet"
        self.store.set(key, Object(lambda: len(checkpoint()), checkpoint, digest(key)))
        self.store.put(f"{self.name}/_delta_log/_last_checkpoint", json.dumps({"version": self.version, "size": self.count + 2}).encode())
        self.write_commit(self.count - 1)

    def write_checkpoint(self) -> bytes:
        text, long, texts = pa.string(), pa.int64(), pa.map_(pa.string(), pa.string())
        file = {"path": text, "partitionValues": texts, "size": long, "dataChange": pa.bool_()}
        metadata_type = {"id": text, "name": text, "description": text, "format": pa.struct({"provider": text, "options": texts}), "schemaString": text}
        actions = {
            "txn": {"appId": text, "version": long, "lastUpdated": long},
            "add": file | {"modificationTime": long, "stats": text, "tags": texts},
            "remove": file | {"deletionTimestamp": long, "extendedFileMetadata": pa.bool_()},
            "metaData": metadata_type | {"partitionColumns": pa.list_(text), "configuration": texts, "createdTime": long},
            "protocol": {"minReaderVersion": pa.int32(), "minWriterVersion": pa.int32()},
        }
        schema = pa.schema({name: pa.struct(fields) for name, fields in actions.items()})
        types = dict.fromkeys(["t", *self.bounds()], "long") | {"day": "date"}
        fields: list[Json] = [{"name": name, "type": kind, "nullable": True, "metadata": {}} for name, kind in types.items()]
        metadata = {"id": str(uuid.UUID(digest(self.name))), "format": {"provider": "parquet", "options": {}}, "createdTime": CREATED_AT_MS}
        metadata |= {"schemaString": json.dumps({"type": "struct", "fields": fields}), "partitionColumns": ["day"], "configuration": {}}
        rows: list[Json] = [{"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}, {"metaData": metadata}]
        out = io.BytesIO()
        with pq.ParquetWriter(out, schema, store_schema=False) as writer:
            for start in range(0, self.count, 100_000):
                rows += ({"add": self.add(number) | {"dataChange": False}} for number in range(start, min(start + 100_000, self.count)))
                writer.write_table(pa.Table.from_pylist(rows, schema))
                rows.clear()
        return out.getvalue()

    def write_commit(self, number: int) -> None:
        actions = [{"commitInfo": {"timestamp": CREATED_AT_MS + self.version, "operation": "WRITE", "isBlindAppend": True}}, {"add": self.add(number)}]
        self.store.put(f"{self.name}/_delta_log/{self.version:020}.json", "".join(f"{json.dumps(action)}\n" for action in actions).encode())

    def write_next_version(self, number: int) -> None:
        self.version += 1
        self.write_commit(number)


@functools.cache
def avro_schemas() -> tuple[Json, Json]:
    """The schemas of a manifest and of a manifest list in format 2. pyiceberg takes a second to import, so only Iceberg tables do that."""
    from pyiceberg import manifest, types
    from pyiceberg.utils.schema_conversion import AvroSchemaConversion

    partition = types.StructType(types.NestedField(1000, "day", types.DateType()))
    entry = manifest.manifest_entry_schema_with_data_file(2, manifest.data_file_with_partition(partition, 2))
    convert: Any = AvroSchemaConversion().iceberg_to_avro
    return convert(entry, "manifest_entry"), convert(manifest.MANIFEST_LIST_FILE_SCHEMAS[2], "manifest_file")


def avro_value(schema: Any, value: Any) -> bytes:
    out = io.BytesIO()
    fastavro.schemaless_writer(out, schema, value)
    return out.getvalue()


def avro_file(schema: Json, records: list[Json], metadata: Json) -> bytes:
    out = io.BytesIO()
    fastavro.writer(out, schema, records, metadata={key: str(value) for key, value in metadata.items()}, sync_marker=b"sixteen bytes...")
    return out.getvalue()


class Iceberg(Hive):
    """Format 2, laid out as by Hadoop's catalog, with a version hint. A commit is a fast append, which adds one manifest.

    Manifests are written when they are read. They are uncompressed and their entries have one size, so the manifest list knows their lengths.
    """

    data_directory = "data/"
    manifest_files = 10_000
    version = 0

    def rows(self, number: int) -> pa.Table:
        rows = super().rows(number).append_column("day", [[FIRST_DAY + datetime.timedelta(self.day_of(number))] * FILE_ROWS])
        return rows.cast(pa.schema(field.with_metadata({"PARQUET:field_id": str(at)}) for at, field in enumerate(rows.schema, 1)))

    def write_first_version(self) -> None:
        fields = [{"id": at, "name": name, "required": False, "type": "long"} for at, name in enumerate(["t", *self.bounds(), "day"], 1)]
        fields[-1]["type"] = "date"
        schema = {"type": "struct", "schema-id": 0, "fields": fields}
        spec = [{"source-id": len(fields), "field-id": 1000, "name": "day", "transform": "identity"}]
        header = {"schema": json.dumps(schema), "schema-id": 0, "partition-spec": json.dumps(spec), "partition-spec-id": 0}
        self.manifest_header = avro_file(avro_schemas()[0], [], header | {"format-version": 2, "content": "data"})
        self.entry_schema = fastavro.parse_schema(avro_schemas()[0])
        self.manifests: list[Json] = []
        self.metadata: Json = {"format-version": 2, "table-uuid": str(uuid.UUID(digest(self.name))), "location": self.url[:-1], "properties": {}}
        self.metadata |= {"last-column-id": len(fields), "current-schema-id": 0, "schemas": [schema], "last-partition-id": 1000, "default-spec-id": 0}
        self.metadata |= {"partition-specs": [{"spec-id": 0, "fields": spec}], "default-sort-order-id": 0, "sort-orders": [{"order-id": 0, "fields": []}]}
        self.metadata |= {"snapshots": [], "snapshot-log": [], "metadata-log": []}
        self.append([range(start, min(start + self.manifest_files, self.count)) for start in range(0, self.count, self.manifest_files)])

    def write_next_version(self, number: int) -> None:
        self.append([range(number, number + 1)])

    def epoch_day(self, number: int) -> int:
        return (FIRST_DAY - datetime.date(1970, 1, 1)).days + self.day_of(number)

    def entry_format(self, number: int) -> bytes:
        """The manifest entry of any file of this file's day, with placeholders for the file's number and for the bounds of `t`."""
        day = struct.pack("<i", self.epoch_day(number))
        bounds = [(b"<lower!>", b"<upper!>"), *((struct.pack("<q", low), struct.pack("<q", high)) for low, high in self.bounds().values()), (day, day)]
        maps = {"value_counts": [FILE_ROWS] * len(bounds), "null_value_counts": [0] * len(bounds), "column_sizes": [8 * FILE_ROWS] * len(bounds)}
        both = maps | {"lower_bounds": [low for low, _ in bounds], "upper_bounds": [high for _, high in bounds]}
        file: Json = {name: [{"key": at, "value": value} for at, value in enumerate(values, 1)] for name, values in both.items()}
        file |= {"content": 0, "file_path": f"s3://lake/{self.key(number)}".replace(f"part-{number:08}", "part-<number>"), "file_format": "PARQUET"}
        file |= {"partition": {"day": self.epoch_day(number)}, "record_count": FILE_ROWS, "file_size_in_bytes": self.file_bytes, "split_offsets": [4]}
        entry = avro_value(self.entry_schema, {"status": 1, "data_file": file}).replace(b"%", b"%%")
        return entry.replace(b"<number>", b"%08d").replace(b"<lower!>", b"%b").replace(b"<upper!>", b"%b")

    def entries(self, numbers: range) -> bytes:
        formats = {day: self.entry_format(number) for day, number in {self.day_of(number): number for number in numbers}.items()}
        long = struct.Struct("<q").pack
        return b"".join(formats[self.day_of(number)] % (number, long(FILE_ROWS * number), long(FILE_ROWS * (number + 1) - 1)) for number in numbers)

    def add_manifest(self, numbers: range) -> Json:
        """Stores a manifest of one Avro block, and returns its entry in the manifest list."""
        block_bytes = len(numbers) * len(self.entries(numbers[:1]))
        head = self.manifest_header + avro_value("long", len(numbers)) + avro_value("long", block_bytes)
        sync = self.manifest_header[-16:]
        size = len(head) + block_bytes + len(sync)
        key = f"{self.name}/metadata/{uuid.UUID(digest(f'{self.name} {numbers}'))}-m0.avro"
        self.store.set(key, Object(lambda: size, lambda: head + self.entries(numbers) + sync, digest(key)))
        lower, upper = (struct.pack("<i", self.epoch_day(number)) for number in (numbers[0], numbers[-1]))
        entry = {"manifest_path": f"s3://lake/{key}", "manifest_length": size, "partition_spec_id": 0, "content": 0}
        entry |= dict.fromkeys(["sequence_number", "min_sequence_number", "added_snapshot_id"], self.version)
        entry |= dict.fromkeys(["existing_files_count", "deleted_files_count", "existing_rows_count", "deleted_rows_count"], 0)
        entry |= {"added_files_count": len(numbers), "added_rows_count": FILE_ROWS * len(numbers)}
        return entry | {"partitions": [{"contains_null": False, "contains_nan": False, "lower_bound": lower, "upper_bound": upper}]}

    def append(self, manifests: list[range]) -> None:
        """Commits a snapshot. Its id, its sequence number and the number of its metadata file are all `version`."""
        self.version += 1
        self.manifests[:0] = [self.add_manifest(numbers) for numbers in manifests]
        ids = {"snapshot-id": self.version, "sequence-number": self.version} | ({"parent-snapshot-id": self.version - 1} if self.version > 1 else {})
        list_key = f"{self.name}/metadata/snap-{self.version}-1-{self.metadata['table-uuid']}.avro"
        self.store.put(list_key, avro_file(avro_schemas()[1], self.manifests, ids | {"format-version": 2}))
        now = {"timestamp-ms": CREATED_AT_MS + 60_000 * self.version}
        files = self.count + len(self.added)
        summary = {"operation": "append", "total-data-files": str(files), "total-records": str(FILE_ROWS * files), "total-delete-files": "0"}
        self.metadata["snapshots"].append(ids | now | {"manifest-list": f"s3://lake/{list_key}", "summary": summary, "schema-id": 0})
        self.metadata["snapshot-log"].append(now | {"snapshot-id": self.version})
        self.metadata |= {"last-sequence-number": self.version, "last-updated-ms": now["timestamp-ms"], "current-snapshot-id": self.version}
        self.metadata["refs"] = {"main": {"snapshot-id": self.version, "type": "branch"}}
        key = f"{self.name}/metadata/v{self.version}.metadata.json"
        self.store.put(key, json.dumps(self.metadata).encode())
        self.store.put(f"{self.name}/metadata/version-hint.text", b"%d" % self.version)
        self.metadata["metadata-log"] = [*self.metadata["metadata-log"][-99:], now | {"metadata-file": f"s3://lake/{key}"}]
