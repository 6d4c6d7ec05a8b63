"""Types that differ between files."""

from datetime import UTC, date, time, timedelta
from decimal import Decimal

import pyarrow as pa
from writers import by_duckdb, by_pandas, by_polars, by_pyarrow, like_spark

from .parts import FIRST_DAY, LAST_DAY, MORNING, Ask, column, decimals, drifting, extremes, ids, lake, of, refused, row, sql, values, without_common_type


@lake
def four_writers():
    def trip(number):
        return {"id": [number], "v": [f"stop {number}"], "at": [MORNING], "tags": [["a", None]], "fare": decimals(6, 2, "9.50"), "to": [{"zone": "x"}]}

    files = {f"{number}.parquet": write(trip(number)) for number, write in enumerate([by_pandas, by_duckdb, by_polars, by_pyarrow, like_spark], 1)}
    rows = [(number, f"stop {number}", MORNING, ["a", None], Decimal("9.50"), {"zone": "x"}) for number in range(1, 6)]
    return (
        files,
        Ask(rows),
        ids(2, 3, where="v IN ('stop 2', 'stop 3') AND fare = 9.5 AND \"at\" = '2024-02-29 08:15:00'"),
        ids(3, where="v LIKE '%3'"),
        ids(1, 2, 3, 4, 5, where="array_has(tags, 'a') AND \"to\"['zone'] = 'x'"),
        extremes("stop 1", "stop 5"),
    )


@lake
def kinds_of_strings():
    files = drifting(of(pa.string_view(), "a view of some length"), of(pa.large_string(), "b"), pa.array(["c", None]).dictionary_encode(), of(pa.string(), "é"))
    return (
        files,
        values("a view of some length", "b", "c", None, "é"),
        ids(2, 3, 5, where="v > 'az'"),
        ids(1, where="v LIKE '%view%'"),
        ids(2, where="upper(v) = 'B'"),
        ids(1, 5, where="v NOT IN ('b', 'c')"),
        extremes("a view of some length", "é"),
    )


@lake
def text_beside_bytes():
    return drifting(of(pa.binary(), b"\xff"), of(pa.string(), "ok"), of(pa.binary(2), b"ab")), values(b"\xff", b"ok", b"ab"), ids(2, where="v = 'ok'")


@lake
def integer_widths():
    files = drifting(of(pa.int8(), -128, 127), of(pa.uint32(), 2**32 - 1), of(pa.int16(), 300, None))
    return (
        files,
        values(-128, 127, 2**32 - 1, 300, None, kind=pa.int64()),
        ids(4, where="v = 300"),
        ids(1, 2, 4, where="v < 1000"),
        ids(2, 3, 4, where="v > -1"),
        ids(1, 2, 3, where="v <> 300"),
        ids(2, 3, where="v IN (127, 4294967295, 383)"),
        ids(2, 3, where="v + v IN (254, 8589934590)"),
        ids(1, where="-v = 128"),
        ids(2, where="v BETWEEN 126.5 AND 127.5"),
        ids(1, 3, where="v NOT IN (127, 300)"),
        extremes(-128, 2**32 - 1),
        sql("SELECT sum(v) FROM {t}", (2**32 + 298,)),
    )


@lake
def signed_beside_unsigned():
    files = drifting(of(pa.int64(), -(2**63)), of(pa.uint64(), 2**64 - 1, 2**64 - 2))
    return files, values(-(2**63), 2**64 - 1, 2**64 - 2), ids(2, where="v = 18446744073709551615"), ids(1, where="v < 0"), extremes(-(2**63), 2**64 - 1)


@lake
def integers_beside_doubles():
    files = drifting(of(pa.int64(), 3, 2**53), of(pa.float64(), 3.5, None), of(pa.int32(), 4))
    return (
        files,
        values(3.0, 2.0**53, 3.5, None, 4.0, kind=pa.float64()),
        ids(1, where="v < 3.5"),
        ids(1, where="v::DOUBLE / 2 = 1.5"),
        ids(2, 3, 5, where="v > 3.25"),
        ids(2, where="v = 9007199254740992.0"),
        ids(5, where="CAST(v::DOUBLE AS VARCHAR) = '4.0'"),
        extremes(3.0, 2.0**53),
    )


@lake
def float_widths():
    tenth = of(pa.float32(), 0.1)[0].as_py()
    files = drifting(of(pa.float32(), 0.1), of(pa.float64(), 0.1, 1e300), of(pa.float32(), 0.5).cast(pa.float16()))
    return files, values(tenth, 0.1, 1e300, 0.5), ids(2, where="v = 0.1"), ids(1, 3, 4, where="v > 0.1"), ids(1, 2, 4, where="v < 1e200")


@lake
def decimal_widths():
    files = drifting(decimals(4, 2, "99.99"), decimals(12, 4, "0.0001", "99.9901"), of(pa.int32(), 2**31 - 1), decimals(38, 0, "9" * 38))
    expected = [Decimal(text) for text in ("99.99", "0.0001", "99.9901", 2**31 - 1, "9" * 38)]
    return (
        files,
        values(*expected),
        ids(3, 4, 5, where="v > CAST('99.99' AS DECIMAL(4, 2))"),
        ids(1, 2, where="v < CAST('99.9901' AS DECIMAL(6, 4))"),
        ids(1, where="v = 99.99"),
        extremes(expected[1], expected[4]),
    )


@lake
def timestamp_units():
    later = MORNING + timedelta(microseconds=1)
    files = drifting(of(pa.timestamp("ms"), MORNING), of(pa.timestamp("us"), later), of(pa.timestamp("ns"), MORNING), of(pa.timestamp("s"), MORNING))
    return (
        files,
        values(MORNING, later, MORNING, MORNING),
        ids(2, where="v > '2024-02-29 08:15:00'"),
        ids(1, 3, 4, where="v < TIMESTAMP '2024-02-29 08:15:00.000001'"),
        ids(1, 2, 3, 4, where="v < TIMESTAMP '9999-12-31'"),
        ids(where="v = TIMESTAMP '2024-02-29 08:15:00.000000001'"),
        extremes(MORNING, later),
    )


@lake
def far_dates_beside_nanoseconds():
    files = drifting(of(pa.timestamp("ns"), MORNING), of(pa.timestamp("us"), LAST_DAY)) | {"2.parquet": column([FIRST_DAY], like_spark, 3)}
    return files, values(MORNING, LAST_DAY, FIRST_DAY), ids(2, where="v > '3000-01-01'"), ids(1, 2, where="v > '1000-01-01'"), extremes(FIRST_DAY, LAST_DAY)


@lake
def nanoseconds_beside_int96():
    files = drifting(of(pa.timestamp("ns"), 1_700_000_000_123_456_789)) | {"1.parquet": column([MORNING], like_spark, 2)}
    return files, ids(2, where="v > '2024-01-01'"), sql("SELECT date_part('year', v) FROM {t}", (2023,), (2024,))


@lake
def spellings_of_utc():
    instant = MORNING.replace(tzinfo=UTC)
    files = drifting(*(of(pa.timestamp(unit, zone), instant) for unit, zone in [("us", "+00:00"), ("ms", "UTC"), ("ns", "Etc/UTC"), ("us", "GMT")]))
    return files, values(*[instant] * 4), ids(1, 2, 3, 4, where="v = '2024-02-29T09:15:00+01:00'"), ids(1, 2, 3, 4, where="date_part('hour', v) = 8")


@lake
def times_and_durations():
    files = {
        "0.parquet": row(1, v=of(pa.time32("ms"), time(8, 15)), d=of(pa.duration("s"), 2), day=of(pa.date32(), date(9999, 12, 31))),
        "1.parquet": row(2, v=of(pa.time64("us"), time(8, 15, 0, 1)), d=of(pa.duration("us"), 1), day=of(pa.date64(), date(1, 1, 1))),
    }
    return (
        files,
        values(time(8, 15), time(8, 15, 0, 1)),
        values(timedelta(seconds=2), timedelta(microseconds=1), of="d"),
        values(date(9999, 12, 31), date(1, 1, 1), of="day"),
        ids(2, where="v > TIME '08:15:00'"),
    )


@lake
def kinds_of_lists():
    required = pa.list_(pa.field("array", pa.int16(), nullable=False))
    files = drifting(of(required, [1], []), of(pa.large_list(pa.int64()), [2**40, None], None), of(pa.list_(pa.int32(), 2), [3, 4]), pa.array([[]]))
    files["4.parquet"] = column([[5]], first=7, use_compliant_nested_type=False)
    return (
        files,
        values([1], [], [2**40, None], None, [3, 4], [], [5]),
        ids(5, where="array_has(v, 4)"),
        ids(1, where="v[1] = 1"),
        ids(4, where="v IS NULL"),
        sql("SELECT sum(x) FROM (SELECT unnest(v) AS x FROM {t})", (2**40 + 13,)),
    )


@lake
def lists_of_polars():
    """polars writes large lists. There are enough files for each node of a cluster to own some."""
    files = drifting(*(pa.array([[[number, None], []]]) for number in range(8)), write=by_polars)
    return files, values(*([[number, None], []] for number in range(8))), sql("SELECT v FROM {t} ORDER BY id DESC LIMIT 1", ([[7, None], []],))


@lake
def structs_that_change():
    files = drifting(pa.array([{"a": 1, "b": 2}, None]), pa.array([{"b": 3, "a": 4}]), pa.array([{"B": 5.5, "c": {"d": ["x"]}}]))
    expected = [{"a": 1, "b": 2, "c": None}, None, {"a": 4, "b": 3, "c": None}, {"a": None, "b": 5.5, "c": {"d": ["x"]}}]
    return (
        files,
        values(*expected),
        ids(3, where="v['a'] = 4"),
        ids(3, 4, where="v['b'] > 2.5"),
        ids(2, where="v IS NULL"),
        sql("SELECT sum(v['a']) FROM {t}", (5,)),
    )


@lake
def structs_in_lists_and_maps():
    def file(number, item, write):
        return write({"id": [number], "v": [[item, None]], "m": of(pa.map_(pa.string(), pa.array([item]).type), [("key", item)])})

    old, new = {"a": 1, "b": None}, {"a": 2, "b": "x"}
    files = {"0.parquet": file(1, {"a": 1}, by_pyarrow), "1.parquet": file(2, {"b": "x", "a": 2}, by_duckdb)}
    return files, values([old, None], [new, None]), values([("key", old)], [("key", new)], of="m"), ids(2, where="m['key']['a'] = 2")


@lake
def field_ids_and_nullability():
    def file(number, is_nullable):
        def numbered(name, kind, offset):
            return pa.field(name, kind, is_nullable, {"PARQUET:field_id": str(10 * number + offset)})

        schema = pa.schema([numbered("id", pa.int64(), 0), numbered("v", pa.struct([numbered("l", pa.list_(numbered("element", pa.int64(), 3)), 2)]), 1)])
        return by_pyarrow(pa.table({"id": [number], "v": [{"l": [None if is_nullable else 1]}]}, schema))

    return {"0.parquet": file(1, False), "1.parquet": file(2, True), "2.parquet": row(3)}, values({"l": [1]}, {"l": [None]}, None), ids(3, where="v IS NULL")


@lake
def required_column_that_a_file_lacks():
    schema = pa.schema([pa.field("id", pa.int64(), False), pa.field("v", pa.int64(), False)])
    files = {"0.parquet": by_pyarrow(pa.table({"id": [1], "v": [5]}, schema)), "1.parquet": row(2)}
    return files, values(5, None), ids(2, where="v IS NULL"), sql("SELECT count(v), count(*) FROM {t}", (1, 2))


@lake
def files_without_rows():
    files = drifting(of(pa.string()), of(pa.int64(), 7), pa.nulls(0)) | {"3.parquet": by_duckdb("SELECT 1 AS id, DATE '2024-01-01' AS v WHERE false")}
    return files, values(7, kind=pa.int64()), extremes(7, 7), ids(url="0.parquet"), sql("SELECT count(*), max(id) FROM {t}", (0, None), url="[02].parquet")


@lake
def columns_of_nothing_but_nulls():
    """pandas makes doubles of such a column, and DuckDB integers."""
    files = drifting(of(pa.float64(), None), pa.array(["x"]), pa.nulls(1)) | {"3.parquet": by_duckdb("SELECT 4 AS id, NULL AS v")}
    return files, values(None, "x", None, None), ids(1, 3, 4, where="v IS NULL"), ids(2, where="v LIKE 'x%'"), sql("SELECT count(v) FROM {t}", (1,))


@lake
def numbers_beside_text():
    words = ("Int64", "Utf8", "0.parquet", "1.parquet")
    statements = [Ask(sql=f"SELECT {what} FROM {{t}}", refusal=words) for what in ("sum(v)", "max(v)", "upper(v)", "v + 1", "DISTINCT v")]
    return *without_common_type([1], ["1"], "Int64", "Utf8"), refused(*words, where="v = 1"), refused(*words, where="v LIKE '1%'"), *statements


@lake
def local_time_beside_instants():
    return without_common_type(of(pa.timestamp("us"), MORNING), of(pa.timestamp("us", "UTC"), MORNING), "Timestamp", "UTC")


@lake
def struct_fields_without_a_common_type():
    return without_common_type([{"a": 1}], [{"a": "x"}], "Int64", "Utf8")
