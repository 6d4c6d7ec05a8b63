"""pyiceberg and deltalake as writers of a table on a real S3 server, with the rows that each commit should leave."""

import pyarrow as pa
from deltalake import DeltaTable, Field, write_deltalake
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.types import StringType

from .reference import Reference

SCHEMA = pa.schema({"id": pa.int64(), "part": pa.string(), "name": pa.string()})


def iceberg_properties(s3):
    """Without a region, pyiceberg would ask AWS for the bucket's."""
    return {"s3.endpoint": s3.endpoint, "s3.access-key-id": "testkey", "s3.secret-access-key": "testsecret", "s3.region": "us-east-1"}


class Writer:
    """A table at `s3://lake/KEY`, partitioned by `part`. After each step, `rows` is the table's content."""

    def __init__(self, s3, key):
        self.s3 = s3
        self.key = key
        self.url = f"s3://lake/{key}"
        self.table = Reference(f"{self.url}/")
        self.next_id = 0
        self.create()

    def create(self):
        self.rows = SCHEMA.empty_table()
        self.create_table()

    def drop(self):
        self.s3.fs.delete_dir(f"lake/{self.key}")

    def append(self):
        ids = range(self.next_id, self.next_id + 20)
        self.next_id = ids.stop
        texts = {name: [f"{name} {number}" for number in ids] for name in self.rows.column_names[2:]}
        added = pa.table({"id": ids, "part": [f"p{number % 2}" for number in ids], **texts})
        self.append_rows(added)
        self.rows = pa.concat_tables([self.rows, added])

    def delete(self):
        """Deletes every third row, from all files."""
        ids = self.rows["id"].to_pylist()
        self.delete_where(f"id IN ({', '.join(map(str, ids[::3]))})")
        self.rows = self.rows.filter([position % 3 > 0 for position in range(len(ids))])

    def add_column(self):
        name = f"extra{self.rows.num_columns}"
        self.rows = self.rows.append_column(name, pa.nulls(self.rows.num_rows, pa.string()))
        self.add_string_column(name)


class PyIceberg(Writer):
    """Its catalog is private. So a reader finds files such as `00003-UUID.metadata.json`, and no version hint."""

    STEPS = ("append", "append", "delete", "rename", "append", "add_column", "append", "compact", "expire")

    def create_table(self):
        catalog = SqlCatalog("writer", uri="sqlite:///:memory:", warehouse="s3://lake/", **iceberg_properties(self.s3))
        catalog.create_namespace("live")
        self.iceberg = catalog.create_table("live.t", SCHEMA, location=self.url)
        with self.iceberg.update_spec() as spec:
            spec.add_identity("part")

    def append_rows(self, rows):
        self.iceberg.append(rows)

    def delete_where(self, condition):
        self.iceberg.delete(condition)

    def add_string_column(self, name):
        with self.iceberg.update_schema() as schema:
            schema.add_column(name, StringType())

    def rename(self):
        """Commits no snapshot: only the current schema changes."""
        old = self.rows.column_names[2]
        new = "label" if old == "name" else "name"
        with self.iceberg.update_schema() as schema:
            schema.rename_column(old, new)
        self.rows = self.rows.rename_columns({old: new})

    def compact(self):
        self.iceberg.overwrite(self.rows)

    def expire(self):
        """Expires all snapshots but the current one, and deletes the files that only they had."""
        current = self.iceberg.current_snapshot()
        expired = [snapshot for snapshot in self.iceberg.snapshots() if snapshot != current]
        unused = set().union(*map(self.files_of, expired)) - self.files_of(current)
        self.iceberg.maintenance.expire_snapshots().by_ids([snapshot.snapshot_id for snapshot in expired]).commit()
        for url in unused:
            self.s3.fs.delete_file(url.removeprefix("s3://"))

    def files_of(self, snapshot):
        manifests = snapshot.manifests(self.iceberg.io)
        data_files = [entry.data_file.file_path for manifest in manifests for entry in manifest.fetch_manifest_entry(self.iceberg.io)]
        return {snapshot.manifest_list, *(manifest.manifest_path for manifest in manifests), *data_files}

    def read(self):
        return self.iceberg.scan().to_arrow()


class DeltaLake(Writer):
    STEPS = ("append", "append", "delete", "checkpoint", "add_column", "append", "overwrite", "append", "compact", "checkpoint", "expire")

    def create_table(self):
        options = self.s3.env | {"AWS_S3_ALLOW_UNSAFE_RENAME": "true"}
        configuration = {"delta.logRetentionDuration": "interval 0 seconds", "delta.enableExpiredLogCleanup": "false"}
        self.delta = DeltaTable.create(self.url, SCHEMA, partition_by=["part"], configuration=configuration, storage_options=options)

    def append_rows(self, rows):
        write_deltalake(self.delta, rows, mode="append")

    def delete_where(self, condition):
        self.delta.delete(condition)

    def add_string_column(self, name):
        self.delta.alter.add_columns(Field(name, "string", nullable=True))

    def overwrite(self):
        self.rows = self.rows.slice(1)
        write_deltalake(self.delta, self.rows, mode="overwrite")

    def compact(self):
        self.delta.optimize.compact()

    def checkpoint(self):
        self.delta.create_checkpoint()

    def expire(self):
        """Deletes the commits before the last checkpoint, and the data files that are no longer in the table."""
        self.delta.cleanup_metadata()
        self.delta.vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False)

    def read(self):
        return self.delta.to_pyarrow_table()
