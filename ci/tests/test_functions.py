"""The everyday functions in scans, on other nodes and on the wire. sql/pipeline/cases/functions has their results."""

import contextlib
import datetime as dt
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
            "n": pa.array(some([None, *range(-9, 10)]), pa.int32()),
            "x": some([None, 0.0, -2.5, 1.25, float("inf")]),
            "b": some([None, True, False]),
            "s": some(TEXTS),
            "category": pa.array(some(["a", None, "b", ","])).dictionary_encode(),
            "ts": ts,
            "tz": pa.array(ts, pa.timestamp("us", "UTC")),
            "d": [time and time.date() for time in ts],
            "far": some([dt.datetime(9999, 12, 31, 23, 59, 59, 999_000), dt.datetime(1000, 1, 1)]),
            "l": some([None, [], [3, None, 1, 2], [2]]),
            "j": some(DOCUMENTS),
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


def test_calls_over_columns_of_files(ask, oracle):
    """Such columns have metadata, and their texts are views or dictionaries."""
    calls = ["year(tz)", "date_diff('day', d, far)", "date_add(d, n)", "strftime(ts, '%Y-%m')", "printf('%s %d', s, n)", "len(s)", "md5(category)"]
    calls += ["string_split(s, category)", "regexp_extract(s, category)", "if(b, n, x)", "ifnull(category, 'none')", "list_sort(l)", "j ->> '$.a'"]
    assert_same(ask, oracle, calls, "FROM t ORDER BY id")
    aggregates = ["count_if(b)", "arg_max(s, id)", "histogram(category)", "mad(d)", "quantile_disc(s, 0.5)", "first(s ORDER BY id)"]
    assert_same(ask, oracle, aggregates, "FROM t GROUP BY g ORDER BY g")


def test_calls_below_an_aggregate(ask, oracle):
    inner = "SELECT epoch_us(ts) AS a, ceiling(n) AS b, epoch_ms(id) AS c, ifnull(id, 0) AS e, if(true, n, 0) AS f FROM t ORDER BY id LIMIT 50"
    assert_same(ask, oracle, ["max(a)", "sum(b)", "min(c)", "max(e)", "min(f)"], f"FROM ({inner})")


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        ("FROM t WHERE row_number() OVER () > 1", "QUALIFY"),
        ("SELECT 1 FROM t GROUP BY sum(id)", "an aggregate at this place"),
        ("SELECT median(d) FROM t", r"median\(Date32\)"),
        ("SELECT printf('%d', 1.5)", "type d does not take a float"),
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


def test_scans_know_the_json_librarys_names(node, oracle, folder):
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


def test_calls_of_parameters(ask):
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
