"""`to_pandas` rounds no integer, and keeps pyarrow's types wherever they are exact."""

import pathlib
from typing import Any

import flightcache
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from flightcache._pandas import to_pandas

ODD = 2**53 + 1


def test_scans_and_statements(cache: flightcache.Cache, files: pathlib.Path) -> None:
    path = files / "pandas_integers.parquet"
    pq.write_table(pa.table({"large": [ODD, None], "small": [1, None], "full": [ODD, 1]}), path, row_group_size=1)
    expected = pd.DataFrame({"large": pd.array([ODD, None], "Int64"), "small": [1.0, None], "full": [ODD, 1]})
    sql = f"SELECT * FROM 'file://{path}' ORDER BY small NULLS LAST"
    for rows in (cache.scan(f"file://{path}"), cache.sql(sql), cache.query(sql)):
        pd.testing.assert_frame_equal(rows.to_pandas(), expected, check_exact=True)


@pytest.mark.parametrize("value", [0, 2**53, ODD, -ODD, 2**53 + 2, 2**54 + 2, 2**63 - 1, -(2**63), 2**63, 2**64 - 2048, 2**64 - 1])
def test_a_column_is_nullable_only_if_a_float_differs(value: int) -> None:
    nullable = "Int64" if value < 2**63 else "UInt64"
    column = to_pandas(pa.table({"a": pa.chunked_array([[value, 0], [None]], nullable.lower())}))["a"]
    assert column.dtype == ("float64" if float(value) == value else nullable)
    assert int(column[0]) == value and pd.isna(column[2])


@pytest.mark.parametrize(
    ("data_type", "rows", "path"),
    [
        (pa.list_(pa.int64()), [[ODD], [None]], [0]),
        (pa.large_list(pa.list_(pa.uint64())), [[[ODD, None]], []], [0, 0]),
        (pa.list_(pa.int64(), 1), [[ODD], None], [0]),
        (pa.struct({"a": pa.int64()}), [{"a": ODD}, {"a": None}], ["a"]),
        (pa.map_(pa.string(), pa.int64()), [[("a", ODD), ("b", None)], None], [0, 1]),
    ],
)
def test_nested_integers(data_type: pa.DataType, rows: list[Any], path: list[Any]) -> None:
    table = pa.table({"a": pa.array([None, *rows], data_type)})
    value = to_pandas(table.slice(1))["a"][0]
    for step in path:
        value = value[step]
    assert int(value) == ODD
    assert to_pandas(table.schema.empty_table()).empty


def test_other_columns_keep_their_types(table: pa.Table) -> None:
    table = table.slice(0, 20).append_column("items", [[[1, None]] * 20]).append_column("nulls", pa.nulls(20, pa.int64()))
    assert repr(to_pandas(table).to_dict()) == repr(table.to_pandas().to_dict())


@pytest.mark.parametrize("index", [["key"], ["word", "key"]])
def test_an_index_and_the_types_that_pandas_stored(index: list[str]) -> None:
    columns = {"key": pd.array([ODD, None], "Int64"), "word": ["a", "b"], "arrow": pd.array([ODD, None], "int64[pyarrow]")}
    frame = pd.DataFrame(columns).set_index(index)
    table = pa.table(frame).append_column("last", [[None, ODD]])
    pd.testing.assert_frame_equal(to_pandas(table), frame.assign(last=pd.array([None, ODD], "Int64")), check_exact=True)


def test_columns_of_one_name() -> None:
    frame = to_pandas(pa.table([[1, None], [ODD, None]], names=["a", "a"]))
    assert list(frame.dtypes) == ["float64", "Int64"] and frame.iloc[0, 1] == ODD
