"""A table at the server, as the adapters for other engines read it."""

from __future__ import annotations

import struct
from collections.abc import Generator
from dataclasses import dataclass

import pyarrow as pa

from ._native import Batches, Cache
from .errors import Changed


@dataclass(frozen=True)
class RemoteTable:
    """``text`` names the table, and its version if one was asked for. All scans have the types of ``schema``."""

    cache: Cache
    text: str
    schema: pa.Schema

    @classmethod
    def open(cls, cache: Cache, text: str) -> RemoteTable:
        metadata = cache._schema(text)
        # An encapsulated IPC message: a marker, the length, and the metadata padded to eight bytes.
        metadata += bytes(-len(metadata) % 8)
        schema = pa.ipc.read_schema(pa.py_buffer(struct.pack("<ii", -1, len(metadata)) + metadata))
        # The metadata names one snapshot, and later scans may read another.
        return cls(cache, text, schema.remove_metadata())

    def schema_of(self, columns: list[str]) -> pa.Schema:
        return pa.schema([self.schema.field(name) for name in columns])

    def batches(self, columns: list[str], predicate: bytes | None, limit: int | None) -> Generator[pa.RecordBatch, None, None]:
        """Scans when the first batch is asked for. Closing the generator stops the work at the server."""
        if limit != 0:
            yield from self.conformed(iter(self.cache._scan(self.text, columns, predicate, limit)), self.schema_of(columns))

    def conformed(self, batches: Batches, schema: pa.Schema) -> Generator[pa.RecordBatch, None, None]:
        """The batches in the table's types. A scan that reads only some of a table's files may have narrower ones."""
        try:
            for batch in batches:
                try:
                    conformed = batch if batch.schema.equals(schema) else batch.cast(schema)
                except (pa.ArrowException, ValueError) as error:
                    raise Changed(f"{self.text}: its rows do not fit the types that it was opened with: {error}") from error
                yield conformed
        finally:
            batches.close()
