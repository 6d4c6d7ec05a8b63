"""A table on the server, as the adapters for other engines read it."""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

import pyarrow as pa

from ._native import Batches, Cache, connect
from .errors import Changed


@dataclass(frozen=True)
class RemoteTable:
    """A table on the server. ``text`` names the table, and its version if one was requested. All scans return the types of
    ``schema``.
    """

    cache: Cache
    text: str
    schema: pa.Schema

    @classmethod
    def open(cls, cache: Cache, text: str) -> RemoteTable:
        metadata = cache._schema(text)
        # An encapsulated IPC message: a marker, the length, and the metadata padded to eight bytes.
        metadata += bytes(-len(metadata) % 8)
        schema = pa.ipc.read_schema(pa.py_buffer(struct.pack("<ii", -1, len(metadata)) + metadata))
        # Only pandas' metadata is kept. The other metadata describes one snapshot, and later scans may read another.
        kept = {key: value for key, value in (schema.metadata or {}).items() if key == b"pandas"}
        return cls(cache, text, schema.with_metadata(kept) if kept else schema.remove_metadata())

    def __reduce__(self) -> tuple[Callable[..., RemoteTable], tuple[Any, ...]]:
        endpoint, snapshot = self.cache._pickled_table(self.text)
        return unpickle, (endpoint, self.text, self.schema, snapshot)

    def schema_of(self, columns: list[str]) -> pa.Schema:
        return pa.schema([self.schema.field(name) for name in columns])

    def batches(self, columns: list[str], predicate: bytes | None, limit: int | None) -> Generator[pa.RecordBatch]:
        """Starts a scan when the first batch is requested, and yields its batches. Closing the generator stops the work on the
        server.
        """
        if limit != 0:
            yield from self.conformed(iter(self.cache._scan(self.text, columns, predicate, limit)), self.schema_of(columns))

    def conformed(self, batches: Batches, schema: pa.Schema) -> Generator[pa.RecordBatch]:
        """Yields the batches, cast to ``schema``. A scan that reads only some of a table's files may return narrower types."""
        try:
            for batch in batches:
                try:
                    conformed = batch if batch.schema.equals(schema) else batch.cast(schema)
                except (pa.ArrowException, ValueError) as error:
                    raise Changed(f"{self.text}: its rows do not fit the types that it was opened with: {error}") from error
                yield conformed
        finally:
            batches.close()


def unpickle(endpoint: tuple[Any, ...], text: str, schema: pa.Schema, snapshot: bytes | None) -> RemoteTable:
    """Restores a pickled table. Stored pickles refer to this function by name.

    ``snapshot`` is unused. It makes the pickles of different snapshots differ, for libraries that cache by a pickle's hash.
    """
    return RemoteTable(connect(*endpoint), text, schema)
