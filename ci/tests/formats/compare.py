"""Compares a response with the expected rows, by value: Arrow has several types for one string or one instant."""

import collections
import json

from doors import comparable, rows_of

VARIANT = "arrow.parquet.variant"


def difference(got, expected):
    """How two lists of rows differ, order aside; `None` if they do not."""
    got, expected = (collections.Counter(map(comparable, rows)) for rows in (got, expected))
    if got == expected:
        return None
    return f"{got.total()} rows for {expected.total()}; missing {list(expected - got)[:5]}; unexpected {list(got - expected)[:5]}"


def assert_rows(table, expected, context=""):
    found = difference(rows_of(table), expected)
    assert not found, f"{context}: {found}"


def assert_result(table, result, context=""):
    """A response has the column names and the rows of a `spark.Result`."""
    names = result.expected.column_names
    assert table.column_names == names, f"{context}: the columns are {table.column_names}, not {names}"
    got, expected = table.to_pydict(), result.expected.to_pydict()
    for name in result.variants:
        assert extension_name(table.schema.field(name)) == VARIANT, f"{context}: {name} is {table.schema.field(name).type}"
        got[name] = [decode_variant(variant["metadata"], variant["value"]) for variant in got[name]]
        expected[name] = [json.loads(text) for text in expected[name]]
    found = difference(zip(*got.values(), strict=True), zip(*expected.values(), strict=True))
    assert not found, f"{context}: {found}"


def extension_name(field):
    """pyarrow leaves the name of an extension type that it does not know in the field's metadata."""
    return getattr(field.type, "extension_name", None) or (field.metadata or {}).get(b"ARROW:extension:name", b"").decode()


def decode_variant(metadata, value):
    """Decodes the part of Parquet's variant encoding that the tables use: int8, short strings, and objects and arrays with one-byte offsets."""
    assert metadata[0] & 0xCF == 1, metadata
    match value[0]:
        case 0x0C:
            return int.from_bytes(value[1:2], signed=True)
        case 0x02:
            count = value[1]
            names, offsets, values = metadata[3 + metadata[1] :], value[2 + count : 2 + 2 * count], value[3 + 2 * count :]
            keys = [names[metadata[2 + number] : metadata[3 + number]].decode() for number in value[2 : 2 + count]]
            return {key: decode_variant(metadata, values[offset:]) for key, offset in zip(keys, offsets, strict=True)}
        case 0x03:
            count = value[1]
            return [decode_variant(metadata, value[3 + count + offset :]) for offset in value[2 : 2 + count]]
        case header:
            assert header & 3 == 1, value
            return value[1 : 1 + (header >> 2)].decode()
