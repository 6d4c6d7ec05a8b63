"""The everyday functions, through a server: each has DuckDB's results over columns, and those that can be are pushed down."""

import contextlib
import datetime as dt
import decimal
import hashlib
import random

import adbc_driver_flightsql.dbapi as adbc
import conftest
import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import cluster

ROWS = 120
TIMES = [
    None,
    dt.datetime(1969, 12, 31, 23, 59, 59, 999_500),
    dt.datetime(1970, 1, 1),
    dt.datetime(1999, 12, 31, 12),
    dt.datetime(2000, 1, 1, 0, 0, 0, 1_600),
    dt.datetime(2021, 1, 1),
    dt.datetime(2024, 1, 31, 12),
    dt.datetime(2024, 2, 29, 11),
    dt.datetime(2024, 12, 30),
]
TEXTS = [None, "", "a", "a,b,,c", "Ünï çode ٣", "user42@example.com", "baab", "x\ny", "12-345", "A.b"]
DOCUMENTS = [
    None,
    '{"a": {"b": [1, 2.50, "\\u00e9\\n\\"", {"c" : null}]}, "k y": true, "n": -3}',
    '{"n": 1e2, "a": "x"}',
    '{"a": null}',
    ' [1, [2, 3], {"a": 4}] ',
    '"text"',
    "7",
    "null",
    "{}",
]

DATE_PARTS = "year quarter month week weekofyear day dayofmonth dayofweek weekday isodow dayofyear isoyear yearweek decade century millennium"
DATE_PARTS += " dayname monthname last_day"
TIME_PARTS = "hour minute second millisecond microsecond epoch epoch_ms epoch_us"
UNITS = "millennium century decade year quarter month week day hour minute second millisecond microsecond"
PATTERN = "%a %A %w %u %d %-d %b %B %m %-m %y %Y %G %H %-H %I %p %M %S %f %g %j %U %W %V %c %x %X"
PATHS = ["'$'", "'$.a'", "'$.a.b[1]'", "'$.a.b[2]'", "'$.a.b[#-1].c'", "'$.\"k y\"'", "'$[1][0]'", "'/a/b/0'", "'n'", "1", "-1", "path"]

SCALARS = {
    "parts": [
        *(f"{part}({column})" for part in f"{DATE_PARTS} {TIME_PARTS}".split() for column in ["ts", "d", "tz"]),
        *(f"{part}({column})" for part in ["hour", "minute", "second", "epoch"] for column in ["clock", "later - ts"]),
        *(f"extract({part} FROM later - ts)" for part in ["day", "hour", "minute", "second"]),
        *["year(far)", "last_day(far)", "epoch_ms(far)", "epoch_ns(ts)", "epoch_ms(n * 1001)", "extract(century FROM d)", "date_part('dayofyear', ts)"],
    ],
    "arithmetic": [
        *(f"{function}('{unit}', {times})" for function in ["date_diff", "date_sub"] for unit in UNITS.split() for times in ["ts, later", "later, d"]),
        *["datediff('days', d, far)", "date_diff('second', ts, far)", "date_diff('hour', tz, tz + INTERVAL 90 MINUTE)", "datesub('month', d, far)"],
        *["date_diff('minute', clock, TIME '12:00:00')", "date_diff('day', d, DATE '2024-03-01')", "date_diff(NULL, d, d)"],
        *["date_add(d, INTERVAL 1 MONTH)", "date_add(ts, INTERVAL 36 HOUR)", "date_add(d, n)", "d + INTERVAL 25 HOUR"],
        *(f"ts + to_{unit}(n)" for unit in ["years", "months", "weeks", "days", "hours", "minutes", "seconds"]),
        *(f"time_bucket(INTERVAL {width}, ts)" for width in ["5 HOUR", "7 DAY", "5 MONTH", "15 MINUTE"]),
        *["time_bucket(INTERVAL 7 DAY, d)", "time_bucket(INTERVAL 1 DAY, ts, TIMESTAMP '2020-01-01 06:00:00')", "make_timestamp(2020, 2, 29, 3, abs(n), 5.25)"],
    ],
    "ages": ["age(ts, later)", "age(later, d)", "age(far, d)", "age(tz, later)", "age(ny, tz)", "age(NULL, d)", "age(d) = age(current_date, d)"],
    "printf": [
        "printf('%d|%5d|%-5i|%+05d|% d|%.3d|%x|%#X|%#o|%b|%lld|%u', n, n, n, n, n, n, n, n, n, id, id, n)",
        "printf('%,d|%_d|%c', n * 99999, id * 1000, id + 1)",
        *(f"printf('%{field}', {value})" for field in ["f", "9.2f", "+.0f", "e", ".2E", "g", ".3G", ",.1f"] for value in ["x", "price", "n*1e-5", "n*31e4"]),
        *["printf('%s|%12s|%-4s|%.2s|%%', s, s, category, s)", "printf('%2$s %1$d %2$s', b, b)", "printf('%*d|%.*f', n, id, g, x)", "printf(s)"],
        *["printf('%s %s %s %s', d, ts, tz, clock)", "printf('a', NULL)"],
    ],
    "format": [
        *(f"format('{{}}', {value})" for value in ["n", "x", "price", "b", "s", "d", "ts", "n * 1e15", "n * 1e-5", "(n / 8.0)::FLOAT"]),
        *(f"format('{{:{field}}}', n * 4321)" for field in ["8", "<8", "*^9", "=+8", "08", ",", "t.", "#x", "b", " d"]),
        *(f"format('{{:{field}}}', n * 432.1::DOUBLE)" for field in [".2f", "010.1f", ",.2f", "t..1f", "e", "g", ".3", ">12"]),
        *["format('{1}{{{0:^7.3}}}', s, id)", "format('{:{}}|{:.{}f}', s, id, x, g)"],
    ],
    "dates and intervals": [
        *["d + to_minutes(90)", "to_hours(n) + d", "d - to_seconds(n)", "d + CASE WHEN b THEN INTERVAL 1 HOUR ELSE INTERVAL 1 DAY END"],
        *["d + (later - ts)", "d + '90 minutes'::INTERVAL", "d - (INTERVAL 1 DAY + INTERVAL 1 HOUR)"],
    ],
    "open ends": [
        *(f"date_diff('{unit}', ts, {end})" for unit in ["hour", "second", "day"] for end in ["TIMESTAMP '9999-12-31 00:00:00'", "DATE '9999-12-31'"]),
        *(f"date_trunc('{unit}', {time})" for unit in ["year", "quarter", "month", "week", "day"] for time in ["far", "if(b, far, ts)"]),
        *["date_trunc('month', DATE '9999-12-31')", "date_trunc('hour', TIMESTAMP '9999-12-31 23:59:59')", "date_trunc('month', d)"],
        *["DATE '9999-12-31'::TIMESTAMP", "TRY_CAST(DATE '9999-12-31' AS TIMESTAMP)"],
        *["date_trunc('month', far::DATE)::DATE", "date_trunc('year', far::DATE) > d", "far::DATE::TIMESTAMP > ts", "date_diff('hour', ts, far::TIMESTAMP)"],
        *(f"time_bucket(INTERVAL {width}, if(b, far, ts))" for width in ["5 HOUR", "7 DAY", "3 MONTH"]),
        "time_bucket(INTERVAL 7 DAY, DATE '9999-12-31')",
    ],
    "instants": [
        *(f"ny {test}" for test in ["= TIMESTAMPTZ '2024-01-31 12:00:00Z'", "IN (TIMESTAMPTZ '2024-01-31 13:00:00+01', NULL)", "= tz"]),
        *["ny BETWEEN TIMESTAMPTZ '2024-01-31 12:00:00Z' - INTERVAL 1 HOUR AND now()", "epoch(ny - TIMESTAMPTZ '2024-01-31 12:00:00Z')"],
        "date_diff('hour', ny, TIMESTAMP '9999-12-31')",
        "abs(epoch(coalesce(ny, now())) - epoch(now())) < 1",
    ],
    "formats": [
        *(f"strftime({column}, '{PATTERN}')" for column in ["ts", "d", "far"]),
        *["strftime(tz, '%H:%M %z %Z')", "strftime(ts, '%Y-%m')", "strftime('%d%%', ts)"],
        *(f"strptime(strftime(ts, '{form}'), '{form}')" for form in ["%Y-%m-%d %H:%M:%S.%f", "%-d %B %y, %I %p", "%Y%m%d", "%H:%M", "%Y %j", "%G-W%V-%u"]),
        *["strptime(strftime(ts, '%c -05:30'), '%c %z')", "try_strptime(s, '%d-%Y')", "strptime(strftime(d, '%Y'), ['%Y-%m', '%Y'])"],
    ],
    "texts": [
        *(f"{function}({column})" for function in ["len", "length", "strlen", "lcase", "ucase", "md5", "sha256", "hex"] for column in ["s", "category"]),
        *["md5(blob)", "sha256(blob)", "hex(n)", "prefix(s, 'a')", "suffix(s, 'b')", "s SIMILAR TO 'a|b.*'", "s NOT SIMILAR TO category"],
        *["string_split(s, ',')", "str_split(s, '')", "split(s, category)", "string_split(s, ',')[2]"],
        *["len(l)", "length(l)", "list_contains(l, 2)", "list_min(l)", "list_value(n, id)", "list_sort(l)", "list_sort(l, 'DESC')", "list_reverse_sort(l)"],
        *["list_transform(l, lambda x: x * n + 1)", "list_filter(l, lambda x: x > 1 AND x < 4)"],
    ],
    "regular expressions": [
        *[r"regexp_extract(s, '\d+')", r"regexp_extract(s, '(\w+)@(\w+)', 2)", "regexp_extract(s, '(a)(x)?', 2)", "regexp_extract(s, 'A', 'i')"],
        *["regexp_extract(s, '(B)', 1, 'i')", "regexp_extract(s, category)", r"regexp_extract_all(s, '[\w.]+')", "regexp_extract_all(s, 'a*')"],
        *["regexp_extract_all(s, '(a)(b)?', 2)", "regexp_matches(s, '^a')", "regexp_matches(s, 'x.y', 's')", "regexp_matches(s, '.', 'l')"],
        *["regexp_matches(s, category)", r"regexp_matches(s, '\bb\b')", "regexp_full_match(s, 'a|a.b', 'i')", "regexp_split_to_array(s, '[,@-]')"],
        "string_split_regex(s, '')",
    ],
    "values": [
        *["if(b, n, x)", "if(n <> 0, 100 % n, NULL)", "if(b, s, 'none')", "if(b, d, ts)", "ifnull(n, 0)", "ifnull(d, DATE '2000-01-01')", "ifnull(price, 0)"],
        *["ifnull(ts, later)", "ifnull(category, 'none')", "ifnull(l, [0])", "sign(x)", "sign(n)", "ceiling(x)", "ceiling(price)", "mod(n, 3)"],
        *["mod(price, 2)", "xor(n, 5)", "isinf(x)", "isfinite(x)", "1 + n ^ 2 * 3"],
        *(f"typeof({column})" for column in ["id", "n", "x", "price", "b", "s", "category", "blob", "d", "ts", "tz", "clock", "l", "pair", "later - ts"]),
    ],
    "json": [
        *(f"{function}(j, {path})" for function in ["json_extract", "json_extract_string"] for path in PATHS),
        *["j -> 'a' -> 'b' ->> 0", "j ->> '$.a'", "(j ->> 'a') = 'x'", "j::JSON ->> 'n'", "(j ->> 'n')::DOUBLE"],
        *["json_valid(j)", "json_valid(s)", "json_array_length(j)", "json_array_length(j, '$.a.b')", "json_keys(j)", "json_keys(j, '$.a')"],
        *["json_type(j)", "json_type(j, '$.n')", "json_exists(j, '$.a')"],
    ],
}

# No two rows have the same `id` or `rank`, and `skewed` has one most frequent value in each group.
AGGREGATES = [
    *["count_if(b)", "countif(n > 100)", "count_if(b) FILTER (WHERE n > 0)", "count_if(b AND NULL)"],
    *(f"{function}(s, rank)" for function in ["arg_max", "arg_min", "max_by", "min_by", "argmax", "arg_max_null", "arg_min_null"]),
    *["arg_max(l, rank)", "arg_min(category, rank::VARCHAR)", "arg_max(ts, rank) FILTER (WHERE b)", "mode(skewed)", "mode(pair)"],
    *(f"histogram({value})" for value in ["n", "x", "s", "category", "d", "b", "price", "DISTINCT n"]),
    *(f"mad({value})" for value in ["n", "x", "id::FLOAT", "(price * n)::DECIMAL(9, 2)", "d", "ts", "tz", "clock", "DISTINCT id % 7"]),
    *["quantile_disc(n, 0.3)", "quantile_disc(s, 0.5)", "quantile(d, 1)", "quantile_cont(n, 0.25)", "median(n)", "variance(n)", "any_value(g)"],
]
ORDERED_AGGREGATES = [
    *["list(n ORDER BY id)", "list_sort(list(DISTINCT b))", "first(s ORDER BY id)", "last(s ORDER BY id)", "arg_max(id, n ORDER BY id)"],
    *["group_concat(s ORDER BY id)", "string_agg(s ORDER BY id)", "listagg(s, '-' ORDER BY id)", "approx_count_distinct(b)"],
    *["any_value(id ORDER BY id DESC)", "any_value(rank ORDER BY rank DESC NULLS FIRST)", "any_value(s ORDER BY id DESC) FILTER (WHERE b)"],
    *["mode() WITHIN GROUP (ORDER BY skewed)", "percentile_disc(0.25) WITHIN GROUP (ORDER BY n DESC)"],
]
WINDOWS = [
    *(f"{call} OVER (PARTITION BY g ORDER BY id)" for call in ["count_if(b)", "arg_max(s, rank)", "min_by(l, rank)", "list(n)"]),
    "first(s) OVER (ORDER BY id ROWS 2 PRECEDING)",
    *["mode(skewed) OVER (PARTITION BY g)", "quantile_disc(n, 0.5) OVER (ORDER BY id ROWS 3 PRECEDING)"],
]


def make_table():
    rng = random.Random(7)

    def some(values):
        return [*values, *(rng.choice(values) for _ in range(ROWS - len(values)))]

    times = [*TIMES, *(dt.datetime(1960, 1, 1) + dt.timedelta(microseconds=rng.randrange(2 * 10**15)) for _ in range(30))]
    ts = some(times)
    table = pa.table(
        {
            "id": range(ROWS),
            "g": [row % 3 for row in range(ROWS)],
            "rank": [None if rank % 10 == 9 else rank for rank in rng.sample(range(ROWS), ROWS)],
            "skewed": [None if row % 2 else min(row % 3 + row // 6, 9) for row in range(ROWS)],
            "n": pa.array(some([None, *range(-9, 10)]), pa.int32()),
            "x": some([None, 0.0, -2.5, 1.25, float("inf")]),
            "price": pa.array(some([None, decimal.Decimal("1.50"), decimal.Decimal("-7.25")]), pa.decimal128(9, 2)),
            "b": some([None, True, False]),
            "s": some(TEXTS),
            "category": pa.array(some(["a", None, "b", ","])).dictionary_encode(),
            "blob": some([None, b"", b"\xff\x00"]),
            "ts": ts,
            "later": [rng.choice(times) for _ in range(ROWS)],
            "tz": pa.array(ts, pa.timestamp("us", "UTC")),
            "ny": pa.array(ts, pa.timestamp("us", "UTC")).cast(pa.timestamp("us", "America/New_York")),
            "d": [time and time.date() for time in ts],
            "clock": [time and time.time() for time in ts],
            "far": some([dt.datetime(9999, 12, 31, 23, 59, 59, 999_000), dt.datetime(1000, 1, 1)]),
            "l": some([None, [], [3, None, 1, 2], [2]]),
            "pair": some([{"a b": 1, "c": "x"}]),
            "j": some(DOCUMENTS),
            "path": some(["$.a", None, "n", "$[0]"]),
        }
    )
    # Columns of Iceberg tables have metadata, which a rewritten call must not take on.
    return table.cast(pa.schema(field.with_metadata({"PARQUET:field_id": str(at + 1)}) for at, field in enumerate(table.schema)))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("functions")
    pq.write_table(make_table(), folder / "t.parquet", row_group_size=ROWS // 3)
    hours = range(4 * 365 * 24)
    events = {"ts": [dt.datetime(2021, 1, 1) + dt.timedelta(hours=hour) for hour in hours], "n": hours, "s": [TEXTS[hour % 5] for hour in hours]}
    # A random column makes the file large enough to be read on several nodes.
    events["noise"] = [hashlib.sha512(str(hour).encode()).digest() for hour in hours]
    pq.write_table(pa.table(events), folder / "events.parquet", row_group_size=365 * 24)
    return folder


def serving(folder, size):
    config = folder / "server.toml"
    config.write_text(f'[tables]\nt = "file://{folder}/t.parquet"\nevents = "file://{folder}/events.parquet"\n')
    return cluster(conftest, size, "--source", f"file://{folder}/", "--config", str(config), env={"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"})


@contextlib.contextmanager
def asking(node):
    with adbc.connect(node.uri, autocommit=True) as connection:

        def ask(sql, parameters=None):
            with connection.cursor() as cursor:
                cursor.execute(sql, parameters)
                return cursor.fetch_arrow_table()

        yield ask


@pytest.fixture(scope="module")
def node(folder):
    with serving(folder, 1) as nodes:
        yield nodes[0]


@pytest.fixture(scope="module")
def ask(node):
    with asking(node) as ask:
        yield ask


@pytest.fixture(scope="module")
def oracle(folder):
    with duckdb.connect() as connection:
        connection.execute("SET TimeZone = 'UTC'; SET threads = 1")
        for name in ["t", "events"]:
            connection.execute(f"CREATE VIEW {name} AS FROM '{folder}/{name}.parquet'")
        yield lambda sql: connection.sql(sql).to_arrow_table()


def comparable(column):
    return [pytest.approx(value, rel=1e-12) if isinstance(value, float) else value for value in column.to_pylist()]


def with_arrows(sql):
    """DuckDB 2 writes lambdas in Python's way."""
    return sql.replace("lambda x:", "x ->")


def assert_same(ask, oracle, expressions, rest):
    sql = f"SELECT {', '.join(f'{expression} AS c{at}' for at, expression in enumerate(expressions))} {rest}"
    for expression, ours, expected in zip(expressions, ask(with_arrows(sql)).columns, oracle(sql).columns, strict=True):
        assert ours.to_pylist() == comparable(expected), expression


@pytest.mark.parametrize("kind", SCALARS)
def test_scalar_functions_have_duckdbs_results(ask, oracle, kind):
    assert_same(ask, oracle, SCALARS[kind], "FROM t ORDER BY id")


@pytest.mark.parametrize("rest", ["FROM t", "FROM t GROUP BY g ORDER BY g", "FROM t WHERE n > 100"])
def test_aggregates_have_duckdbs_results(ask, oracle, rest):
    assert_same(ask, oracle, AGGREGATES if "GROUP" in rest else AGGREGATES[:-1], rest)


def test_ordered_aggregates_and_windows_have_duckdbs_results(ask, oracle):
    for expression in ORDERED_AGGREGATES:
        assert_same(ask, oracle, [expression], "FROM t GROUP BY g ORDER BY g")
    assert_same(ask, oracle, WINDOWS, "FROM t ORDER BY id")


def test_calls_below_an_aggregate(ask, oracle):
    inner = "SELECT epoch_us(ts) AS a, ceiling(n) AS b, epoch_ms(id) AS c, ifnull(id, 0) AS e, if(true, n, 0) AS f FROM t ORDER BY id LIMIT 50"
    assert_same(ask, oracle, ["max(a)", "sum(b)", "min(c)", "max(e)", "min(f)"], f"FROM ({inner})")


MATCHES = "FROM t AS u WHERE u.n = t.id"


@pytest.mark.parametrize(
    "condition",
    [
        f"EXISTS (SELECT count(*) {MATCHES})",
        f"id < 3 OR NOT EXISTS (SELECT max(id) {MATCHES} LIMIT 1)",
        f"EXISTS (SELECT 1 {MATCHES} HAVING count(*) < 5)",
        f"NOT EXISTS (SELECT 1 {MATCHES} HAVING count(*) > t.g AND max(u.id) > 100)",
        f"EXISTS (SELECT 1 FROM (SELECT max(id) AS last {MATCHES}) WHERE last IS NULL)",
        f"EXISTS (SELECT count(*) {MATCHES} GROUP BY u.g)",
        f"g IN (SELECT count(*) {MATCHES})",
        f"g NOT IN (SELECT max(u.g) - 1 {MATCHES})",
        f"g NOT IN (SELECT count(*) {MATCHES} HAVING count(*) < 9)",
        f"g > ALL (SELECT count(*) {MATCHES})",
        f"g >= ANY (SELECT count(*) {MATCHES})",
    ],
)
def test_a_correlated_aggregate_has_a_row_where_nothing_matches(ask, oracle, condition):
    assert_same(ask, oracle, ["id"], f"FROM t WHERE {condition} ORDER BY id")


@pytest.mark.parametrize("join", ["JOIN", "LEFT JOIN"])
def test_a_correlated_aggregate_in_a_join_condition(ask, oracle, join):
    rest = f"FROM t AS a {join} t ON a.id = t.id AND t.g IN (SELECT count(*) {MATCHES}) ORDER BY a.id"
    assert_same(ask, oracle, ["a.id", "t.id"], rest)


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        (f"FROM t WHERE EXISTS (SELECT 1 {MATCHES} GROUP BY ROLLUP (u.g))", "ROLLUP, CUBE"),
        ("FROM t WHERE row_number() OVER () > 1", "QUALIFY"),
        ("SELECT 1 FROM t GROUP BY sum(id)", "an aggregate at this place"),
        ("SELECT median(d) FROM t", r"median\(Date32\)"),
        ("SELECT printf('%10001d', 1)", "from 0 to 10000"),
        ("SELECT printf('%.*f', 9223372036854775807, x) FROM t", "from 0 to 10000"),
        ("SELECT format('{:{}}', 1, -1)", "from 0 to 10000"),
        ("SELECT format(repeat('{0}', 70), repeat('x', 1000000))", "longer than 64 MiB"),
        ("SELECT printf('%d', 1.5)", "type d does not take a float"),
        ("SELECT printf('%s %s', 'a')", "has no value"),
        ("SELECT printf('100%')", "Write %%"),
        ("SELECT format('{name}', 1)", "a field is written like"),
        ("SELECT format('{}', l) FROM t", "format does not take"),
        ("SELECT mad(s) FROM t", "numbers, dates"),
        ("SELECT sum(b) FROM t", r"sum\(Boolean\)"),
        ("SELECT date_bin(INTERVAL 7 MONTH, far) FROM t", "only the years"),
    ],
)
def test_errors_name_the_cause(ask, sql, cause):
    with pytest.raises(adbc.Error, match=cause) as error:
        ask(sql)
    assert not any(words in str(error.value) for words in ["Internal error", " { ", "bug report"])


def test_answers_keep_their_types(ask):
    times = ask("SELECT d::TIMESTAMP AS a, ts::TIMESTAMP AS b, date_trunc('month', d) AS c, date_trunc('month', DATE '2024-02-29') AS e FROM t")
    assert set(times.schema.types) == {pa.timestamp("ns")}
    dates = ask("SELECT d + (INTERVAL 1 DAY + INTERVAL 1 MONTH) AS a, d - '2 days'::INTERVAL AS b, d + CASE WHEN b THEN INTERVAL 1 DAY END AS c FROM t")
    assert set(dates.schema.types) == {pa.date32()}


def test_the_json_librarys_names(node, ask, oracle, folder):
    same = {
        "json_get_str(j, 'a')": "if(json_type(j, '$.a') = 'VARCHAR', j ->> 'a', NULL)",
        "json_get_int(j, 'a', 'b', 0)": "(j ->> '$.a.b[0]')::BIGINT",
        "json_get_float(j, 'a', 'b', 1)": "(j ->> '$.a.b[1]')::DOUBLE",
        "json_get_bool(j, 'k y')": "(j ->> 'k y')::BOOLEAN",
        "json_as_text(j, 'a', 'b', 0)": "j ->> '$.a.b[0]'",
        "json_get_json(j, 'k y')": "j -> 'k y'",
        "json_get_array(j, 1)": "(j -> 1)::VARCHAR[]",
        "json_contains(j, 'n')": "coalesce(json_exists(j, '$.n'), false)",
        "json_length(j, 'a', 'b')": "json_array_length(j, '$.a.b')",
        "json_object_keys(j, 'a')": "if(json_type(j, '$.a') = 'OBJECT', json_keys(j, '$.a'), NULL)",
    }
    for ours, theirs in same.items():
        assert ask(f"SELECT {ours} FROM t ORDER BY id")[0].to_pylist() == oracle(f"SELECT {theirs} FROM t ORDER BY id")[0].to_pylist(), ours
    found = node.scan(f"file://{folder}/t.parquet", columns=["id"], filter="json_get_int(j, 'n') = -3")
    assert sorted(found["id"].to_pylist()) == oracle("SELECT id FROM t WHERE (j ->> 'n') = '-3' ORDER BY id")["id"].to_pylist()


def test_open_ends_in_filters_and_keys_of_scans(ask, oracle):
    rest = "FROM t WHERE date_trunc('year', far) > DATE '2000-01-01' OR b GROUP BY 1, 2 ORDER BY 1, 2"
    assert_same(ask, oracle, ["date_trunc('month', far)", "time_bucket(INTERVAL 1 DAY, far)", "count(*)"], rest)


def test_other_nodes_know_the_functions(folder, oracle):
    aggregates = ["mode(n % 5 * (n % 7))", "quantile_disc(n, 0.3)", "arg_max(s, n)", "count_if(n > 5)", "max(md5(noise))", "max(n::VARCHAR ->> '$')"]
    aggregates += ["max(strftime(ts, '%H %j'))", "max(strptime(strftime(ts, '%Y'), '%Y'))", "max(len(list_filter([n, 1], lambda x: x > 1)))"]
    aggregates += ["histogram(n % 4)", "mad(n)", "max(printf('%x', n))", "max(format('{:,}', n))", "count(DISTINCT age(ts, DATE '2020-01-31'))"]
    rest = "FROM events WHERE year(ts) > 2021 AND sha256(s) <> '' GROUP BY n % 3 ORDER BY n % 3"
    with serving(folder, 2) as nodes, asking(nodes[0]) as ask:
        assert "Stage" in physical_plan(ask, with_arrows(f"SELECT {', '.join(aggregates)} {rest}"))
        assert_same(ask, oracle, aggregates, rest)


def test_calls_of_constants_and_parameters(ask, oracle):
    constants = ["year(DATE '2024-02-29')", "md5('a')", "len([1, 2])", "if(true, 'a', 'b')", "'{\"a\": [5]}' -> 'a' ->> 0", "md5(NULL)", "year(NULL::DATE)"]
    assert_same(ask, oracle, [*constants, "date_diff('day', DATE '2024-01-01', last_day(DATE '2024-02-01'))"], "")
    sql = "SELECT date_diff(?, d, DATE '2024-01-01') AS months, to_char(d, ?) AS text, j ->> ? AS n FROM t WHERE id = 2"
    assert ask(sql, ("month", "YYYY-MM", "n")).to_pylist() == [{"months": 648, "text": "1970-01", "n": "100.0"}]


def test_columns_keep_their_names(ask):
    answer = ask("SELECT ifnull(n, 0), nvl(n, 1), length(s), date_format(d, '%Y'), to_char(d, '%Y') FROM t LIMIT 1")
    assert answer.column_names == ["ifnull(t.n,Int64(0))", "nvl(n,Int64(1))", "length(t.s)", 'date_format(t.d,Utf8("%Y"))', 'to_char(d,Utf8("%Y"))']
    assert ask("SELECT array_sort(l), s SIMILAR TO 'a' FROM t LIMIT 1").column_names == ["array_sort(l)", 's SIMILAR TO Utf8("a")']


@pytest.mark.parametrize(
    "condition",
    [
        *["year(ts) = 2000", "j ->> 'a' = 'x'", "md5(s) LIKE '0%'", "length(l) = 1 AND dayofweek(d) > 2"],
        *["'Q' || id + 1 = 'Q3'", "id | 2 & 1 = 1", "id // 2 IN [1, 2]", "id IS DISTINCT FROM 2 AND id < 4"],
    ],
)
def test_filters_of_scans_and_statements(node, ask, oracle, folder, condition):
    expected = oracle(f"SELECT id FROM t WHERE {condition} ORDER BY id".replace("j ->> 'a'", "(j ->> 'a')"))["id"].to_pylist()
    assert expected
    assert sorted(node.scan(f"file://{folder}/t.parquet", columns=["id"], filter=condition)["id"].to_pylist()) == expected
    assert ask(f"SELECT id FROM t WHERE {condition} ORDER BY id")["id"].to_pylist() == expected


def physical_plan(ask, sql):
    return ask(f"EXPLAIN {sql}")["plan"][-1].as_py()


def test_filters_are_pushed_down(ask):
    conditions = [
        "month(ts) = 2 AND dayname(ts) = 'Monday' AND len(s) > 1 AND if(n > 5, s, 'a') = ifnull(s, 'b') AND regexp_matches(s, '^a')",
        "date_diff('day', ts, DATE '2024-01-01') < 9 AND date_diff('hour', ts, DATE '2024-01-01') > 5 AND epoch_ms(ts) > 0",
        "ts > date_add('day', -7, strptime('2024-01-01', '%Y-%m-%d')) AND date_add(ts, INTERVAL 1 DAY) < to_date('2024-02-01', 'YYYY-MM-DD')",
    ]
    for condition in conditions:
        assert "FilterExec" not in physical_plan(ask, f"SELECT n FROM events WHERE {condition}"), condition


def test_a_year_is_a_range_that_prunes(ask):
    plan = physical_plan(ask, "SELECT n FROM events WHERE year(ts) = 2022")
    assert "date_part" not in plan
    assert "FilterExec" not in plan


@pytest.mark.parametrize("key", ["year(ts)", "monthname(ts)", "strftime(ts, '%Y-%m')", "last_day(ts)"])
def test_aggregates_are_pushed_down(ask, oracle, key):
    sql = f"SELECT {key} AS k, count_if(len(s) > 1) AS long, sum(if(n % 2 = 0, 1, 0)) AS even FROM events GROUP BY 1 ORDER BY 1"
    assert "aggregate=[" in physical_plan(ask, sql)
    assert ask(sql).to_pylist() == oracle(sql).to_pylist()


def test_unknown_functions_get_a_hint_only_for_a_near_miss(ask):
    with pytest.raises(adbc.Error, match="Did you mean 'date_diff'"):
        ask("SELECT date_dif('day', d, d) FROM t")
    with pytest.raises(adbc.Error, match="Invalid function 'soundex'") as error:
        ask("SELECT soundex(s) FROM t")
    assert "Did you mean" not in str(error.value)


def test_show_functions_has_them(ask):
    shown = ask("SHOW FUNCTIONS LIKE 'json_extract'").to_pylist()
    assert [row["syntax_example"] for row in shown] == ["json_extract(json, path)"]
