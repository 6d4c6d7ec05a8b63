"""Builds filters for the server, as ``flightcache.v1.Predicate`` (flight-proto/proto/flightcache/v1/predicate.proto).

Names and values are sent as data, and are never quoted into SQL text. Each function here returns a condition with SQL's three
values: true, false and NULL. A function returns ``None`` if the server might evaluate some row differently, or if one of its
arguments is ``None``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

import pyarrow as pa

Operator = Literal["=", "!=", "<", "<=", ">", ">="]
TextFunction = Literal["starts_with", "ends_with", "contains"]

MIRRORED: dict[Operator, Operator] = {"=": "=", "!=": "!=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
"""Maps each operator to the operator that gives the same result with the operands swapped."""

_OPERATOR_NUMBERS = {"=": 1, "!=": 2, "<": 3, "<=": 4, ">": 5, ">=": 6}
# Field numbers of the protobuf message `Expression`.
_COLUMN, _LITERAL, _AND, _OR, _NOT, _IS_NULL, _BINARY, _IN_LIST, _CALL = 1, 2, 3, 4, 5, 6, 9, 10, 14
# Limits on a predicate, which are well below what every server accepts. They are low because the predicate is repeated in the Flight ticket for each part of
# a scan.
_MAX_DEPTH = 24
_MAX_LIST_ITEMS = 100_000
_MAX_BYTES = 1 << 20


@dataclass(frozen=True)
class Condition:
    """A node of an ``Expression``. ``kind`` is its protobuf field number, and some kinds also need ``text`` or ``values``."""

    kind: int
    operands: tuple[Condition, ...] = ()
    text: str = ""
    values: pa.Array | None = None


def constant(value: bool | None) -> Condition:
    return Condition(_LITERAL, values=pa.array([value], pa.bool_()))


def all_of(*conditions: Condition | None) -> Condition | None:
    return _chain(_AND, conditions)


def any_of(*conditions: Condition | None) -> Condition | None:
    return _chain(_OR, conditions)


def known_of(conditions: Iterable[Condition | None]) -> Condition | None:
    """Combines the conditions with ``AND``, skipping any that are ``None`` (could not be translated). The result may therefore match more rows than the
    original filter, but never fewer.
    """
    return all_of(*(condition for condition in conditions if condition is not None))


def negation(condition: Condition | None) -> Condition | None:
    return condition and Condition(_NOT, (condition,))


def _chain(kind: int, conditions: Iterable[Condition | None]) -> Condition | None:
    operands: list[Condition] = []
    for condition in conditions:
        if condition is None:
            return None
        operands += condition.operands if condition.kind == kind else [condition]
    return Condition(kind, tuple(operands)) if len(operands) > 1 else next(iter(operands), None)


class Column:
    """Builds conditions on a column of the table.

    With ``nan_is_greatest``, NaN is above all numbers, as in DuckDB, polars and Spark. Without it, NaN is neither above nor below
    any number, as in pyarrow. The two zeros are equal in all of these engines.
    """

    def __init__(self, field: pa.Field, *, nan_is_greatest: bool) -> None:
        self._reference = Condition(_COLUMN, text=field.name)
        self._type = field.type
        self._family = _family(self._type)
        self._nan_is_greatest = nan_is_greatest

    def is_null(self) -> Condition | None:
        return None if pa.types.is_null(self._type) else Condition(_IS_NULL, (self._reference,))

    def is_true(self) -> Condition | None:
        return self.compare("=", pa.scalar(True))

    def is_nan(self) -> Condition | None:
        return negation(all_of(self._bound(">=", -math.inf), self._bound("<=", math.inf))) if self._family == "float" else None

    def compare(self, operator: Operator, value: pa.Scalar) -> Condition | None:
        values = self._converted(pa.repeat(value, 1)) if value.is_valid else None
        if values is None:
            return None
        if self._family == "float":
            return self._compare_float(operator, values[0].as_py())
        return Condition(_BINARY, (self._reference, Condition(_LITERAL, values=values)), operator)

    def compare_column(self, operator: Operator, other: Column) -> Condition | None:
        is_plain = self._type == other._type and self._family not in (None, "float")
        return Condition(_BINARY, (self._reference, other._reference), operator) if is_plain else None

    def is_in(self, values: pa.Array) -> Condition | None:
        """Returns an ``IN`` condition that is NULL where the column is NULL. NULLs among the values are ignored."""
        items = self._converted(values)
        if items is None or len(items) > _MAX_LIST_ITEMS or items.nbytes > _MAX_BYTES * 0.9:
            return None
        items = items.drop_null()
        if len(items) == 0:
            return all_of(self.is_null(), constant(None))
        # Engines differ in whether `IN` distinguishes 0.0 from -0.0, or one NaN from another, so lists with such values are not pushed down.
        if self._family == "float" and any(item == 0 or math.isnan(item) for item in items.to_pylist()):
            return None
        return Condition(_IN_LIST, (self._reference,), values=items)

    def is_in_matching_null(self, values: pa.Array) -> Condition | None:
        """Returns an ``IN`` condition that is never NULL. A NULL in the column matches only a NULL among the values."""
        if values.null_count:
            return any_of(self.is_null(), self.is_in(values))
        return all_of(negation(self.is_null()), self.is_in(values))

    def has_text(self, function: TextFunction, part: str) -> Condition | None:
        literal = Condition(_LITERAL, values=pa.array([part]))
        return Condition(_CALL, (self._reference, literal), function) if self._family == "string" else None

    def _compare_float(self, operator: Operator, value: float) -> Condition | None:
        """Translates a comparison with a float.

        The server uses a total order: -NaN < -inf < -0.0 < 0.0 < inf < NaN. So each range is bounded at both ends to exclude the
        NaNs, and a bound of zero is given the right sign.
        """
        if math.isnan(value):
            return None
        least = -0.0 if value == 0 else value
        greatest = 0.0 if value == 0 else value
        if operator == "!=":
            return negation(self._compare_float("=", value))
        if operator == "=":
            return all_of(self._bound(">=", least), self._bound("<=", greatest)) if value == 0 else self._bound("=", value)
        end = least if operator in ("<", ">=") else greatest
        if operator in ("<", "<="):
            return all_of(self._bound(">=", -math.inf), self._bound(operator, end))
        if self._nan_is_greatest:
            return negation(self._compare_float("<=" if operator == ">" else "<", value))
        return all_of(self._bound(operator, end), self._bound("<=", math.inf))

    def _bound(self, operator: Operator, value: float) -> Condition:
        return Condition(_BINARY, (self._reference, Condition(_LITERAL, values=pa.array([value], self._type))), operator)

    def _converted(self, values: pa.Array) -> pa.Array | None:
        """Casts values to the column's type, so that the server casts neither side. Returns ``None`` if a value would change."""
        family = _family(values.type)
        is_number = family == "integer" and self._family in ("float", "decimal")
        if self._family is None or not (family == self._family or is_number):
            return None
        try:
            if family in ("string", "binary"):
                return values.cast(pa.string() if family == "string" else pa.binary())
            if is_number and self._family == "decimal":
                values = values.cast(pa.decimal128(20, 0))
            converted = values.cast(self._type)
            # pyarrow's safe cast rejects every loss except that of a float's precision, so floats are cast back and compared.
            return converted if family != "float" or converted.cast(values.type).equals(values) else None
        except pa.ArrowException:
            return None


def _family(data_type: pa.DataType) -> str | None:
    """Returns the category of a type, such as ``"float"``, or ``None`` if comparisons of this type are not pushed down to the server.

    Values in the same category can be compared with each other even if their types differ.
    """
    types = pa.types
    if types.is_timestamp(data_type):
        return "instant" if data_type.tz else "timestamp"
    families = {
        "boolean": [types.is_boolean],
        "integer": [types.is_integer],
        "float": [types.is_float32, types.is_float64],
        "decimal": [types.is_decimal],
        "string": [types.is_string, types.is_large_string, types.is_string_view],
        "binary": [types.is_binary, types.is_large_binary, types.is_binary_view],
        "date": [types.is_date32],
        "time": [types.is_time],
        "duration": [types.is_duration],
    }
    return next((family for family, tests in families.items() if any(test(data_type) for test in tests)), None)


def encode(condition: Condition | None) -> bytes | None:
    """Encodes a condition as a ``Predicate`` message of version 1. Returns ``None`` if it is too large or too deep to send."""
    if condition is None or not _is_within(condition, _MAX_DEPTH):
        return None
    lists: list[pa.Array] = []
    message = _number(1, 1) + _bytes(2, _expression(condition, lists))
    if sum(map(len, lists)) > 2 * _MAX_LIST_ITEMS:
        return None
    if lists:
        columns = [pa.LargeListArray.from_arrays([0, len(items)], items) for items in lists]
        batch = pa.record_batch(columns, names=[str(number) for number in range(len(columns))])
        schema = pa.ipc.read_message(batch.schema.serialize())
        rows = pa.ipc.read_message(batch.serialize())
        message += _bytes(3, _bytes(1, schema.metadata.to_pybytes()) + _bytes(2, rows.metadata.to_pybytes()) + _bytes(3, rows.body.to_pybytes()))
    return message if len(message) <= _MAX_BYTES else None


def _is_within(condition: Condition, depth: int) -> bool:
    return depth > 0 and all(_is_within(operand, depth - 1) for operand in condition.operands)


def _expression(condition: Condition, lists: list[pa.Array]) -> bytes:
    """Encodes an ``Expression``, and appends its literal values to ``lists``."""
    kind = condition.kind
    operands = [_expression(operand, lists) for operand in condition.operands]
    if condition.values is not None:
        lists.append(condition.values)
    if kind == _COLUMN:
        return _bytes(kind, condition.text.encode())
    if kind == _LITERAL:
        return _number(kind, len(lists) - 1)
    if kind in (_AND, _OR):
        return _bytes(kind, b"".join(_bytes(1, operand) for operand in operands))
    if kind == _BINARY:
        return _bytes(kind, _number(1, _OPERATOR_NUMBERS[condition.text]) + _bytes(2, operands[0]) + _bytes(3, operands[1]))
    if kind == _IN_LIST:
        return _bytes(kind, _bytes(1, operands[0]) + _number(2, len(lists) - 1))
    if kind == _CALL:
        return _bytes(kind, _bytes(1, condition.text.encode()) + b"".join(_bytes(2, operand) for operand in operands))
    return _bytes(kind, operands[0])


def _number(field: int, value: int) -> bytes:
    return _varint(field << 3) + _varint(value)


def _bytes(field: int, value: bytes) -> bytes:
    return _varint(field << 3 | 2) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)
