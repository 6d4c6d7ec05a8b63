"""Translates as much of a pyarrow filter as possible into a predicate for the server."""

from __future__ import annotations

import pyarrow as pa

from ._arrow_expression import Call, Field, Node, Value
from ._predicate import MIRRORED, Column, Condition, Operator, TextFunction, all_of, any_of, constant, encode, known_of, negation

_OPERATORS: dict[str, Operator] = {"equal": "=", "not_equal": "!=", "less": "<", "less_equal": "<=", "greater": ">", "greater_equal": ">="}
_TEXT_FUNCTIONS: dict[str, TextFunction] = {"starts_with": "starts_with", "ends_with": "ends_with", "match_substring": "contains"}
# Values of Arrow's C++ enum `SetLookupOptions::NullMatchingBehavior`.
_MATCH_NULLS, _SKIP_NULLS = 0, 1


def predicate_of(node: Node | None, schema: pa.Schema) -> tuple[bytes | None, bool]:
    """Returns an encoded predicate that matches at least the filter's rows, and whether it matches exactly those rows."""
    if node is None:
        return None, False
    translator = _Translator(schema)
    try:
        exact = encode(translator.exact(node))
        return exact or encode(translator.wider(node)), exact is not None
    except RecursionError:
        return None, False


class _Translator:
    def __init__(self, schema: pa.Schema) -> None:
        self._schema = schema

    def wider(self, node: Node) -> Condition | None:
        match node:
            case Call("and_kleene", arguments, _):
                return known_of(map(self.wider, arguments))
            case Call("or_kleene", arguments, _):
                return any_of(*map(self.wider, arguments))
        return self.exact(node)

    def exact(self, node: Node) -> Condition | None:
        match node:
            case Value(scalar) if pa.types.is_boolean(scalar.type):
                return constant(scalar.as_py())
            case Field() if column := self._column(node):
                return column.is_true()
            case Call("and_kleene", arguments, _):
                return all_of(*map(self.exact, arguments))
            case Call("or_kleene", arguments, _):
                return any_of(*map(self.exact, arguments))
            case Call("invert", (argument,), _):
                return negation(self.exact(argument))
            case Call(function, (left, right), _) if function in _OPERATORS:
                return self._comparison(_OPERATORS[function], left, right)
            # DuckDB writes IN in this form, so that the result is NULL for a NULL input.
            case Call("if_else", (Call("is_valid", (checked,), _), Call("is_in", (Field() as field,), options), Value(otherwise)), _):
                column = self._column(field)
                if column and options is not None and checked == field and not otherwise.is_valid:
                    return column.is_in(options["value_set"].values)
            case Call(function, (argument,), options) if column := self._column(argument):
                return _test(function, column, {} if options is None else {field.name: options[field.name] for field in options.type})
        return None

    def _comparison(self, operator: Operator, left: Node, right: Node) -> Condition | None:
        if isinstance(left, Value) and isinstance(right, Field):
            return self._comparison(MIRRORED[operator], right, left)
        column = self._column(left)
        if column and isinstance(right, Value):
            return column.compare(operator, right.scalar)
        other = self._column(right)
        return column.compare_column(operator, other) if column and other else None

    def _column(self, node: Node) -> Column | None:
        match node:
            case Field((name,)) if self._schema.get_field_index(name) >= 0:
                return Column(self._schema.field(name), nan_is_greatest=False)
        return None


def _test(function: str, column: Column, options: dict[str, pa.Scalar]) -> Condition | None:
    """Translates a function call on one column, or returns ``None`` if the server cannot evaluate it."""

    def option(name: str) -> object:
        return options[name].as_py() if name in options else None

    if function == "is_valid":
        return negation(column.is_null())
    if function == "is_null":
        return any_of(column.is_null(), column.is_nan()) if option("nan_is_null") else column.is_null()
    if function == "is_nan":
        return column.is_nan()
    if function == "is_in" and option("null_matching_behavior") == _MATCH_NULLS:
        return column.is_in_matching_null(options["value_set"].values)
    if function == "is_in" and option("null_matching_behavior") == _SKIP_NULLS:
        return all_of(negation(column.is_null()), column.is_in(options["value_set"].values))
    if function in _TEXT_FUNCTIONS and option("ignore_case") is False:
        try:
            return column.has_text(_TEXT_FUNCTIONS[function], options["pattern"].cast(pa.string()).as_py())
        except (pa.ArrowInvalid, UnicodeError):
            return None
    return None
