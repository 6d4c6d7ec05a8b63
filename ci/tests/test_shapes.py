"""A statement that reuses the plan of its shape has DuckDB's rows, and the types and errors of a fresh plan."""

import concurrent.futures
import datetime
import random
import re
import urllib.request

import duckdb
import psycopg
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from beside_duckdb import pair, plain
from conftest import seed
from formats.delta import Delta
from tenants import team
from test_dialect_choice import shell

ORDERS = """SELECT range AS id, nullif(range * 7 % 23, 22)::INT AS tenant, range // 500 AS part, 'n' || range * 37 % 2003 AS number,
    'item ' || range % 11 AS item, (range * 13 % 1000 / 4)::DECIMAL(9, 2) AS price, [0.0::DOUBLE, '-0.0', 'NaN', 1.5][range % 5] AS ratio,
    (TIMESTAMP '2026-01-01' + to_hours(range * 4))::TIMESTAMP_MS AS wall, wall::TIMESTAMP AT TIME ZONE 'UTC' AS ts, wall::DATE AS day FROM range(2000)"""
BOTH = {"analysis", "operators"}
# Each statement comes with the steps that it reuses.
STATEMENTS = {
    "SELECT count(*), sum(price) FROM {t} WHERE tenant = {tenant} AND wall >= {time}": BOTH,
    "SELECT min(id), max(id), count(*) FROM {t} WHERE id > {id} AND id > {id}": BOTH,
    "SELECT item, sum(price) AS total FROM {t} WHERE tenant IN ({tenant}, {tenant}) GROUP BY item ORDER BY total DESC, item LIMIT 3": BOTH,
    "SELECT id, tenant FROM {t} WHERE tenant IN ({tenant}, {tenant}) AND item LIKE '%1%' ORDER BY tenant, ts DESC LIMIT 9": BOTH,
    "SELECT id FROM {t} WHERE id < {id} ORDER BY -id LIMIT 3": BOTH,
    "SELECT id, item FROM {t} WHERE number = {number} LIMIT 1": BOTH,
    "SELECT count(DISTINCT item), max(id) FROM {t} WHERE part = {part} AND day BETWEEN {day} AND '2026-12-31'": BOTH,
    "SELECT id, sum(price) OVER (ORDER BY id) FROM {t} WHERE tenant = {tenant} ORDER BY id": BOTH,
    "WITH c AS (SELECT id, tenant FROM {t}) SELECT max(id) FROM c WHERE tenant = {tenant}::int": BOTH,
    "SELECT count(*) FROM {t} WHERE (part = {part} OR tenant < {tenant} OR tenant IS NULL) AND wall < now() + INTERVAL '9 years'": BOTH,
    "SELECT id FROM {t} WHERE (tenant, id) > ({tenant}, {id}) ORDER BY tenant, id LIMIT 5": {"operators"},
    "SELECT count(*) FROM {t} WHERE ratio >= {part} - 1 AND ts < now() + INTERVAL '9 years'": {"operators"},
    "SELECT count(*) FROM (SELECT * FROM {t} ORDER BY id LIMIT 99) AS s WHERE tenant = {tenant}": {"analysis"},
    "SELECT count(*) FROM {t} a JOIN {t} b ON a.id = b.tenant WHERE a.id <> {tenant} AND b.id > {id}": {"analysis"},
    "SELECT part FROM {t} WHERE part = {part} UNION ALL SELECT part FROM {t} WHERE part = {part} ORDER BY 1": {"analysis"},
}
VALUES = {
    "id": lambda chance: chance.randrange(1_900),
    "tenant": lambda chance: chance.randrange(22),
    "part": lambda chance: chance.randrange(4),
    "number": lambda chance: f"n{chance.randrange(2_003)}",
    "day": lambda chance: datetime.date(2026, 1, 1) + datetime.timedelta(chance.randrange(80)),
    "time": lambda chance: datetime.datetime(2026, 1, 1) + datetime.timedelta(hours=chance.randrange(7_000)),
}


def reused(server):
    with urllib.request.urlopen(f"{server.admin}/metrics") as response:
        return {step: int(count) for step, count in re.findall(r'plans_reused_total\{step="(\w+)"\} (\d+)', response.read().decode())}


def reused_since(before, server):
    return {step for step, count in reused(server).items() if count > before[step]}


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shapes")
    rows = duckdb.connect().execute("SET TimeZone = 'UTC'").sql(ORDERS).to_arrow_table()
    pq.write_to_dataset(rows, directory / "hive", partition_cols=["part"], row_group_size=100, preserve_order=True)
    flags = ["--postgres", "127.0.0.1:0", "--freshness", "always", "--reuse", "off", "--cores", "2"]
    with pair(directory, {"flat": rows}, flags=flags, row_group_rows=200) as both:
        both.table(f"CREATE EXTERNAL TABLE hive STORED AS PARQUET LOCATION 'file://{directory}/hive/'")
        both.duck.execute("CREATE VIEW hive AS FROM flat")
        both.directory = directory
        yield both


def filled(template, table, chance):
    """A statement with `?` for its constants, their values, and the statement with those in its text."""
    template = template.replace("{t}", table)
    values = [VALUES[name](chance) for name in re.findall(r"\{(\w+)\}", template)]
    text = re.sub(r"\{\w+\}", "{}", template).format(*(value if isinstance(value, int) else f"'{value}'" for value in values))
    return re.sub(r"\{\w+\}", "?", template), values, text


@pytest.mark.parametrize(("door", "table"), [("text", "hive"), ("flight", "flat"), ("postgres", "flat")])
def test_other_constants_reuse_a_plan_and_have_their_own_rows(both, door, table):
    chance = random.Random(seed(1))
    server = both.servers[0]
    with psycopg.connect(server.postgres, autocommit=True) as postgres, (postgres if door == "postgres" else both.connection).cursor() as cursor:
        for template, steps in STATEMENTS.items():
            before = reused(server)
            columns = set()
            for _ in range(7):
                sql, values, text = filled(template, table, chance)
                cursor.execute(*{"text": [text], "flight": [sql, values], "postgres": [sql.replace("%", "%%").replace("?", "%s"), values]}[door])
                assert list(map(plain, cursor.fetchall())) == both.theirs(text), text
                columns.add(str(cursor.description))
            assert len(columns) == 1, columns
            assert reused_since(before, server) == steps, template


@pytest.mark.parametrize("zone", ["UTC", "Europe/London"])
def test_unusual_values_after_usual_ones(both, zone):
    winter = [f"'2026-01-0{day} 04:00:00'" for day in range(2, 6)]
    times = [*winter, "'2026-07-01 04:30:00'", "'2026-01-02 04:00:00.0004'", "'9999-12-31 00:00:00'", "'2026-07-01'"]
    conditions = {
        "ts >= {}": [*times, *(f"'2026-0{month}-01 04:30:00+01'" for month in (1, 2, 3, 7))],
        "wall >= {}::timestamp": times,
        "tenant < {}": [1, 2, 3, 0, 23011, 2**31, 2**63, "NULL", 2.5, -1],
        "number >= {}": ["'n1'", "'n2'", "'n3'", "''", "'n''5'", "'é'", "' Marker 0 '", "'7'"],
    }
    with psycopg.connect(both.servers[0].postgres, autocommit=True) as ours, both.duck.cursor() as theirs:
        for connection in (ours, theirs):
            connection.execute(f"SET TimeZone = '{zone}'")
        for condition, values in conditions.items():
            for sql in (f"SELECT count(*) FROM flat WHERE {condition.format(value)}" for value in values):
                assert ours.execute(sql).fetchall() == theirs.execute(sql).fetchall(), sql


def test_a_bad_value_fails_as_it_did_before_the_shape_was_known(both):
    with psycopg.connect(both.servers[0].postgres, autocommit=True) as connection:
        for condition, good, bad in [("tenant = '{}'::int2::int8", "1{}", "70000"), ("day = '{}'", "2026-02-1{}", "2026-02-30")]:
            sql = f"SELECT max(id) FROM flat WHERE {condition}"
            with pytest.raises(psycopg.DataError) as fresh:
                connection.execute(sql.format(bad))
            for digit in range(3):
                connection.execute(sql.format(good.format(digit)))
            with pytest.raises(fresh.type, match=re.escape(str(fresh.value))):
                connection.execute(sql.format(bad))


@pytest.mark.parametrize("condition", ["ratio > {}", "(ratio > {} OR id < 0)", "id > {}"])
def test_a_condition_that_can_fail_sees_the_same_rows_in_a_fresh_and_in_a_reused_plan(both, condition):
    # The first row would divide by zero, and its ratio is NULL.
    for least in range(4):
        sql = f"SELECT count(*) FROM flat WHERE {{}} {condition.format(least)}"
        both.check(sql.format("5000 % id >= 0 AND"), sql.format(""))


def test_pages_of_a_partition_fit_together(both):
    for part in range(4):
        assert both.ours(f"SELECT id FROM hive WHERE part = {part} LIMIT 2 OFFSET 399") == [(500 * part + 399,), (500 * part + 400,)]


def test_an_offset_without_a_limit_skips_the_first_rows(both):
    rows = pa.table({"id": range(3_000), "part": [at // 1_000 for at in range(3_000)]})
    pq.write_to_dataset(rows, both.directory / "long", partition_cols=["part"], row_group_size=10, max_rows_per_file=250, preserve_order=True)
    for part in range(3):
        found = both.ours(f"SELECT id FROM 'file://{both.directory}/long/' WHERE part = {part} OFFSET 15")
        assert found == [(1_000 * part + at,) for at in range(15, 1_000)]


def test_concurrent_runs_share_no_state(both):
    def latest(end):
        with psycopg.connect(both.servers[0].postgres, autocommit=True) as connection:
            return connection.execute(f"SELECT id FROM flat WHERE id < {end} ORDER BY id * 2 DESC LIMIT 2").fetchall()

    ends = range(2_000, 10, -70)
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        assert list(pool.map(latest, ends)) == [[(end - 1,), (end - 2,)] for end in ends]


def test_a_statement_gets_no_function_of_an_earlier_connection(both):
    sql = "SELECT current_setting('application_name')"
    before = shell(both.servers[0], sql, "--dialect", "postgres")
    for name in ("first", "second"):
        with psycopg.connect(both.servers[0].postgres, application_name=name) as connection:
            assert connection.execute(sql).fetchall() == [(name,)]
    assert shell(both.servers[0], sql, "--dialect", "postgres") == before


def test_each_run_has_its_own_snapshot_and_schema(both):
    table = Delta(None, f"file://{both.directory}/delta", {"id": "long"})
    before = reused(both.servers[0])
    for commit in range(1, 6):
        table.delete(table.append({"id": [10 * commit, 10 * commit + 1, 10 * commit + 2]}), [2])
        assert both.ours(f"SELECT count(*), max(id) FROM '{table.url}/' WHERE id > {commit}") == [(2 * commit, 10 * commit + 1)]
    assert reused_since(before, both.servers[0]) == BOTH
    for at, row in enumerate(["9 AS a, 1 AS b"] * 3 + ["'x' AS b, 9.5 AS a"] * 3):
        both.duck.execute(f"COPY (SELECT {row}) TO '{both.directory}/changing.parquet'")
        both.check(f"SELECT * FROM 'file://{both.directory}/changing.parquet' WHERE a > {at}", f"SELECT {row}")


def test_each_run_has_its_own_caller_and_views(tmp_path):
    with team(tmp_path) as started:
        admin = started.user("admin")
        started.grant("own", "SELECT id, amount, code FROM orders WHERE has_role(tenant) OR has_role('admin')")
        sql = "SELECT count(*) FROM own WHERE id > {}"
        for at, user in enumerate(["admin"] * 4 + ["acme"] * 4 + ["globex", "acme", "globex", "admin", "acme"]):
            right = sum(order["id"] > 9 * at and user in ("admin", order["tenant"]) for order in started.orders)
            assert started.user(user).rows(sql.format(9 * at)) == [(right,)], user
        # The codes of the hidden rows are no numbers.
        for least in range(4):
            right = sum(order["tenant"] == "acme" and order["id"] > least and int(order["code"]) > 9 for order in started.orders)
            assert started.user("acme").rows(f"SELECT count(*) FROM own WHERE code::INT > 9 AND id > {least}") == [(right,)]
        for least in range(4):
            admin.rows(f"SELECT max(id) FROM orders WHERE id > {least}")
            started.user("acme").rows(sql.format(200 + least))
        assert all(reused(started.nodes[0]).values())
        assert "orders" in started.user("acme").refusal("SELECT max(id) FROM orders WHERE id > 7")
        admin.run("REVOKE SELECT ON own FROM acme")
        assert "own" in started.user("acme").refusal(sql.format(1))
        for least in range(4):
            admin.rows(sql.format(300 + least))
        admin.run("CREATE OR REPLACE VIEW own AS SELECT id, amount, code FROM orders WHERE id = 3")
        assert admin.rows(sql.format(2)) == [(1,)]


@pytest.mark.parametrize("rows", [10, 60_000])
def test_a_run_starts_over_at_an_overwrite_whether_its_result_is_short_or_long(tmp_path, rows):
    chance = random.Random(1)

    def write(name, ids, text):
        pq.write_table(pa.table({"id": ids, "text": [text] * len(ids), "noise": [chance.randbytes(40) for _ in ids]}), tmp_path / name)

    write("0.parquet", range(60_000), "old")
    write("1.parquet", range(60_000, 120_000), "old")
    sql = f"SELECT id, text FROM 'file://{tmp_path}/' WHERE id BETWEEN {{}} AND {{}}"
    with pair(tmp_path, {}, flags=["--freshness", "ttl=1h"]) as both:
        for first in range(3):
            assert both.ours(sql.format(first, first)) == [(first, "old")]
        write("1.parquet", [60_000], "new")
        before = reused(both.servers[0])
        assert sorted(both.ours(sql.format(60_000 - rows, 60_001))) == [*((at, "old") for at in range(60_000 - rows, 60_000)), (60_000, "new")]
        assert reused_since(before, both.servers[0]) == BOTH
