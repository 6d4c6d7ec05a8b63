"""`push_down` keeps the results of the session's functions and aggregates, for extreme values too.

The calls are generated from the wire format's lists of functions. The reference is DataFusion over the same rows in memory.
"""

import collections
import contextlib
import decimal
import itertools
import re

import datafusion
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, parquet
from flightcache._push_down import OF_C_LIBRARY

NAN, INF = float("nan"), float("inf")
DAY_US = 86_400_000_000
VALUES = {
    "double": (pa.float64(), [1000.0, NAN, 1e305, -1e305, 5e-324, -0.0, 0.0, INF, -INF, -NAN, 2.5, -0.5, 1e15, 243.0]),
    "single": (pa.float32(), [1000.0, NAN, 3e38, -3e38, 1e-45, -0.0, 0.0, INF, -INF, -NAN, 2.5, -0.5]),
    "big": (pa.int64(), [1000, 2**63 - 1, -(2**63), 0, -1, 2**53 + 1, 65, 253_402_300_799]),
    "tiny": (pa.int8(), [-128, 127, 0, 1, 12]),
    "unsigned": (pa.uint64(), [2**64 - 1, 0, 1000]),
    "money": (pa.decimal128(38, 2), [decimal.Decimal(text) for text in ("1000.00", "9" * 36 + ".99", "-" + "9" * 36 + ".99", "0.00", "-2.50")]),
    "word": (pa.string(), ["", " a a ", "ß", "İi", "🙂a", "a\0", "2024-02-29", "9999-12-31T23:59:59", "x" * 70]),
    "day": (pa.date32(), [0, -1, 2_932_896, -719_162, 19_782]),
    "near": (pa.timestamp("us", "Europe/Zurich"), [0, -1, 1_711_846_800_000_000, 1_729_990_800_000_000, -20_000 * DAY_US]),
    "far": (pa.timestamp("us"), [0, -1, 2_932_897 * DAY_US - 1, -719_162 * DAY_US, 1_700_000_000_000_000]),
    "nanos": (pa.timestamp("ns"), [0, -1, 2**63 - 1, 1 - 2**63]),
    "flag": (pa.bool_(), [True, False]),
    "items": (pa.list_(pa.field("element", pa.int64())), [[1, None], [1, 2], [], [None], [1]]),
    "pair": (pa.struct([("a", pa.float64()), ("b", pa.int64())]), [{"a": NAN, "b": 1}, {"a": None, "b": 2}, {"a": 1.0, "b": None}, {"a": 1.0, "b": 0}]),
}
ROWS = 15
COLUMNS = {name: pa.array(itertools.islice(itertools.cycle([*values, None]), ROWS), data_type) for name, (data_type, values) in VALUES.items()}
TABLE = pa.table({"id": range(ROWS), "part": [row // 2 for row in range(ROWS)], **COLUMNS})

# The constants before and after the column in a call.
SHAPES = [
    "{}", "{0}, {0}", "{}, 10", "{}, -400", "3, {}", "{}, 'a'", "{}, 2, 'a'", "{}, 'a', 2", "{}, 'a', 'b'", "{}, 2, 29",
    "'month', {}", "'day', {}", "'epoch', {}", "INTERVAL '1 hour', {}", "INTERVAL '1 month', {}, TIMESTAMP '2100-01-01'",
]
# These functions would allocate as many bytes as a number in their second argument says.
REPEATING = {"lpad", "repeat", "rpad"}
CORRECTED = {"date_bin", "date_trunc", "get_field", "log", "max", "min", "round", "trunc"}
OPERATORS = ["{0} = {0}", "{0} > 0", "{0} <= 0", "{0} = 0", "{0} IN (0, 1, 2, 1000)", "-{0}", "{0} + {0}", "{0} * {0}", "{0} / 3", "{0} % 3",
             "CAST({0} AS VARCHAR)", "TRY_CAST({0} AS INT)", "TRY_CAST({0} AS DATE)", "{0} ILIKE 'i%'", "{0} IS DISTINCT FROM -{0}"]


def listed(path, *constants):
    """Returns the names in some arrays of a Rust file, as cases. Those that the server does not correct belong to the long suites."""
    source = (ROOT / "flight-proto/src" / path).read_text()
    names = [name for constant in constants for name in re.findall(r'"(\w+)"', re.search(rf"const {constant}: .*?= \[(.*?)\];", source, re.DOTALL)[1])]
    return [pytest.param(name, marks=() if name in CORRECTED else pytest.mark.slow) for name in names]


@pytest.fixture(scope="module")
def sessions(s3, cache):
    config = datafusion.SessionConfig().with_target_partitions(1)
    plain, ours = datafusion.SessionContext(config), datafusion.SessionContext(config)
    # Parquet stores nothing under a NULL struct, where DataFusion would find the placeholders of pyarrow's builder.
    plain.from_arrow(pq.read_table(pa.BufferReader(parquet(TABLE))), "t")
    ours.register_table("t", cache.table(s3.put("push_down/extremes.parquet", parquet(TABLE))))
    return plain, ours


def cells(df):
    """Returns a result's types and its rows in any order. Times are compared as numbers, because Python lacks the distant ones."""
    table = df.to_arrow_table()
    as_numbers = [column.cast(f"int{column.type.bit_width}") if pa.types.is_temporal(column.type) else column for column in table.columns]
    return table.schema.types, collections.Counter(map(repr, zip(*(column.to_pylist() for column in as_numbers), strict=True)))


def outcome(ctx, text):
    """Returns the cells of a statement, or `None` if it fails or panics."""
    try:
        return cells(ctx.sql(text))
    except KeyboardInterrupt:
        raise
    except BaseException:
        return None


def accepted(plain, calls):
    """Yields the calls that DataFusion accepts. Leaves out those that only cast a column to the type of another column."""
    for call in calls:
        with contextlib.suppress(Exception):
            plan = plain.sql(f"SELECT {call} FROM t").optimized_logical_plan().display_indent()
            if "CAST" in call or not re.search(r"CAST\(t\.(?!tiny AS Int32)\w+ AS (Utf8|Int)", plan):
                yield call


def differences(cache, sessions, statements):
    """Returns the statements whose results change, and the number of statements that a scan computes."""
    plain, ours = sessions
    different, pushed_count = [], 0
    for text in statements:
        if (expected := outcome(plain, text)) is None:
            continue
        pushed = cache.push_down(ours, ours.sql(text))
        pushed_count += "aggregate=" in pushed.execution_plan().display_indent()
        try:
            found = cells(pushed)
        except Exception as error:
            found = error
        if found != expected:
            different.append(f"{text}: {found}, not {expected}")
    return different, pushed_count


def statements_of(plain, call):
    """Yields statements in which a scan computes a call as a key and in a filter, for all rows for which the call succeeds."""
    if outcome(plain, f"SELECT {call} FROM t") is None:
        good = ", ".join(str(row) for row in range(ROWS) if outcome(plain, f"SELECT {call} FROM t WHERE id = {row}"))
        yield f"SELECT id, {call}, count(*) FROM t WHERE id IN ({good}) GROUP BY 1, 2"
    else:
        yield f"SELECT id, {call}, count(*) FROM t GROUP BY 1, 2"
        yield f"SELECT id FROM t WHERE ({call}) >= (SELECT {call} FROM t WHERE id = 0) OR ({call}) IS NULL"


@pytest.mark.parametrize("function", listed("predicate.rs", "FUNCTIONS", "LATER_FUNCTIONS"))
@pytest.mark.quick("date_trunc", "round", "date_bin", "get_field")
def test_a_function_has_the_sessions_results(cache, sessions, function):
    shapes = [shape for shape in SHAPES if function not in REPEATING or shape.startswith("{}")]
    calls = accepted(sessions[0], (f"{function}({shape.format(column)})" for shape in shapes for column in VALUES))
    different, pushed_count = differences(cache, sessions, (text for call in calls for text in statements_of(sessions[0], call)))
    assert different == []
    assert pushed_count > 0 or function in OF_C_LIBRARY


@pytest.mark.slow
@pytest.mark.parametrize("operator", OPERATORS)
def test_an_operator_has_the_sessions_results(cache, sessions, operator):
    calls = list(accepted(sessions[0], map(operator.format, VALUES)))
    statements = [text for call in calls for text in statements_of(sessions[0], call)] + [f"SELECT id FROM t WHERE {call}" for call in calls]
    different, pushed_count = differences(cache, sessions, statements)
    assert different == [] and pushed_count > 0


@pytest.mark.parametrize("aggregate", listed("aggregation.rs", "AGGREGATES", "LATER_AGGREGATES"))
@pytest.mark.quick("max")
def test_an_aggregate_has_the_sessions_results(cache, sessions, aggregate):
    if aggregate.startswith("covar"):
        # DataFusion turns an infinite covariance into NaN whenever it merges partial results, as it does with two partitions.
        sessions = (datafusion.SessionContext(datafusion.SessionConfig().with_target_partitions(2)), sessions[1])
        sessions[0].from_arrow(TABLE, "t")
    calls = accepted(sessions[0], (f"{aggregate}({shape.format(column)})" for shape in ("{}", "DISTINCT {}", "{}, id", "{}, 0.5") for column in VALUES))
    # The server adds integers exactly, where DataFusion rounds each to a double. Sums of floats may differ in rounding anyway.
    calls = (call for call in calls if call not in ("avg(big)", "avg(unsigned)"))
    forms = ("SELECT {} FROM t WHERE id >= 0", "SELECT part, {} FROM t GROUP BY 1", "SELECT {} FILTER (WHERE id IN (0, 1, 10)) FROM t")
    different, pushed_count = differences(cache, sessions, (form.format(call) for call in calls for form in forms))
    assert different == [] and pushed_count > 0


@pytest.mark.parametrize("text", [
    "SELECT id FROM t WHERE log(double) = 3",
    *(f"SELECT id FROM t WHERE {name}(double) > 0" for name in ("acos", "acosh", "asin", "atanh", "cos", "cot", "exp", "ln", "sin", "tan")),
    "SELECT id FROM t WHERE round(double, 10) = 1e305",
    "SELECT id FROM t WHERE round(double, 10) > 1e306",
    "SELECT id FROM t WHERE trunc(double, 10) > 1e306",
    "SELECT id FROM t WHERE date_bin(INTERVAL '1 hour', far) IS NULL",
    "SELECT id FROM t WHERE date_bin(INTERVAL '1 hour', far) > '2000-01-01'",
    "SELECT id FROM t ORDER BY date_bin(INTERVAL '1 hour', far) NULLS FIRST, id LIMIT 3",
    "SELECT id FROM t ORDER BY double, id LIMIT 2",
    "SELECT id FROM t ORDER BY double DESC NULLS LAST, id LIMIT 2",
    "SELECT double, count(*) FROM t GROUP BY 1",
    "SELECT min(double), max(double) FROM t",
    "SELECT a.part, max(b.double) FROM t a JOIN t b USING (id) GROUP BY 1",
])
def test_filters_and_orders_have_the_sessions_rows(cache, sessions, text):
    plain, ours = sessions
    assert cells(cache.push_down(ours, ours.sql(text))) == cells(plain.sql(text))
