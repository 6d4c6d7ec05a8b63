"""Our sorts, windows, aggregates and joins have DuckDB's rows: in a server's plans, on one node and on three.

The property tests of sql/operators cover their algorithms, also with little memory.
The generated statements of test_oracle.py go through the same operators, with tables of a few rows.
"""

import contextlib
import decimal
import random

import numpy as np
import pyarrow as pa
import pytest
from beside_duckdb import pair
from long_results import check_long

ROWS = 40_000
# Keys of each kind that the operators pack or order in a way of their own.
KEYS = ["few", "narrow", "sparse", "flag", "day", "seen", "short", "long", "money", "huge", "bytes"]
ORDER_KEYS = [*KEYS, "x", "list"]
FRAMES = [
    "",
    "ROWS UNBOUNDED PRECEDING",
    "ROWS BETWEEN 3 PRECEDING AND 1 FOLLOWING",
    "ROWS BETWEEN 9000 PRECEDING AND 2 PRECEDING",
    "ROWS BETWEEN 2 FOLLOWING AND 5 FOLLOWING",
    "RANGE BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING",
    "ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING",
]
FRAMED = ["count(day)", "sum(narrow)", "sum(money)", "sum(half)", "avg(half)", "min(long)", "max(x)"]
FRAMED += ["first_value(short)", "last_value(seen)", "nth_value(few, 3)"]
UNFRAMED = ["row_number()", "ntile(7)", "lag(long)", "lead(narrow, 3, -1)", "lag(seen, -2)"]
OF_PEERS = ["rank()", "dense_rank()", "percent_rank()", "cume_dist()", "sum(few)", "count(*)"]


def table(seed, rows):
    chance = np.random.default_rng(seed)

    def column(values, type=None):
        """Some of these values in each row, and NULL in one of twenty."""
        return pa.array(values, type).take(pa.array(chance.integers(0, len(values), rows), mask=chance.random(rows) < 0.05))

    # Both tables draw from the same values.
    values = np.random.default_rng(0)
    stems = ["", "a", "abcdefg", "abcdefgh", "abcdefg\0", "twelve bytes", "https://www.example.com/straße/"]
    return pa.table({
        "id": chance.permutation(rows),
        "few": column([-128, 0, 5, 127], pa.int8()),
        "narrow": column(range(-3_000, 9_000), pa.int32()),
        "sparse": column([-(2**63), 2**63 - 1, *values.integers(-(2**63), 2**63, 25_000).tolist()], pa.int64()),
        "flag": column([False, True]),
        "day": column(range(-400, 400), pa.date32()),
        "seen": column(values.integers(0, 2**50, 15_000), pa.timestamp("us")),
        "short": column([f"{stem}{end}" for stem in stems[:5] for end in ["", "a", "é"]]),
        "long": column([f"{stem}{number}" for stem in stems for number in range(3_000)]),
        "money": column([decimal.Decimal(cents) / 100 for cents in range(-5_000, 5_000)], pa.decimal128(9, 2)),
        "huge": column([decimal.Decimal(number * 10**24 + number % 7) for number in range(-900, 900)], pa.decimal128(30, 0)),
        "bytes": column([bytes([first]) * length for first in (0, 255) for length in range(600)], pa.binary()),
        "x": column([float("nan"), float("inf"), float("-inf"), *values.normal(size=500)]),
        # Their sums are exact.
        "half": column([number / 2 for number in range(-50, 50)]),
        "list": column([[], [None], *([a, b] for a in range(9) for b in (1, None))]),
    })


def serve(directory, nodes, *flags):
    return pair(directory, {"t": table(1, ROWS), "u": table(2, ROWS // 4), "e": table(3, 1).slice(0, 0)}, nodes, flags, row_group_rows=5_000)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """Servers by their number, each started when it is first needed."""
    started = {}
    with contextlib.ExitStack() as stack:
        yield lambda nodes: started.get(nodes) or started.setdefault(nodes, stack.enter_context(serve(tmp_path_factory.mktemp("operators"), nodes)))


def analyzed(both, sql):
    return both.ours(f"EXPLAIN ANALYZE {sql}")[-1][-1]


def order(chance, keys):
    return ", ".join(f"{key} {chance.choice(['ASC', 'DESC'])} NULLS {chance.choice(['FIRST', 'LAST'])}" for key in keys)


def sort(chance):
    limit = chance.choice(["", "LIMIT 4100", "LIMIT 50 OFFSET 20000"])
    return f"SELECT id, long FROM t ORDER BY {order(chance, chance.sample(ORDER_KEYS, chance.choice([1, 2, 3, 9])))}, id {limit}"


def window(chance):
    partition = chance.choice(["", *(f"PARTITION BY {', '.join(chance.sample(KEYS, count))}" for count in (1, 1, 2))])
    over = f"{partition} ORDER BY {order(chance, [chance.choice(ORDER_KEYS)])}"
    framed = (f"{call} OVER ({over}, id {chance.choice(FRAMES)})" for call in chance.sample(FRAMED, 2))
    return f"SELECT id, {', '.join(framed)}, {chance.choice(UNFRAMED)} OVER ({over}, id), {chance.choice(OF_PEERS)} OVER ({over}) FROM t"


def top_rows(chance):
    function = chance.choice(["row_number", "rank", "dense_rank"])
    keys = order(chance, chance.sample(ORDER_KEYS, chance.choice([1, 2]))) + (", id" if function == "row_number" else "")
    partition = chance.choice(["", *(f"PARTITION BY {key}" for key in KEYS)])
    return f"SELECT id, {function}() OVER ({partition} ORDER BY {keys}) AS place FROM t QUALIFY place {chance.choice(['= 1', '<= 3', '< 40', '= 2'])}"


def aggregate(chance):
    keys = ", ".join(chance.sample(KEYS, chance.choice([1, 2, 4])))
    grouping = chance.choice([keys, keys, f"ROLLUP ({keys})"])
    # A union keeps the scan from aggregating.
    source = chance.choice(["t", "(SELECT * FROM t UNION ALL SELECT u.* FROM u JOIN t USING (id)) AS both_tables"])
    return f"SELECT {keys}, count(*), sum(narrow) FILTER (WHERE flag), max(long), count(DISTINCT day), count(DISTINCT short) FROM {source} GROUP BY {grouping}"


def join(chance):
    keys = chance.choice([["id"], ["narrow"], ["sparse"], ["long"], ["day", "short"], ["money", "flag"], ["huge", "few"]])
    # NULLs that equal each other make long chains.
    equals = chance.choice(["=", "=", "IS NOT DISTINCT FROM"])
    left, right = chance.choice([("t", "u"), ("u", "t"), ("u", "t"), ("t", "u"), ("u", "e"), ("e", "u")])
    condition = " AND ".join([f"(a.{key} {equals} b.{key})" for key in keys] + chance.choice([[], ["a.seen + INTERVAL '1 day' < b.seen"]]))
    kind = chance.choice(["INNER", "LEFT", "RIGHT", "FULL", "EXISTS", "NOT EXISTS"])
    if "EXISTS" in kind:
        return f"SELECT id, long FROM {left} AS a WHERE {kind} (SELECT 1 FROM {right} AS b WHERE {condition})"
    sums = "count(*), count(a.id), sum(b.id), sum(a.id * b.id), max(b.long)"
    return f"SELECT a.id % 100, {sums} FROM {left} AS a {kind} JOIN {right} AS b ON {condition} GROUP BY 1"


KINDS = [sort, window, top_rows, aggregate, join]


def check(both, kind, seeds):
    for seed in seeds:
        both.check(kind(random.Random(seed)), ordered=kind is sort)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("nodes", "seeds"), [(1, [0]), (3, range(5, 7))], ids=["one", "three"])
def test_random_statements(served, kind, nodes, seeds):
    for seed in seeds:
        check_long(served(nodes), kind(random.Random(seed)), ordered=kind is sort)


@pytest.mark.slow
@pytest.mark.seconds(60)
@pytest.mark.parametrize("kind", KINDS)
def test_more_random_statements(served, kind):
    check(served(1), kind, range(7, 40))


@pytest.mark.parametrize(("sql", "shown"), [
    ("SELECT id FROM t ORDER BY long, id", "algorithm=radix"),
    ("SELECT id FROM t ORDER BY long, id LIMIT 1 OFFSET 9000", "algorithm=radix"),
    ("SELECT lag(id) OVER (PARTITION BY day ORDER BY id) FROM u", "algorithm=whole_batches"),
    ("SELECT id FROM u QUALIFY rank() OVER (PARTITION BY day ORDER BY seen) <= 2", "TopRowsExec"),
    ("SELECT sparse, count(*) FROM t GROUP BY 1", "aggr=[count(Int64(1))], algorithm=batched_hash"),
    ("SELECT t.id FROM t JOIN u USING (sparse)", "algorithm=batched_hash"),
    ("SELECT t.id FROM t JOIN u USING (narrow)", "direct_table="),
    ("SELECT t.id FROM t JOIN u ON t.day = CAST(u.seen AS DATE) AND t.seen < u.seen + INTERVAL '1 day'", "kernel_shortcut="),
    ("SELECT CASE WHEN t.short = 'a' THEN u.few END FROM t JOIN u USING (id)", "kernel_shortcut="),
    ("SELECT CASE WHEN t.flag THEN t.narrow + u.id END FROM t JOIN u USING (id)", "kernel_shortcut="),
    ("SELECT narrow, count(*) FROM t GROUP BY 1", "dense_merges="),
])
def test_the_operators_are_used(served, sql, shown):
    assert shown in analyzed(served(1), sql)


def test_they_are_used_in_stages(served):
    shown = analyzed(served(3), "SELECT id FROM t QUALIFY row_number() OVER (PARTITION BY few ORDER BY id) = 1")
    assert all(word in shown for word in ["Stage", "TopRowsExec", "radix=", "whole_batches="]), shown


@pytest.mark.parametrize("nodes", [1, 3])
def test_faster_kernels_are_used_above_a_join(served, nodes: int) -> None:
    assert "kernel_shortcut=" in analyzed(served(nodes), "SELECT (t.narrow + u.narrow) / 7 FROM t JOIN u USING (id)")


def test_a_value_that_a_window_repeats_is_not_held_for_all_rows(tmp_path):
    wide = "SELECT id, CASE WHEN id = 0 THEN repeat('x', 6000) ELSE '' END AS w FROM n"
    with pair(tmp_path, {"n": {"id": np.arange(120_000)[::-1]}}, 1, ("--sql-memory", "64MiB"), row_group_rows=40_000) as both:
        assert both.ours(f"SELECT sum(octet_length(f)) FROM (SELECT first_value(w) OVER (ORDER BY id) AS f FROM ({wide}))") == [(120_000 * 6_000,)]


def by_dimensions(chance):
    """Groups by the columns of build sides that have duplicate keys, NULLs and rows without a match."""
    first, second = (chance.choice(["JOIN", "JOIN", "LEFT JOIN", "FULL JOIN"]) for _ in range(2))
    key = chance.choice(["narrow", "long", "id"])
    joins = f"t {first} u AS a ON t.{key} = a.{key} {chance.choice(['', 'AND a.short <> t.short'])}"
    joins += f" {second} (SELECT * FROM u WHERE id < 700) AS b ON t.day = b.day {chance.choice(['', 'WHERE a.short > b.short OR t.flag'])}"
    keys = [chance.choice(["a.short", "b.short"]), *chance.sample(["a.few", "a.flag", "b.long", "b.money", "t.few", "length(a.short)"], chance.randrange(3))]
    keys = ", ".join(chance.sample(keys, len(keys)))
    return f"SELECT {keys}, count(*), {chance.choice(['sum(t.money)', 'max(a.short)', 'count(DISTINCT t.day)'])} FROM {joins} GROUP BY {keys}"


def page(chance):
    keys = order(chance, chance.sample(ORDER_KEYS, chance.choice([1, 2, 3])))
    return f"SELECT id, long FROM t ORDER BY {keys}, id LIMIT 30 OFFSET {chance.choice([4_096, 9_000, 25_000, ROWS - 10, ROWS + 1])}"


def picked_values(chance):
    value, other = chance.sample([*KEYS, "half"], 2)
    first = f"{chance.choice(['first', 'last'])}({value} ORDER BY {order(chance, chance.sample(KEYS, 2))}, id)"
    calls = f"{first} {chance.choice(['', 'FILTER (WHERE narrow > 8000)'])}, arg_max({other}, id), any_value(CASE WHEN narrow > 8000 THEN day END)"
    return f"SELECT day, {calls}, quantile_disc({other}, {chance.choice([0, 0.3, 1])}), count(DISTINCT x) FROM t GROUP BY day"


def value_frames(chance):
    over = f"PARTITION BY short ORDER BY {order(chance, ['narrow'])}"
    frame = chance.choice(["20 PRECEDING AND 20 FOLLOWING", "50 PRECEDING AND 10 PRECEDING", "1 FOLLOWING AND 90 FOLLOWING", "0 PRECEDING AND CURRENT ROW"])
    spread = f"{chance.choice(['var_samp', 'var_pop', 'stddev', 'stddev_pop'])}(half) OVER w"
    return f"SELECT id, sum(money) OVER w, max(long) OVER w, round({spread} + pi(), 4) FROM u WINDOW w AS ({over} RANGE BETWEEN {frame})"


@pytest.mark.parametrize(("kind", "shown"), [
    (by_dimensions, "DecodeKeysExec"), (page, "algorithm=selection"), (picked_values, "algorithm=batched_hash"), (value_frames, "algorithm=whole_batches"),
])
@pytest.mark.parametrize(("nodes", "seeds"), [(1, [0]), (3, [4]), pytest.param(1, range(5, 45), marks=pytest.mark.slow)], ids=["one", "three", "many"])
@pytest.mark.seconds(20)
def test_random_statements_with_shortcuts(served, kind, shown, nodes, seeds):
    statements = [kind(random.Random(seed)) for seed in seeds]
    for sql in statements:
        check_long(served(nodes), sql, ordered=kind is page)
    assert nodes > 1 or any(shown in analyzed(served(1), sql) for sql in statements)


@pytest.mark.parametrize("nodes", [1, 3])
def test_statistics_of_pairs_keep_the_digits_of_large_values(served, nodes):
    names = ["corr", "covar_pop", "covar_samp", *(f"regr_{name}" for name in ["slope", "r2", "count", "avgy", "sxx", "syy", "sxy"])]
    calls = [f"{name}(few, half + SHIFT)" for name in names]
    calls += ["regr_intercept(few, half) FILTER (WHERE flag)", "regr_avgx(few, half) FILTER (WHERE short = 'a')"]
    sql = f"SELECT {', '.join(calls)} FROM t GROUP BY short ORDER BY short"
    # No statistic changes if its values are shifted, but sums of raw squares would lose all digits.
    for ours, right in zip(served(nodes).ours(sql.replace("SHIFT", "1000000000")), served(nodes).theirs(sql.replace("SHIFT", "0")), strict=True):
        assert ours == tuple(value and pytest.approx(value, rel=1e-4) for value in right)


def test_the_mode_is_the_least_of_the_most_frequent_values(served):
    counted = "SELECT day, half, count(*) AS n FROM t WHERE half IS NOT NULL GROUP BY ALL"
    served(1).check("SELECT day, mode(half) FROM t GROUP BY day", f"SELECT day, first(half ORDER BY n DESC, half) FROM ({counted}) GROUP BY day")


def without_nulls(chance):
    value = f"CASE WHEN {chance.choice(['flag', 'narrow > 8000'])} THEN {chance.choice(['long', 'money', 'flag'])} END"
    over = f"PARTITION BY {chance.choice(['few', 'day'])} ORDER BY id"
    framed = [f"first_value({value} IGNORE NULLS)", f"last_value({value} IGNORE NULLS)", f"nth_value({value}, 2 IGNORE NULLS)"]
    calls = [f"{call} OVER ({over} {chance.choice(FRAMES)})" for call in framed]
    calls += [f"{name}({value}, {chance.choice([-2, 1, 3])} IGNORE NULLS) OVER ({over})" for name in ("lag", "lead")]
    return f"SELECT id, {', '.join(calls)} FROM u"


def distance_frames(chance):
    key, distance = chance.choice([("id", "30"), ("money", "1.255"), ("huge", "5"), ("day", "INTERVAL '6 days'"), ("seen", "INTERVAL '40 days 1 second'")])
    frame = chance.choice(["{0} PRECEDING AND {0} FOLLOWING", "{0} PRECEDING AND CURRENT ROW", "{0} FOLLOWING AND {0} FOLLOWING"]).format(distance)
    return f"SELECT id, sum(narrow) OVER (PARTITION BY few ORDER BY {order(chance, [key])} RANGE BETWEEN {frame}) FROM u"


def partition_totals(chance):
    calls = chance.sample(["count(*)", "count(day)", "sum(narrow)", "sum(money)", "avg(half)", "min(long)", "max(x)", "median(half)", "count(DISTINCT few)"], 3)
    keys = ", ".join(chance.sample(KEYS, chance.choice([1, 2])))
    return f"SELECT id, {', '.join(f'{call} OVER (PARTITION BY {keys})' for call in calls)} FROM u ORDER BY id"


def all_values(chance):
    fraction = chance.choice([0, 0.25, 1])
    keys = f"{order(chance, [chance.choice(KEYS)])}, id"
    calls = ["median(half)", "mad(half)", f"quantile_cont(half, {fraction})", f"quantile_disc(x, {fraction})", "sum(DISTINCT few)", "histogram(short)"]
    calls += [f"array_agg({chance.choice(KEYS)} ORDER BY {keys})", f"string_agg(short, '; ' ORDER BY {keys})"]
    filtered = (call + chance.choice(["", " FILTER (WHERE narrow > 7000)"]) for call in calls)
    return f"SELECT {chance.choice(['day', 'short', 'huge'])}, {', '.join(filtered)} FROM u GROUP BY 1"


def top_of_dimension(chance):
    measure = chance.choice(["count(*)", "sum(t.half)", "max(t.x)", "avg(t.few)"])
    return f"SELECT u.long, t.flag, u.id, {measure} AS m FROM t JOIN u USING (narrow) GROUP BY 1, 2, 3 ORDER BY {order(chance, ['m'])}, 3, 2 LIMIT 9 OFFSET 2"


@pytest.mark.parametrize(("kind", "shown"), [
    (without_nulls, "algorithm=whole_batches"),
    (distance_frames, "algorithm=whole_batches"),
    (partition_totals, "algorithm=unsorted"),
    (all_values, "algorithm=batched_hash"),
    (top_of_dimension, "TopRowsExec"),
])
@pytest.mark.parametrize(("nodes", "seeds"), [(1, [2]), (3, [3]), pytest.param(1, range(4, 30), marks=pytest.mark.slow)], ids=["one", "three", "many"])
@pytest.mark.seconds(15)
def test_random_calls_that_need_many_rows(served, kind, shown, nodes, seeds):
    for seed in seeds:
        sql = kind(random.Random(seed))
        check_long(served(nodes), sql, ordered=kind in (partition_totals, top_of_dimension))
    assert nodes > 1 or shown in analyzed(served(1), sql)


@pytest.mark.parametrize(("kind", "seeds"), [(picked_values, range(1, 4)), (all_values, range(2))], ids=["picked", "all"])
def test_random_calls_of_our_own_aggregates(served, kind, seeds):
    for seed in seeds:
        check_long(served(1), kind(random.Random(seed)))


@pytest.mark.parametrize("sql", [
    "SELECT day, count(*) OVER (PARTITION BY day) FROM u ORDER BY day",
    "SELECT day, id, count(*) OVER (PARTITION BY day) FROM u ORDER BY day, id LIMIT 50",
    "SELECT day, sum(n) FROM (SELECT day, count(*) OVER (PARTITION BY day) AS n FROM u) GROUP BY day ORDER BY 2, 1",
])
def test_a_window_keeps_the_order_that_other_operators_rely_on(served, sql):
    check_long(served(1), sql, ordered=True)
