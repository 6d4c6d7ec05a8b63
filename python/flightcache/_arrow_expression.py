"""Parses pyarrow's expressions into trees.

pyarrow has no API that takes an expression apart. But an expression's pickle is an Arrow IPC file: the metadata of the schema
lists the nodes in prefix order, and the only row holds the literals and options. ``field("a") > 1`` is

    call=greater, field_ref=a, literal=0, end=greater

An expression that cannot be parsed this way is evaluated by pyarrow alone, over all columns.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc


@dataclass(frozen=True)
class Field:
    """A reference to a column, or to a nested field of a column."""

    path: tuple[str, ...]


@dataclass(frozen=True)
class Value:
    scalar: pa.Scalar


@dataclass(frozen=True)
class Call:
    function: str
    arguments: tuple[Node, ...]
    options: pa.StructScalar | None


Node = Field | Value | Call


def parse(expression: pc.Expression) -> Node | None:
    try:
        _, (serialized,) = expression.__reduce__()
        row = pa.ipc.open_file(serialized).get_batch(0)
        entries = _metadata(row.schema)
        return _node(*next(entries), entries, row)
    except (pa.ArrowException, ValueError, TypeError, LookupError, StopIteration, struct.error, RecursionError):
        return None


def column_names(node: Node) -> set[str]:
    names = set()
    nodes = [node]
    while nodes:
        match nodes.pop():
            case Field(path):
                names.add(path[0])
            case Call(_, arguments, _):
                nodes += arguments
    return names


def with_nan_greatest(expression: pc.Expression) -> pc.Expression:
    """Rewrites a filter from DuckDB so that pyarrow evaluates it as DuckDB would: NaN is greater than all numbers, and ``IN`` treats 0.0 and -0.0 as
    equal.

    DuckDB 1.5 passes ``x > 1`` on unchanged and does not check the rows again, so pyarrow alone would drop the rows with NaN.
    """
    node = parse(expression)
    return expression if node is None or not _has_float(node) else _rebuilt(node)


def _has_float(node: Node) -> bool:
    match node:
        case Value(scalar):
            return bool(pa.types.is_floating(scalar.type))
        case Call("is_in", _, options) if options is not None:
            return bool(pa.types.is_floating(options["value_set"].values.type))
        case Call(_, arguments, _):
            return any(map(_has_float, arguments))
    return False


def _rebuilt(node: Node) -> pc.Expression:
    if isinstance(node, Field):
        return pc.field(*node.path)
    if isinstance(node, Value):
        return pc.scalar(node.scalar)
    arguments = [_rebuilt(argument) for argument in node.arguments]
    match node:
        case Call("greater" | "greater_equal", (Field(), Value() as bound), None) if _has_float(bound):
            return getattr(pc, node.function)(*arguments) | arguments[0].is_nan()
        case Call("is_in", _, options) if options is not None:
            values = options["value_set"].values
            if _has_float(node) and 0 in values.to_pylist():
                values = pa.concat_arrays([values, pa.array([0.0, -0.0], values.type)])
            return arguments[0].isin(values)
    # The call can be rebuilt without options, because DuckDB uses the default options for all remaining functions.
    return getattr(pc, node.function)(*arguments)


def _node(key: str, value: str, entries: Iterator[tuple[str, str]], row: pa.RecordBatch) -> Node:
    if key == "literal":
        return Value(row.column(int(value))[0])
    if key == "field_ref":
        return Field((value,))
    if key == "nested_field_ref":
        return Field(tuple([next(entries)[1] for _ in range(int(value))]))
    if key != "call":
        raise ValueError(f"an unknown kind of node: {key}")
    arguments = []
    options = None
    while (entry := next(entries))[0] != "end":
        if entry[0] == "options":
            options = row.column(int(entry[1]))[0]
        else:
            arguments.append(_node(*entry, entries, row))
    return Call(value, tuple(arguments), options)


def _metadata(schema: pa.Schema) -> Iterator[tuple[str, str]]:
    """Yields all entries of a schema's metadata in order. ``Schema.metadata`` would keep only one entry for each key.

    The IPC message is a FlatBuffer (Message.fbs and Schema.fbs of the Arrow format). ``Message.header`` is its third field,
    ``Schema.custom_metadata`` is the header's third field, and a ``KeyValue`` has the key and then the value.
    """
    buffer = pa.ipc.read_message(schema.serialize()).metadata.to_pybytes()

    def number(layout: str, at: int) -> int:
        return int(struct.unpack_from(layout, buffer, at)[0])

    def target(at: int) -> int:
        return at + number("<I", at)

    def field(table: int, index: int) -> int:
        vtable = table - number("<i", table)
        return target(table + number("<H", vtable + 4 + 2 * index))

    def text(at: int) -> str:
        return str(buffer[at + 4 : at + 4 + number("<I", at)].decode())

    vector = field(field(target(0), 2), 2)
    for index in range(number("<I", vector)):
        entry = target(vector + 4 + 4 * index)
        yield text(field(entry, 0)), text(field(entry, 1))
