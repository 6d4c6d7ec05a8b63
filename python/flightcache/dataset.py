"""A table of the cache as a ``pyarrow.dataset.Dataset``, for DuckDB and pyarrow."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
from collections.abc import Callable, Generator, Iterator
from typing import Any, NoReturn

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds

from ._arrow_expression import column_names, parse, with_nan_greatest
from ._arrow_filter import predicate_of
from ._categories import restored
from ._native import Cache
from ._remote import RemoteTable
from ._types import with_leaves
from .errors import InvalidRequest, ResourceExhausted, Unsupported

__all__ = ["Dataset", "Scanner"]

Columns = list[str] | dict[str, pc.Expression] | None

# pyarrow's options for its own threads and buffers. They change no result, so they are accepted and ignored.
_TUNING_OPTIONS = {"batch_readahead", "fragment_readahead", "fragment_scan_options", "use_threads", "cache_metadata", "memory_pool"}
_NO_FRAGMENTS = "a dataset of the cache has no files that pyarrow could read by itself: pass dataset.scanner().to_reader() or dataset.to_table()"


class Scanner:
    """A projection and a filter, with the methods of ``pyarrow.dataset.Scanner``. Each method call sends a new request to the
    server.
    """

    def __init__(self, table: RemoteTable, columns: Columns, filter: pc.Expression | None, batch_size: int | None) -> None:
        self._table = table
        self._filter = filter
        self._batch_size = batch_size
        self._columns = table.schema.names if columns is None else columns
        self.dataset_schema = table.schema
        # pyarrow validates the arguments, so arguments that it rejects for files are rejected here too.
        self.projected_schema = ds.InMemoryDataset([], schema=table.schema).scanner(columns=columns, filter=filter).projected_schema
        self._predicate, is_exact = (None, True) if filter is None else predicate_of(parse(filter), table.schema)
        self._residual = None if is_exact else filter

    def to_batches(self) -> Iterator[pa.RecordBatch]:
        return self._batches(None)

    def to_reader(self) -> pa.RecordBatchReader:
        return pa.RecordBatchReader.from_batches(self.projected_schema, self._batches(None))

    def to_table(self) -> pa.Table:
        return restored(pa.Table.from_batches(self._batches(None), self.projected_schema))

    def head(self, num_rows: int) -> pa.Table:
        if num_rows < 0:
            raise ValueError(f"num_rows is {num_rows}")
        return restored(pa.Table.from_batches(self._batches(num_rows), self.projected_schema))

    def count_rows(self) -> int:
        return sum(batch.num_rows for batch in Scanner(self._table, [], self._filter, None).to_batches())

    def take(self, indices: Any) -> pa.Table:
        """Returns the rows at ``indices``.

        Without a filter, only these rows are read. Otherwise, all rows up to the highest index are held in memory.
        """
        indices = indices if isinstance(indices, pa.Array) else pa.array(indices, pa.int64())
        if self._filter is None and pa.types.is_integer(indices.type) and not indices.null_count and (pc.min(indices).as_py() or 0) >= 0:
            fetched = self._fetched_columns()
            try:
                rows = self._table.cache.scan(self._table.text, columns=fetched, rows=indices.to_pylist())
                served = self._table.conformed(iter(rows), self._table.schema_of(fetched))
                return restored(pa.Table.from_batches([batch for each in served for batch in self._finished(each)], self.projected_schema))
            except InvalidRequest:
                # If an index is out of range, this line raises pyarrow's usual error. Otherwise the request failed because this server supports row numbers
                # only within a single file, and the fallback below is used.
                pa.nulls(self.count_rows()).take(indices)
            except (Unsupported, ResourceExhausted):
                # The table is a view, or the rows are too many for one scan.
                pass
        return self.head(max(pc.max(indices).as_py() or 0, 0) + 1).take(indices)

    def __arrow_c_stream__(self, requested_schema: object | None = None) -> object:
        return self.to_reader().__arrow_c_stream__(requested_schema)

    def _batches(self, limit: int | None) -> Generator[pa.RecordBatch]:
        """Yields up to ``limit`` rows in batches. The limit is pushed down only if the server evaluates the whole filter."""
        fetched = self._fetched_columns()
        is_finished = self._residual is None and fetched == self._columns
        with contextlib.closing(self._table.batches(fetched, self._predicate, limit if self._residual is None else None)) as batches:
            for served in batches:
                for batch in [served] if is_finished else self._finished(served):
                    rows = batch.num_rows if limit is None else min(batch.num_rows, limit)
                    step = self._batch_size or max(rows, 1)
                    yield from (batch.slice(start, min(step, rows - start)) for start in range(0, rows, step))
                    if limit is not None and (limit := limit - rows) == 0:
                        return

    def _finished(self, batch: pa.RecordBatch) -> list[pa.RecordBatch]:
        """Applies the projection, and the filter if the server has not evaluated it exactly."""
        scanner = ds.InMemoryDataset(batch).scanner(columns=self._columns, filter=self._residual, use_threads=False)
        return list(scanner.to_table().to_batches())

    def _fetched_columns(self) -> list[str]:
        """Returns the columns that the projection and the local filter refer to, or all columns if those cannot be determined."""
        names: list[str] = self._table.schema.names
        fetched = list(self._columns) if isinstance(self._columns, list) else []
        expressions = list(self._columns.values()) if isinstance(self._columns, dict) else []
        for expression in expressions + ([] if self._residual is None else [self._residual]):
            node = parse(expression)
            if node is None:
                return names
            fetched += sorted(column_names(node))
        # pyarrow also accepts the path of a nested field as a name. In that case, all columns are fetched.
        return list(dict.fromkeys(fetched)) if set(fetched) <= set(names) else names


class _ScannerMethod:
    """The descriptor behind ``Dataset.scanner``.

    DuckDB looks the method up on the class, and all other callers look it up on the instance. The descriptor uses that difference to decide whether to
    evaluate a filter with DuckDB's semantics or with pyarrow's.
    """

    def __get__(self, dataset: Dataset | None, owner: type[Dataset]) -> Callable[..., Scanner]:
        return owner._scanner_for_duckdb if dataset is None else dataset._scanner


class _NoFile(io.BytesIO):
    """A placeholder file that raises an error if pyarrow's C++ code reads a :class:`Dataset` directly.

    Without any file, that code would crash or return no rows.
    """

    def read(self, size: int | None = -1) -> NoReturn:
        raise Unsupported(_NO_FRAGMENTS)


class Dataset(ds.FileSystemDataset):  # type: ignore[misc]
    """A table for DuckDB and pyarrow, from :meth:`flightcache.Cache.dataset`.

    Each scan pushes down its projection, and the parts of its filter that have the same meaning on the server. The rest of the
    filter is applied in this process.
    """

    scanner = _ScannerMethod()

    def __init__(self, table: RemoteTable, filter: pc.Expression | None = None) -> None:
        file_format = ds.IpcFileFormat()
        super().__init__([file_format.make_fragment(pa.PythonFile(_NoFile(bytes(64)), "r"))], table.schema, file_format)
        self._table = table
        self._filter = filter

    def _scanner(self, columns: Columns = None, filter: pc.Expression | None = None, batch_size: int | None = None, **options: object) -> Scanner:
        if unknown := options.keys() - _TUNING_OPTIONS:
            raise TypeError(f"scanner() has no argument {min(unknown)!r}")
        return Scanner(self._table, columns, _conjunction(self._filter, filter), batch_size)

    def _scanner_for_duckdb(self, columns: Columns = None, filter: pc.Expression | None = None, **options: Any) -> Scanner:
        return self._scanner(columns, None if filter is None else with_nan_greatest(filter), **options)

    def filter(self, expression: pc.Expression) -> Dataset:
        return Dataset(self._table, _conjunction(self._filter, expression))

    def sort_by(self, *arguments: Any, **options: Any) -> ds.InMemoryDataset:
        return _in_memory(self).sort_by(*arguments, **options)

    def join(self, right_dataset: ds.Dataset, *arguments: Any, **options: Any) -> ds.InMemoryDataset:
        return _in_memory(self).join(_in_memory(right_dataset), *arguments, **options)

    def join_asof(self, right_dataset: ds.Dataset, *arguments: Any, **options: Any) -> ds.InMemoryDataset:
        return _in_memory(self).join_asof(_in_memory(right_dataset), *arguments, **options)

    def get_fragments(self, filter: pc.Expression | None = None) -> NoReturn:
        raise Unsupported(_NO_FRAGMENTS)

    def replace_schema(self, schema: pa.Schema) -> NoReturn:
        raise Unsupported(_NO_FRAGMENTS)

    @property
    def files(self) -> list[str]:
        return []

    def __reduce__(self) -> tuple[type[Dataset], tuple[RemoteTable, pc.Expression | None]]:
        return Dataset, (self._table, self._filter)

    def __repr__(self) -> str:
        return f"<flightcache.dataset.Dataset {self._table.text!r}>"


def open_dataset(cache: Cache, text: str) -> Dataset:
    table = RemoteTable.open(cache, text)
    schema = pa.schema([with_leaves(field, _without_views) for field in table.schema], table.schema.metadata)
    return Dataset(dataclasses.replace(table, schema=schema))


def _without_views(data_type: pa.DataType) -> pa.DataType:
    """Replaces string and binary view types. pyarrow cannot filter them, so DuckDB would push no filter down to such a table."""
    if pa.types.is_string_view(data_type):
        return pa.large_string()
    return pa.large_binary() if pa.types.is_binary_view(data_type) else data_type


def _conjunction(*filters: pc.Expression | None) -> pc.Expression | None:
    given = [each for each in filters if each is not None]
    return functools.reduce(pc.and_kleene, given) if given else None


def _in_memory(dataset: ds.Dataset) -> ds.Dataset:
    return ds.InMemoryDataset(dataset.to_table()) if isinstance(dataset, Dataset) else dataset
