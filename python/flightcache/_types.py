"""Replaces Arrow types, for engines that do not support all of them."""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa


def with_leaves(field: pa.Field, replace: Callable[[pa.DataType], pa.DataType]) -> pa.Field:
    """Returns the field with ``replace`` applied to each type that is not a struct, list or map, at any depth."""
    data_type = field.type
    types = pa.types
    if types.is_struct(data_type):
        return field.with_type(pa.struct([with_leaves(child, replace) for child in data_type]))
    if types.is_map(data_type):
        return field.with_type(pa.map_(with_leaves(data_type.key_field, replace), with_leaves(data_type.item_field, replace), data_type.keys_sorted))
    if types.is_list(data_type):
        return field.with_type(pa.list_(with_leaves(data_type.value_field, replace)))
    if types.is_large_list(data_type):
        return field.with_type(pa.large_list(with_leaves(data_type.value_field, replace)))
    if types.is_fixed_size_list(data_type):
        return field.with_type(pa.list_(with_leaves(data_type.value_field, replace), data_type.list_size))
    return field.with_type(replace(data_type))
