"""Writes Iceberg tables file by file, also ones that no real writer would. pyiceberg supplies the schemas of manifests, and the transforms."""

import io
import itertools
import json
import math
import struct
import uuid

import fastavro
import pyarrow as pa
from pyiceberg import manifest
from pyiceberg.conversions import to_bytes
from pyiceberg.partitioning import PartitionField, PartitionSpec, partition_record_value
from pyiceberg.schema import Schema
from pyiceberg.transforms import parse_transform
from pyiceberg.types import NestedField
from pyiceberg.utils.schema_conversion import AvroSchemaConversion
from writers import by_pyarrow

from . import vectors
from .reference import Reference
from .store import put

TABLE_NUMBERS = itertools.count(1)
DATA, POSITION_DELETES, EQUALITY_DELETES = range(3)
ADDED = 1
# The columns of a position delete file.
POSITION_FIELD_IDS = {"file_path": 2147483546, "pos": 2147483545}
ROW_POSITION_FIELD_ID = 2147483645
CREATED_AT_MS = 1_767_225_600_000


def avro(name, schema, records, metadata):
    out = io.BytesIO()
    schema = AvroSchemaConversion().iceberg_to_avro(schema, name)
    fastavro.writer(out, schema, records, codec="deflate", metadata={key: str(value) for key, value in metadata.items()}, sync_marker=b"sixteen bytes...")
    return out.getvalue()


def parquet(rows, field_ids, **options):
    schema = pa.schema([field.with_metadata({"PARQUET:field_id": str(field_ids[field.name])}) for field in rows.schema])
    return by_pyarrow(rows.cast(schema), store_schema=False, store_decimal_as_integer=True, **options)


def is_nan(value):
    return isinstance(value, float) and math.isnan(value)


def summary_of(kind, values):
    """What a manifest list says of one partition field."""
    present = [value for value in values if value is not None and not is_nan(value)]
    bounds = {"lower_bound": to_bytes(kind, min(present)), "upper_bound": to_bytes(kind, max(present))} if present else {}
    return {"contains_null": None in values, "contains_nan": any(map(is_nan, values))} | bounds


class Iceberg:
    """A table at `url`, laid out as by Hadoop's catalog. File names depend only on the order of calls.

    `columns` are such as `{"id": "long"}`, and `partitioned_by` is such as `["k", "bucket[4](id)"]`. A file is the `data_file` of a manifest entry.
    """

    format_version = 2

    def __init__(self, store, url, columns, partitioned_by=()):
        self.store = store
        self.url = url
        self.table = Reference(f"{url}/")
        self.table_number = next(TABLE_NUMBERS)
        self.numbers = itertools.count()
        self.field_ids = {name: number for number, name in enumerate(columns, 1)}
        # pyiceberg has no variant type, and needs none for manifests.
        self.schema = Schema(*(NestedField(self.field_ids[name], name, kind.replace("variant", "binary")) for name, kind in columns.items()))
        # The second spec is for global equality deletes.
        self.specs = [PartitionSpec(*itertools.starmap(self.partition_field, enumerate(partitioned_by)), spec_id=0)]
        self.specs += [PartitionSpec(spec_id=1)] if partitioned_by else []
        # The manifest list's entries, each with the files of its manifest.
        self.manifests = []
        self.metadata_urls = []
        fields = [{"id": self.field_ids[name], "name": name, "required": False, "type": kind} for name, kind in columns.items()]
        self.metadata = {
            "format-version": self.format_version,
            "table-uuid": str(uuid.UUID(int=self.table_number)),
            "location": url,
            "last-sequence-number": 0,
            "last-updated-ms": CREATED_AT_MS,
            "last-column-id": len(columns),
            "current-schema-id": 0,
            "schemas": [{"type": "struct", "schema-id": 0, "fields": fields}],
            "default-spec-id": 0,
            "partition-specs": [spec.model_dump(mode="json") for spec in self.specs],
            "last-partition-id": 999 + len(partitioned_by),
            "default-sort-order-id": 0,
            "sort-orders": [{"order-id": 0, "fields": []}],
            "snapshots": [],
            "snapshot-log": [],
            "metadata-log": [],
        } | ({"next-row-id": 0} if self.format_version >= 3 else {})
        self.write_metadata()

    def partition_field(self, number, text):
        transform, _, column = text.removesuffix(")").rpartition("(")
        name = f"{column}_{number}" if transform else column
        return PartitionField(self.field_ids[column], 1000 + number, parse_transform(transform or "identity"), name)

    @property
    def version(self):
        return self.metadata["current-snapshot-id"]

    @property
    def hint_url(self):
        return f"{self.url}/metadata/version-hint.text"

    def write_metadata(self):
        number = len(self.metadata_urls) + 1
        self.metadata_urls.append(f"{self.url}/metadata/v{number}.metadata.json")
        put(self.store, self.metadata_urls[-1], json.dumps(self.metadata).encode())
        put(self.store, self.hint_url, b"%d" % number)
        self.metadata["metadata-log"].append({"timestamp-ms": self.metadata["last-updated-ms"], "metadata-file": self.metadata_urls[-1]})

    def url_of(self, file):
        return file["file_path"]

    def partition_of(self, row):
        """The partition values of a row, which is a dict."""
        partition = {}
        for field in self.specs[0].fields:
            source = self.schema.find_field(field.source_id)
            partition[field.name] = field.transform.transform(source.field_type)(partition_record_value(field, row[source.name], self.schema))
        return partition

    def write_file(self, content, data, rows, partition, url, suffix=".parquet"):
        url = url or f"{self.url}/data/{next(self.numbers)}{suffix}"
        put(self.store, url, data)
        return {"content": content, "file_path": url, "file_format": "PARQUET", "partition": partition, "record_count": rows, "file_size_in_bytes": len(data)}

    def data_file(self, columns, url=None, has_bounds=True, **options):
        """Writes rows of one partition. Integer columns get bounds."""
        rows = pa.table(columns)
        file = self.write_file(DATA, parquet(rows, self.field_ids, **options), rows.num_rows, self.partition_of(rows.slice(0, 1).to_pylist()[0]), url)
        bounded = [self.schema.find_field(field.name) for field in rows.schema if has_bounds and pa.types.is_integer(field.type)]
        for key, bound in [("lower_bounds", min), ("upper_bounds", max)]:
            file[key] = [{"key": field.field_id, "value": to_bytes(field.field_type, bound(rows[field.name].drop_null().to_pylist()))} for field in bounded]
        return file

    def position_deletes(self, file, positions, url=None):
        schema = pa.schema([pa.field("file_path", pa.string(), False), pa.field("pos", pa.int64(), False)])
        rows = pa.table([[file["file_path"]] * len(positions), sorted(positions)], schema=schema)
        return self.write_file(POSITION_DELETES, parquet(rows, POSITION_FIELD_IDS), rows.num_rows, file["partition"], url, "-deletes.parquet")

    def equality_deletes(self, columns, partition=None, url=None):
        """Without a partition, they apply to the whole table."""
        rows = pa.table(columns)
        file = self.write_file(EQUALITY_DELETES, parquet(rows, self.field_ids), rows.num_rows, partition or {}, url, "-deletes.parquet")
        return file | {"equality_ids": [self.field_ids[name] for name in rows.column_names]}

    def write_manifest(self, files, snapshot, url):
        """Returns its entry in the manifest list. Its files inherit their sequence numbers."""
        spec = self.specs[0 if files[0]["partition"] else -1]
        is_data = files[0]["content"] == DATA
        partition_type = spec.partition_type(self.schema)
        file_type = manifest.data_file_with_partition(partition_type, self.format_version)
        header = {
            "schema": json.dumps(self.metadata["schemas"][0]),
            "partition-spec": json.dumps(spec.model_dump(mode="json")["fields"]),
            "partition-spec-id": spec.spec_id,
            "format-version": self.format_version,
            "content": "data" if is_data else "deletes",
        }
        entries = [{"status": ADDED, "snapshot_id": snapshot["snapshot-id"], "data_file": file} for file in files]
        data = avro("manifest_entry", manifest.manifest_entry_schema_with_data_file(self.format_version, file_type), entries, header)
        url = url or f"{self.url}/metadata/m{next(self.numbers)}.avro"
        put(self.store, url, data)
        return {
            "manifest_path": url,
            "manifest_length": len(data),
            "partition_spec_id": spec.spec_id,
            "content": int(not is_data),
            "sequence_number": snapshot["sequence-number"],
            "min_sequence_number": snapshot["sequence-number"],
            "added_snapshot_id": snapshot["snapshot-id"],
            "added_files_count": len(files),
            "added_rows_count": sum(file["record_count"] for file in files),
            **{f"{status}_{what}_count": 0 for status in ("existing", "deleted") for what in ("files", "rows")},
            "partitions": [summary_of(field.field_type, [file["partition"][field.name] for file in files]) for field in partition_type.fields],
            "first_row_id": snapshot.get("first-row-id") if is_data else None,
        }

    def commit(self, *added, removed=(), manifest_url=None, list_url=None):
        """Commits a snapshot, one minute after the one before. `removed` drops the whole manifests of those files."""
        sequence_number = self.metadata["last-sequence-number"] + 1
        committed_at_ms = CREATED_AT_MS + 60_000 * sequence_number
        snapshot_id = 2**62 + 1_000 * self.table_number + sequence_number
        snapshot = {
            "sequence-number": sequence_number,
            "snapshot-id": snapshot_id,
            "timestamp-ms": committed_at_ms,
            "summary": {"operation": "overwrite"},
            "manifest-list": list_url or f"{self.url}/metadata/snap-{sequence_number}.avro",
            "schema-id": 0,
        } | ({"parent-snapshot-id": self.version} if sequence_number > 1 else {})
        if self.format_version >= 3:
            snapshot |= {"first-row-id": self.metadata["next-row-id"], "added-rows": sum(file["record_count"] for file in added if file["content"] == DATA)}
            self.metadata["next-row-id"] += snapshot["added-rows"]

        self.manifests = [(entry, files) for entry, files in self.manifests if not any(file in removed for file in files)]
        for _, group in itertools.groupby(added, lambda file: (file["content"] == DATA, bool(file["partition"]))):
            files = list(group)
            self.manifests.append((self.write_manifest(files, snapshot, manifest_url), files))
        self.write_manifest_list(snapshot)

        self.metadata["snapshots"].append(snapshot)
        self.metadata["snapshot-log"].append({"timestamp-ms": committed_at_ms, "snapshot-id": snapshot_id})
        self.metadata |= {"last-sequence-number": sequence_number, "last-updated-ms": committed_at_ms, "current-snapshot-id": snapshot_id}
        self.metadata["refs"] = self.metadata.get("refs", {}) | {"main": {"snapshot-id": snapshot_id, "type": "branch"}}
        self.write_metadata()

    def write_manifest_list(self, snapshot):
        header = {"format-version": self.format_version, "snapshot-id": snapshot["snapshot-id"], "sequence-number": snapshot["sequence-number"]}
        entries = [entry for entry, _ in self.manifests]
        put(self.store, snapshot["manifest-list"], avro("manifest_file", manifest.MANIFEST_LIST_FILE_SCHEMAS[self.format_version], entries, header))

    def append(self, columns, **options):
        file = self.data_file(columns, **options)
        self.commit(file)
        return file

    def delete(self, file, positions, url=None):
        """Commits a delete file with all deleted positions of a file. Returns its URL."""
        deletes = self.position_deletes(file, positions, url)
        self.commit(deletes)
        return deletes["file_path"]


class IcebergV3(Iceberg):
    """Deletes rows by deletion vectors."""

    format_version = 3

    def delete(self, file, positions, url=None):
        blob = vectors.framed(vectors.bitmap(positions))
        properties = {"referenced-data-file": file["file_path"], "cardinality": str(len(positions))}
        described = {"type": "deletion-vector-v1", "fields": [ROW_POSITION_FIELD_ID], "snapshot-id": -1, "sequence-number": -1, "properties": properties}
        footer = json.dumps({"blobs": [described | {"offset": 4, "length": len(blob)}]}).encode()
        puffin = b"PFA1" + blob + b"PFA1" + footer + struct.pack("<II", len(footer), 0) + b"PFA1"
        vector = self.write_file(POSITION_DELETES, puffin, len(positions), file["partition"], url, ".puffin")
        vector |= {"file_format": "PUFFIN", "referenced_data_file": file["file_path"], "content_offset": 4, "content_size_in_bytes": len(blob)}
        replaced = [other for _, files in self.manifests for other in files if other.get("referenced_data_file") == file["file_path"]]
        self.commit(vector, removed=replaced)
        return vector["file_path"]
