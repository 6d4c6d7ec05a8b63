"""Filters at the values that a table has, each with the ids of the rows that match. They probe the edges of every bound in the metadata."""

import datetime
import decimal
import operator

import pyarrow as pa
import pyarrow.compute as pc

COMPARISONS = {"=": operator.eq, "<": operator.lt, ">": operator.gt, "<=": operator.le, ">=": operator.ge, "<>": operator.ne}


def literal(value):
    match value:
        case str():
            return "'" + value.replace("'", "''") + "'"
        case bytes():
            return f"X'{value.hex()}'"
        case datetime.datetime():
            return f"'{value.isoformat()}'" if value.tzinfo else f"TIMESTAMP '{value}'"
        case datetime.date():
            return f"DATE '{value}'"
        case decimal.Decimal():
            return f"{value:f}"
        case bool() | int() | float():
            return repr(value)
    return f"'{value}'"


def rank(value):
    """In SQL, NaN is greater than any number. The bounds in Iceberg's manifests leave it out."""
    return (value != value, value)


def spread(values, count):
    """At most `count` of the sorted values, with the first and the last."""
    return values if len(values) <= count else [values[step * (len(values) - 1) // (count - 1)] for step in range(count)]


def operands(table):
    """Each column and each field of a struct, with its SQL expression."""
    for name in table.column_names:
        yield f'"{name}"', table[name]
        if pa.types.is_struct(table[name].type):
            yield from ((f"\"{name}\"['{field.name}']", pc.struct_field(table[name], field.name)) for field in table[name].type)


def filters_of(result, values_per_column=3, comparisons=("=", "<", ">")):
    """Pairs of a filter and the matching ids of a `spark.Result`."""
    ids = result.expected["id"].to_pylist()
    for operand, column in operands(result.expected):
        values = column.to_pylist()
        present = [(number, value) for number, value in zip(ids, values, strict=True) if value is not None]
        yield f"{operand} IS NULL", [number for number, value in zip(ids, values, strict=True) if value is None]
        yield f"{operand} IS NOT NULL", [number for number, _ in present]
        if not present or pa.types.is_nested(column.type) or operand.strip('"') in result.variants:
            continue
        probes = spread(sorted({value for _, value in present if value == value}), values_per_column)
        yield f"{operand} IN ({', '.join(map(literal, probes))})", [number for number, value in present if value in probes]
        for probe in probes:
            for symbol in comparisons:
                yield f"{operand} {symbol} {literal(probe)}", [number for number, value in present if COMPARISONS[symbol](rank(value), rank(probe))]
