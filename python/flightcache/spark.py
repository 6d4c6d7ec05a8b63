"""A data source for Spark 4.1 and later, whose partitions are the shards of a scan.

>>> spark.dataSource.register(flightcache.spark.FlightcacheDataSource)
>>> spark.read.format("flightcache").options(server="grpc://cache:50051", columns="payer,fare", filter="fare > 100").load("s3://lake/trips/")

The options ``columns`` and ``filter`` select the data that the server sends. Spark does not tell a Python source which columns a
query needs. It does offer filters (``pushFilters``), but it reuses the filtered plan for the DataFrame's next query, which would
then lack rows. So this source accepts no filters from Spark.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, InputPartition
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema
from pyspark.sql.types import StructType

from ._native import Cache, Shard, connect
from ._types import with_leaves
from .errors import InvalidRequest, Unsupported

__all__ = ["FlightcacheDataSource"]

_FILE_OPTIONS = ("token_file", "ca", "certificate", "key")
# There is no option `token`, because Spark shows options in its plans and logs.
_OPTIONS = {"path", "server", "columns", "filter", "version", "timestamp", "partitions", "plaintext", *_FILE_OPTIONS}
# Default size of a partition as Arrow. A small table gets one partition for each row group, up to `_SMALL_PARTITIONS`.
_PARTITION_BYTES = 128 << 20
_SMALL_PARTITIONS = 16
# Maps each type that Spark lacks to a type that can hold all its values.
_REPLACED = {
    pa.uint8(): pa.int16(),
    pa.uint16(): pa.int32(),
    pa.uint32(): pa.int64(),
    pa.uint64(): pa.decimal128(20, 0),
    pa.float16(): pa.float32(),
    pa.string_view(): pa.string(),
    pa.binary_view(): pa.binary(),
    pa.date64(): pa.date32(),
    pa.time32("s"): pa.time64("ns"),
    pa.time32("ms"): pa.time64("ns"),
}


class FlightcacheDataSource(DataSource):  # type: ignore[misc]
    """A Spark data source whose ``load`` takes a URL or a table's name.

    The driver and every executor need this package, and credentials of their own.

    Options: ``server``; ``columns``, separated by commas; ``filter``, in the server's SQL; ``version`` or ``timestamp``;
    ``partitions``; and ``token_file``, ``ca``, ``certificate``, ``key`` and ``plaintext``, as in :func:`flightcache.connect`.
    """

    @classmethod
    def name(cls) -> str:
        return "flightcache"

    def schema(self) -> StructType:
        scan = _Scan(self.options)
        columns = scan.options["columns"].split(",") if "columns" in scan.options else None
        with scan.connect() as cache:
            schema = pa.schema(cache.scan(scan.options["path"], columns=columns, **scan.arguments()))
        return from_arrow_schema(pa.schema([with_leaves(field, _for_spark) for field in schema]), prefer_timestamp_ntz=True)

    def reader(self, schema: StructType) -> DataSourceReader:
        # Spark 4.1 has no such argument, and always uses UTC.
        zone = {"timezone": "UTC"} if "timezone" in inspect.signature(to_arrow_schema).parameters else {}
        return _Reader(_Scan(self.options), to_arrow_schema(schema, **zone))


class _Scan:
    def __init__(self, options: Mapping[str, str]) -> None:
        self.options = {name.lower(): value for name, value in options.items()}
        if unknown := self.options.keys() - _OPTIONS:
            raise InvalidRequest(f"unknown option {min(unknown)!r}; there are {', '.join(sorted(_OPTIONS))}")
        if not {"path", "server"} <= self.options.keys():
            raise InvalidRequest('name a server and one URL: .option("server", "grpc://HOST:50051").load(URL)')
        if not self.options.get("partitions", "1").isdecimal():
            raise InvalidRequest(f"the option partitions is a number, not {self.options['partitions']!r}")

    def connect(self) -> Cache:
        files: dict[str, Any] = {name: self.options.get(name) for name in _FILE_OPTIONS}
        return connect(self.options["server"], plaintext=self.options.get("plaintext", "").lower() == "true", **files)

    def arguments(self) -> dict[str, Any]:
        return {name: self.options.get(name) for name in ("filter", "version", "timestamp")}


class _Reader(DataSourceReader):  # type: ignore[misc]
    def __init__(self, scan: _Scan, schema: pa.Schema) -> None:
        self._scan = scan
        self._schema = schema

    def partitions(self) -> list[InputPartition]:
        with self._scan.connect() as cache:
            try:
                parts: list[Shard] | list[bytes] = self._shards(cache)
            except Unsupported:
                # The scan cannot be split into equal shards, because the table is a view. Use the scan's Flight endpoints as partitions instead.
                parts = cache._shares(self._scan.options["path"], self._schema.names, **self._scan.arguments())
        # Spark reads one partition even if the list is empty, so an empty scan gets a placeholder.
        return [InputPartition(part) for part in parts] or [InputPartition(None)]

    def _shards(self, cache: Cache) -> list[Shard]:
        def cut(n: int) -> list[Shard]:
            return cache.shards(self._scan.options["path"], n, columns=self._schema.names, **self._scan.arguments())

        if "partitions" in self._scan.options:
            return cut(int(self._scan.options["partitions"]))
        row_groups, size = cut(1)[0]._size
        return cut(max(min(row_groups, _SMALL_PARTITIONS), size // _PARTITION_BYTES + 1))

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        part = partition.value
        if part is None:
            return
        with contextlib.closing(iter(part) if isinstance(part, Shard) else self._scan.connect()._read_share(part)) as batches:
            for batch in batches:
                yield pa.record_batch([_cast(column, field) for column, field in zip(batch.columns, self._schema, strict=True)], schema=self._schema)


def _cast(column: pa.Array, field: pa.Field) -> pa.Array:
    try:
        return column.cast(field.type)
    except pa.ArrowException as error:
        raise Unsupported(f"column {field.name!r} does not fit Spark's type; leave it out with the option columns: {error}") from error


def _for_spark(data_type: pa.DataType) -> pa.DataType:
    if isinstance(data_type, pa.BaseExtensionType):
        data_type = data_type.storage_type
    return _REPLACED.get(data_type, data_type)
