"""Footers whose statistics or offsets mislead."""

import struct
from decimal import Decimal

import pyarrow as pa
import writers
from writers import edited, with_bounds

from .parts import INF, NAN, alone, column, decimals, drifting, extremes, ids, lake, of, sql, values


def every_value(file, *literals):
    """Each value of `v`, in the order of the ids, finds its row."""
    return alone(file), *(ids(number, where=f"v = {literal}") for number, literal in enumerate(literals, 1))


@lake
def deprecated_bounds_of_text():
    file = with_bounds(column(["Aarau", "Zug", "Évian"]), "Évian".encode(), b"Zug", is_deprecated=True)
    return *every_value(file, "'Aarau'", "'Zug'", "'Évian'"), extremes("Aarau", "Évian"), ids(1, where="v LIKE 'Aa%'")


@lake
def deprecated_bounds_that_look_ordered():
    """In signed order, the second byte of "aé" comes before "a"."""
    files = {"0.parquet": with_bounds(column(["aé", "aa", "b"]), "aé".encode(), b"b", is_deprecated=True), "1.parquet": column(["ab"], first=4)}
    return files, ids(2, where="v = 'aa'"), extremes("aa", "b"), sql("SELECT id FROM {t} ORDER BY v LIMIT 1", (2,))


@lake
def deprecated_bounds_of_unsigned_integers():
    file = with_bounds(column(of(pa.uint32(), 1, 5, 2**32 - 1)), struct.pack("<i", -1), struct.pack("<i", 5), is_deprecated=True)
    return *every_value(file, 1, 5, 2**32 - 1), extremes(1, 2**32 - 1)


@lake
def deprecated_bounds_of_decimals():
    file = with_bounds(column(decimals(4, 2, "1.00", "2.00", "3.00")), b"\x00\xc8", b"\x01\x2c", is_deprecated=True)
    return *every_value(file, 1, 2, 3), extremes(Decimal(1), Decimal(3))


@lake
def long_decimals():
    texts = ["1234567890123456.78", "1234567890123456.79", "-1234567890123456789012345678.0123456789", "123456789012345678901234567", "0.1"]
    return *every_value(column(decimals(38, 10, *texts)), *texts), ids(2, 4, where=f"v > {texts[0]}"), ids(1, 5, where=f"v IN ({texts[0]}, 0.1)")


@lake
def decimals_against_short_literals():
    texts = ["12345678.5", "19.99", "4100.07", "-987654.32"]
    return *every_value(column(decimals(12, 2, *texts)), *texts), ids(2, 3, 4, where="v < 12345678.5"), ids(1, 3, where="v BETWEEN 4100.07 AND 12345678.5")


@lake
def bounds_of_an_unknown_order():
    unknown = {writers.COLUMN_ORDERS: (writers.LIST, (writers.STRUCT, [{1: (writers.STRUCT, {})}, {9: (writers.STRUCT, {})}]))}
    return *every_value(with_bounds(column(["a", "B", "Z"]), b"a", b"b", footer=unknown), "'a'", "'B'", "'Z'"), extremes("B", "a")


@lake
def nan_as_a_bound():
    def file(first, least, greatest):
        return with_bounds(column([1.0, NAN, 3.0], first=first), struct.pack("<d", least), struct.pack("<d", greatest))

    files = {"0.parquet": file(1, NAN, NAN), "1.parquet": file(4, 3.0, NAN), "2.parquet": file(7, NAN, 1.0)}
    return files, ids(1, 4, 7, where="v = 1"), ids(3, 6, 9, where="v = 3"), ids(1, 4, 7, where="v < 2"), sql("SELECT min(v) FROM {t}", (1.0,))


@lake
def nan_outside_the_bounds():
    files = drifting([2.0, NAN], [5.0, INF], [2.0, 2.0])
    return (
        files,
        ids(2, 3, 4, where="v <> 2"),
        ids(2, 4, where="v > 9"),
        ids(2, where="isnan(v)"),
        ids(2, where="v = CAST('NaN' AS DOUBLE)"),
        ids(2, 4, where="NOT v <= 5"),
        sql("SELECT id FROM {t} ORDER BY v DESC LIMIT 1", (2,)),
    )


@lake
def bounds_that_were_cut_short():
    return *every_value(with_bounds(column(["abc1", "abc9"]), b"abc", b"abd"), "'abc1'", "'abc9'"), extremes("abc1", "abc9")


@lake
def statistics_without_a_null_count():
    bounds = {writers.MIN_VALUE: (writers.BINARY, struct.pack("<q", 5)), writers.MAX_VALUE: (writers.BINARY, struct.pack("<q", 5))}
    file = edited(column([5, None]), chunk={writers.STATISTICS: (writers.STRUCT, bounds)})
    return alone(file), ids(2, where="v IS NULL"), ids(1, where="v = 5"), values(5, None), sql("SELECT count(v) FROM {t}", (1,))


def by_writer(name):
    return {writers.CREATED_BY: (writers.BINARY, name)}


@lake
def nan_pages_of_old_polars():
    """The first page has a NaN, and is left out of the bounds."""
    file = with_bounds(column([1.0, NAN, 20.0, 30.0]), struct.pack("<d", 20), struct.pack("<d", 30), footer=by_writer(b"Polars"))
    return (
        alone(file) | {"1.parquet": column([5.0, 6.0], first=5)},
        ids(1, 5, 6, where="v < 10"),
        sql("SELECT min(v) FROM {t}", (1.0,)),
        sql("SELECT id FROM {t} ORDER BY v LIMIT 1", (1,)),
        sql("SELECT id FROM {t} JOIN (VALUES (1e0)) AS keys (v) USING (v)", (1,)),
    )


@lake
def null_counts_of_old_polars():
    """Each of two pages counts the NULLs of both, so the chunk seems to have nothing else."""
    bounds = {writers.MIN_VALUE: (writers.BINARY, struct.pack("<q", 5)), writers.MAX_VALUE: (writers.BINARY, struct.pack("<q", 6))}
    statistics = bounds | {writers.NULL_COUNT: (writers.I64, 2 * 4)}
    file = edited(column([5, None, 6, None]), by_writer(b"Polars 1"), {writers.STATISTICS: (writers.STRUCT, statistics)})
    return (
        alone(file) | {"1.parquet": column([9], first=5)},
        ids(1, 3, 5, where="v IS NOT NULL"),
        ids(1, where="v = 5"),
        sql("SELECT count(v) FROM {t}", (3,)),
        extremes(5, 9),
    )


@lake
def wide_decimals_of_old_polars():
    """The bounds of the pages, from -1 to 2 and from 1 to 3, are merged as unsigned bytes."""
    least, greatest = (number.to_bytes(16, "big") for number in (100, 300))
    file = with_bounds(column(decimals(38, 2, "-1.00", "2.00", "1.00", "3.00")), least, greatest, footer=by_writer(b"Polars"))
    return alone(file), ids(1, where="v < 0"), ids(2, 3, 4, where="v > 0"), extremes(Decimal("-1.00"), Decimal("3.00"))


@lake
def signed_bounds_of_old_parquet_mr():
    file = with_bounds(column(["aé", "aa", "b"]), "aé".encode(), b"b", footer=by_writer(b"parquet-mr version 1.9.0 (build 0)"))
    return every_value(file, "'aé'", "'aa'", "'b'")


@lake
def dictionary_offset_without_a_dictionary():
    file = edited(column(["a", "b", "c"], use_dictionary=False, row_group_size=2), chunk={writers.DICTIONARY_PAGE_OFFSET: (writers.I64, 0)})
    return alone(file), values("a", "b", "c"), ids(3, where="v = 'c'")
