"""Compares results of thousands of rows with DuckDB's, column by column."""

import collections
import decimal
import functools

from beside_duckdb import plain


def plain_column(column):
    """Returns `plain` of each value. It skips the types that `plain` leaves alone, and converts each distinct number once."""
    values = column.to_pylist()
    kinds = set(map(type, values))
    if any(issubclass(kind, dict | list | tuple) for kind in kinds):
        return map(plain, values)
    return map(functools.cache(plain), values) if kinds & {float, decimal.Decimal} else values


def check_long(both, sql, ordered=False):
    """Asserts what `Pair.check` does. A failure shows only the first rows that differ."""
    results = both.table(sql), both.duck.sql(sql).to_arrow_table()
    rows = (zip(*map(plain_column, result.columns), strict=True) for result in results)
    ours, right = (collections.Counter(enumerate(each) if ordered else each) for each in rows)
    assert ours.items() == right.items(), f"{sql}\nunexpected: {list(ours - right)[:5]}\nmissing: {list(right - ours)[:5]}"
