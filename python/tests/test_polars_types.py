"""`scan_polars` gives the rows of `polars.scan_parquet` for the types that polars writes."""

import datetime
import decimal
import math
import operator
import pathlib
from collections.abc import Callable, Iterator
from typing import Any

import flightcache
import polars as pl
import pytest
from flightcache._remote import RemoteTable
from polars.testing import assert_frame_equal

LEVELS = ["low", "mid;é", "high"]
LEVEL = pl.Enum([*LEVELS, "unused"])
TIMES = [datetime.datetime(1969, 12, 31, 23, 59, 59, 999_000), datetime.datetime(2024, 7, 1), datetime.datetime(2200, 1, 1)]
COLUMNS: dict[str, tuple[Any, list[Any]]] = {
    "enum": (LEVEL, LEVELS),
    "wide_enum": (pl.Enum([str(number) for number in range(300)]), ["9", "10", "299"]),
    "enum_list": (pl.List(LEVEL), [["high", None], ["low"], []]),
    "enum_array": (pl.Array(LEVEL, 2), [[level, None] for level in LEVELS]),
    "enum_struct": (pl.Struct({"a": LEVEL, "b": pl.List(LEVEL)}), [{"a": level, "b": LEVELS} for level in LEVELS]),
    "enum_deep": (pl.Struct({"a": pl.Struct({"b": pl.Array(pl.Struct({"c": LEVEL}), 1)})}), [{"a": {"b": [{"c": "low"}]}}, {"a": {"b": None}}, {"a": None}]),
    "enum_map": (pl.Map(LEVEL, LEVEL), [{level: level} for level in LEVELS]),
    "enum_extension": (pl.Extension("test.level", LEVEL), LEVELS),
    "extension": (pl.Extension("test.number", pl.Int64, "metres"), [3, 2, 1]),
    "categorical": (pl.Categorical, LEVELS),
    "string": (pl.String, ["é", "", "Z"]),
    "binary": (pl.Binary, [b"\xff", b"\x00", b""]),
    "boolean": (pl.Boolean, [True, False, True]),
    "null": (pl.Null, [None] * 3),
    "decimal": (pl.Decimal(38, 2), [decimal.Decimal(text) for text in ("-1e35", "0.01", "1e35")]),
    "narrow_decimal": (pl.Decimal(5, 2), [decimal.Decimal(text) for text in ("-1.5", "0.01", "999")]),
    "date": (pl.Date, [time.date() for time in TIMES]),
    "time": (pl.Time, [time.time() for time in TIMES]),
    "zoned": (pl.Datetime("us", "Asia/Kolkata"), TIMES),
    "matrix": (pl.Array(pl.Int8, (2, 1)), [[[1], [2]], [[None], [0]], [[3], [4]]]),
    "map": (pl.Map(pl.String, pl.Int64), [{"b": 1, "a": None}, {}, {"c": 2}]),
    "null_list": (pl.List(pl.Null), [[None], [], [None, None]]),
    **{f"datetime_{unit}": (pl.Datetime(unit), TIMES) for unit in pl.datatypes.DTYPE_TEMPORAL_UNITS},
    **{f"duration_{unit}": (pl.Duration(unit), [time - TIMES[1] for time in TIMES]) for unit in pl.datatypes.DTYPE_TEMPORAL_UNITS},
    **{f"float{bits}": (getattr(pl, f"Float{bits}"), [math.nan, -0.0, -1.5]) for bits in (16, 32, 64)},
    **{f"int{bits}": (getattr(pl, f"Int{bits}"), [2 ** (bits - 1) - 1, -1, -(2 ** (bits - 1))]) for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": (getattr(pl, f"UInt{bits}"), [2**bits - 1, 2 ** (bits - 1), 0]) for bits in (8, 16, 32, 64)},
}
COMPARISONS = [operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge]
Frames = tuple[pl.LazyFrame, pl.LazyFrame]


@pytest.fixture(scope="module")
def frames(cache: flightcache.Cache, files: pathlib.Path) -> Frames:
    """Returns our frame and that of polars, over two files."""
    folder = files / "polars_types"
    folder.mkdir()
    frame = pl.DataFrame([pl.Series(name, [*values, None], dtype) for name, (dtype, values) in COLUMNS.items()]).with_row_index("id")
    for number, part in enumerate(frame.iter_slices(2)):
        part.write_parquet(folder / f"{number}.parquet")
    return cache.scan_polars(f"file://{folder}/"), pl.scan_parquet(folder)


def assert_same(frames: Frames, query: Callable[[pl.LazyFrame], pl.LazyFrame]) -> None:
    """A categorical column is ordered as its strings are, so it keeps the released type `String`."""
    ours, theirs = frames
    assert_frame_equal(query(ours).collect(), query(theirs).collect().cast({pl.Categorical: pl.String}), check_exact=True)


@pytest.mark.quick("enum*", "categorical")
@pytest.mark.parametrize("name", sorted(COLUMNS))
def test_rows_filters_and_order(frames: Frames, name: str) -> None:
    column = pl.col(name)
    dtype, values = COLUMNS[name]
    assert_same(frames, lambda frame: frame.select(name))
    assert_same(frames, lambda frame: frame.sort(name, "id").select("id"))
    filters = [column.is_null()]
    if not dtype.is_nested() and not isinstance(dtype, pl.Extension) and dtype != pl.Null:
        filters += [compare(column, pl.lit(values[1], dtype)) for compare in (operator.eq, operator.gt)]
    for condition in filters:
        assert_same(frames, lambda frame, condition=condition: frame.filter(condition).select("id", name))  # type: ignore[misc]


def test_the_server_filters_an_enum_in_its_declared_order(frames: Frames, monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[int] = []
    batches = RemoteTable.batches

    def counted(*arguments: Any) -> Iterator[Any]:
        for batch in batches(*arguments):
            received.append(batch.num_rows)
            yield batch

    monkeypatch.setattr(RemoteTable, "batches", counted)
    level = pl.col("enum")
    filters = [compare(level, value) for compare in COMPARISONS for value in LEVELS[:2]]
    filters += [~(level < "low"), pl.lit("high") > level, level.is_in(["high", "low"]), level.is_between(pl.lit("mid;é"), pl.lit("high"))]
    for condition in filters:
        received.clear()
        ours, theirs = (frame.filter(condition).select("id").collect() for frame in frames)
        assert ours.equals(theirs) and sum(received) == len(theirs), condition
    assert_same(frames, lambda frame: frame.select(least=level.min(), greatest=level.max()))


def test_a_table_that_polars_partitioned_by_an_enum(cache: flightcache.Cache, files: pathlib.Path) -> None:
    folder = files / "polars_partitions"
    pl.DataFrame({"id": range(3), "level": pl.Series(LEVELS, dtype=LEVEL)}).write_parquet(folder, partition_by="level")
    assert_same((cache.scan_polars(f"file://{folder}/"), pl.scan_parquet(folder)), lambda frame: frame.filter(pl.col("level") > "low").sort("level"))


def test_an_unknown_category_is_an_error(cache: flightcache.Cache, files: pathlib.Path) -> None:
    path = files / "polars_overwritten.parquet"
    pl.DataFrame({"a": LEVELS, "b": [LEVELS] * 3}, {"a": LEVEL, "b": pl.List(LEVEL)}).write_parquet(path)
    frame = cache.scan_polars(f"file://{path}")
    pl.DataFrame({"a": ["new"], "b": [["new"]]}).write_parquet(path)
    for name in "ab":
        with pytest.raises((flightcache.Changed, pl.exceptions.ComputeError), match="enums that it was opened with"):
            frame.select(name).collect()


@pytest.mark.parametrize("dtype", [pl.Int128, pl.UInt128])
def test_128_bits_fail_only_the_queries_that_use_them(cache: flightcache.Cache, files: pathlib.Path, dtype: Any) -> None:
    path = files / f"polars_{dtype}.parquet"
    pl.DataFrame({"wide": [1, 2, 2**100], "level": LEVELS}, {"wide": dtype, "level": LEVEL}).write_parquet(path)
    ours = cache.scan_polars(f"file://{path}")
    assert ours.collect_schema().names() == ["wide", "level"]
    assert_same((ours, pl.scan_parquet(path)), lambda frame: frame.select("level").sort("level"))
    assert ours.select(pl.len()).collect().item() == 3
    wide = pl.col("wide")
    for query in (ours, ours.filter(wide > 1).select("level"), ours.filter(wide.is_not_null()).select("level"), ours.select(wide.max())):
        with pytest.raises((flightcache.Error, pl.exceptions.ComputeError), match="not supported"):
            query.collect()
