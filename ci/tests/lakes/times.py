"""INT96, intervals, and literals of time."""

from datetime import date, datetime, timedelta

import pyarrow as pa
from writers import by_duckdb, like_spark

from .parts import FIRST_DAY, LAST_DAY, MORNING, Ask, alone, column, extremes, ids, lake, of, sql, values


@lake
def int96():
    moments = [FIRST_DAY, datetime(1582, 10, 4), datetime(1969, 12, 31, 23, 59, 59, 999_999), MORNING, LAST_DAY, None]
    files = {"0.parquet": column(moments[:3], like_spark), "1.parquet": column(moments[3:], like_spark, 4, use_dictionary=False)}
    return (
        files,
        values(*moments, kind=pa.timestamp("us")),
        ids(5, where="v > TIMESTAMP '9999-12-31'"),
        ids(1, 2, where="v < '1600-01-01'"),
        ids(4, 5, where="v > DATE '2000-01-01'"),
        ids(5, where="CAST(v AS DATE) = '9999-12-31'"),
        extremes(FIRST_DAY, LAST_DAY),
    )


@lake
def int96_with_an_arrow_schema():
    files = alone(column(of(pa.timestamp("us", "UTC"), LAST_DAY), use_deprecated_int96_timestamps=True))
    return files, sql("SELECT date_part('year', v) FROM {t}", (9999,))


@lake
def nested_int96():
    file = like_spark(
        {"id": [1], "v": [{"n": 1, "until": LAST_DAY}], "l": [[FIRST_DAY, None]], "m": of(pa.map_(pa.string(), pa.timestamp("us")), [("a", LAST_DAY)])}
    )
    return alone(file), Ask([(1, {"n": 1, "until": LAST_DAY}, [FIRST_DAY, None], [("a", LAST_DAY)])]), ids(1, where="v['until'] > TIMESTAMP '9000-01-01'")


@lake
def intervals():
    span, month = pa.MonthDayNano([14, 3, 4_000_000_000]), pa.MonthDayNano([1, 0, 0])
    rows = "(VALUES (1, INTERVAL '14 months 3 days 4 seconds'), (2, INTERVAL 1 MONTH), (3, NULL)) t(id, v)"
    files = alone(by_duckdb(f"SELECT id, v, [v] AS l, {{'every': v}} AS s FROM {rows}"))
    return (
        files,
        values(span, month, None),
        values([span], [month], [None], of="l"),
        values(*({"every": each} for each in (span, month, None)), of="s"),
        ids(2, where="v = INTERVAL '1 month'"),
        ids(1, where="DATE '2024-01-01' + v > DATE '2025-01-01'"),
    )


@lake
def literals_finer_than_their_column():
    files = alone(column(of(pa.timestamp("ms"), MORNING, MORNING + timedelta(milliseconds=1), None), row_group_size=1))
    between, exact = "'2024-02-29 08:15:00.0005'", "'2024-02-29 08:15:00.001'"
    answers = {
        "v = {}": [],
        "v <> {}": [1, 2],
        "v < {}": [1],
        "v <= {}": [1],
        "v > {}": [2],
        "v >= {}": [2],
        "{} > v": [1],
        "v IS DISTINCT FROM {}": [1, 2, 3],
        f"v IN ({{}}, TIMESTAMP {exact})": [2],
        f"v BETWEEN {{}} AND {exact}": [2],
        f"v NOT IN ({{}}, {exact})": [1],
    }
    asks = [ids(*found, where=test.format(literal)) for test, found in answers.items() for literal in (between, f"TIMESTAMP {between}")]
    return files, *asks, ids(2, where=f"v >= CAST({between} AS TIMESTAMP)"), ids(2, where=f"v >= to_timestamp({between})")


@lake
def fine_literals_before_1970():
    files = alone(column(of(pa.timestamp("ms", "UTC"), -1, 0)))
    return files, ids(1, where="v <= '1969-12-31T23:59:59.9995Z'"), ids(2, where="v > TIMESTAMP '1969-12-31 23:59:59.9995'")


@lake
def literals_finer_than_times():
    files = alone(column(of(pa.time32("ms"), 1_000, 1_001)))
    return files, ids(1, where="v < '00:00:01.0004'"), ids(2, where="v >= TIME '00:00:01.0004'"), ids(1, where="v = TIME '00:00:01'")


@lake
def far_dates_in_expressions():
    files = alone(like_spark({"id": [1, 2], "v": [MORNING, LAST_DAY], "day": [date(2024, 3, 1), date(9999, 12, 31)]}))
    later = datetime(2030, 1, 1)
    return (
        files,
        ids(2, where="v > day"),
        ids(2, where="day > now() + INTERVAL '100 years'"),
        ids(2, where="coalesce(v, now()) > '9000-01-01'"),
        sql("SELECT CAST(v AS TIMESTAMP(6)) FROM {t}", (MORNING,), (LAST_DAY,)),
        sql(f"SELECT least(v, TIMESTAMP '{later}') FROM {{t}}", (MORNING,), (later,)),
        sql(f"SELECT CASE WHEN id = 1 THEN TIMESTAMP '{later}' ELSE v END FROM {{t}}", (later,), (LAST_DAY,)),
        sql(f"SELECT v - TIMESTAMP '{later}' FROM {{t}}", (MORNING - later,), (LAST_DAY - later,)),
        sql(f"SELECT v FROM {{t}} UNION ALL SELECT TIMESTAMP '{later}'", (MORNING,), (LAST_DAY,), (later,)),
    )


def far_literals(kind, *moments):
    everything = range(1, len(moments) + 1)
    tests = [
        "v <= TIMESTAMP '9999-12-31'",
        "v <= '9999-12-31'",
        "v <= DATE '9999-12-31'",
        "v BETWEEN TIMESTAMP '0001-01-01' AND TIMESTAMP '9999-12-31 23:59:59'",
        "v <= CAST('9999-12-31' AS TIMESTAMP)",
        "v <= TIMESTAMP WITH TIME ZONE '9999-12-31 00:00:00+00'",
        "coalesce(v, TIMESTAMP '9999-12-31') > TIMESTAMP '2000-01-01'",
        "v > TIMESTAMP '2000-01-01 00:00:00'",
    ]
    return alone(column(of(kind, *moments))), *(ids(*everything, where=test) for test in tests)


@lake
def far_literals_and_microseconds():
    files, *asks = far_literals(pa.timestamp("us"), MORNING, datetime(9999, 12, 31))
    return (
        files,
        *asks,
        ids(2, where="v IN (TIMESTAMP '9999-12-31', TIMESTAMP '2000-01-01')"),
        ids(2, where="v > now() + INTERVAL '100 years'"),
        sql("SELECT TIMESTAMP '9999-12-31 23:59:59.999999' FROM {t} WHERE id = 1", (LAST_DAY,)),
    )


@lake
def far_literals_and_instants():
    return far_literals(pa.timestamp("ms", "UTC"), MORNING, datetime(9999, 12, 31))


@lake
def far_literals_and_nanoseconds():
    files, *asks = far_literals(pa.timestamp("ns"), MORNING)
    return files, *(ask for ask in asks if "coalesce" not in ask.filter), ids(where="v = TIMESTAMP '9999-12-31'")
