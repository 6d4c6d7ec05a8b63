"""A row has one value, whichever files a statement opens."""

import json
import uuid
from datetime import UTC, datetime
from decimal import Decimal

import psycopg
import pyarrow as pa
import pytest
from doors import write
from pyarrow import flight
from tenants import team
from writers import by_pyarrow

PAID = datetime(2026, 1, 1, 21, tzinfo=UTC)

LOCAL = "TIMESTAMP '2026-01-02 06:00:00'"
CHOSEN_TIMES = [
    (value, "time zones")
    for value in (
        "hour(max(coalesce(paid, now())) OVER ())",
        "hour(CASE WHEN id < 0 THEN now() ELSE paid END)",
        f"CASE paid WHEN {LOCAL} THEN 1 END",
        f"if(id < 0, paid, {LOCAL})",
        f"list_contains([paid], {LOCAL})",
        "[paid]::DATE[]",
    )
]


def day(number):
    """Day 4 has other types than the rest."""
    is_odd = number == 4
    return {
        "id": [number],
        "paid": pa.array([PAID], pa.timestamp("us", "UTC" if is_odd else "Asia/Tokyo")),
        "net": pa.array([1.5]) if is_odd else pa.array([Decimal("1.5")], pa.decimal128(21, 4)),
        "n": pa.array([2], pa.float32() if is_odd else pa.int64()),
        "large": pa.array([2.0]) if is_odd else pa.array([2**53 + 1]),
    }


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def lake(request, tmp_path_factory):
    with team(tmp_path_factory.mktemp("mixed"), "--scratch-capacity", "16MiB", nodes=request.param) as started:
        write(started.directory / "lake/t", {f"day={number}/p.parquet": by_pyarrow(day(number)) for number in range(1, 7)})
        started.user("admin").run(
            f"CREATE EXTERNAL TABLE t STORED AS PARQUET LOCATION '{started.lake}t/'",
            f"CREATE EXTERNAL TABLE declared (net DOUBLE) STORED AS PARQUET LOCATION '{started.lake}t/'",
        )
        yield started


def test_more_files_give_the_same_value_or_an_error(lake):
    for user in [lake.user("admin", node) for node in range(len(lake.nodes))] * 2:
        assert user.rows("SELECT hour(paid), net, large FROM t WHERE day = 2") == [(6, Decimal("1.5"), 2**53 + 1)]
        for column, cause in [("hour(paid)", "time zones"), ("paid::DATE", "time zones"), ("net", '"net"'), ("large", "lose digits"), *CHOSEN_TIMES]:
            assert cause in user.refusal(f"SELECT {column} FROM t WHERE day IN (2, 4)")
        for condition in (f"= {2**53}", f"> {2**53}"):
            assert "lose digits" in user.refusal(f"SELECT count(*) FROM t WHERE large {condition}")
        assert user.rows("SELECT sum(n), count(DISTINCT paid), max(hour(paid AT TIME ZONE 'UTC')) FROM t") == [(12, 1, 21)]
        assert user.rows("SELECT sum(net) FROM declared") == [(9,)]


def test_integers_beside_floats_compute_as_integers_or_fail(lake):
    user = lake.user("admin")
    for value, exact in [("ceil(n * 50 * 0.07)", 7), ("n * 9007199254740993", 18014398509481986), ("(n + 1) * 4503599627370497", 13510798882111491)]:
        assert user.rows(f"SELECT {value} FROM t WHERE day = 2") == [(exact,)]
        assert "Cast it to DOUBLE" in user.refusal(f"SELECT {value} FROM (FROM t) WHERE day IN (2, 4)")
    assert user.rows("SELECT sum(n * 3 + 1), sum(n * 0.5), sum(n::BIGINT * 0.07), sum(-n * n) FROM t") == [(42, 6, Decimal("0.84"), -24)]

    for value in ("max(n)", "sum(ifnull(n, 0))", "min(CASE WHEN id > 0 THEN n END)", "max([n][1])", "max(n % 1000)", "max(list_sum([n]))", "max({'a': n}.a)"):
        assert "Cast it to DOUBLE" in user.refusal(f"SELECT m * 0.07 FROM (SELECT {value} AS m FROM t)"), value
    assert user.rows("SELECT max(m * 0.07) FROM (SELECT n::DOUBLE AS m FROM t WHERE day IN (2, 4))") == [(2 * 0.07,)]

    for value in ("greatest(n, 9007199254740993)", "9007199254740993 % n"):
        assert "Cast it to DOUBLE" in user.refusal(f"SELECT {value} FROM t WHERE day IN (2, 4)"), value

    with user.postgres() as connection:
        assert connection.execute("SELECT max(n::float8 * 0.07) FROM t WHERE day IN (2, 4)").fetchall() == [(2 * 0.07,)]
        with pytest.raises(psycopg.Error, match="Cast it to DOUBLE"):
            connection.execute("SELECT n * %s FROM t WHERE day IN (2, 4)", [Decimal("0.07")])
    for total in ("sum(n * 4503599627370495)", "sum(n * 4503599627370495) OVER ()"):
        assert "lose digits" in user.refusal(f"SELECT {total} AS total FROM t WHERE day IN (2, 4)")
    grouped = "SELECT day, sum(n), sum(n) OVER () FROM t WHERE day IN (2, 4) GROUP BY day, n HAVING sum(n) > 0 ORDER BY sum(n), day"
    assert user.rows(grouped) == [(2, 2, 4), (4, 2, 4)]
    assert "lose digits" in user.refusal("SELECT n * 4503599627370495 - 0.25 FROM t WHERE day IN (2, 4)")

    def scan(days, condition):
        return {"url": f"{lake.lake}t/", "columns": ["id"], "filter": f"day IN ({days}) AND {condition}"}

    for condition in ("n / 4 = 0", "n::VARCHAR = '2'", "concat(n, 'x') = '2x'"):
        assert user.rows(scan("2", condition)) == [(2,)]
        assert "Cast it to DOUBLE" in user.refusal(scan("2, 4", condition))
    shares = user.plan(scan("2, 4", "n * 2 = 4")).endpoints
    assert sorted(key for share in shares for key in user.redeem(share.ticket)["id"].to_pylist()) == [2, 4]
    etl = lake.user("etl")
    both = write(lake.directory / "lake/both", {"a.parquet": by_pyarrow({"n": [2]}), "b.parquet": by_pyarrow({"n": [1.5]})})
    with etl.calling() as client:
        rows = user.table(f"FROM '{both}'")
        writer, _ = client.do_put(flight.FlightDescriptor.for_command(json.dumps({"url": "scratch://etl/doubles/"})), rows.schema, etl.options)
        with writer:
            writer.write_table(rows)
            writer.write_metadata(b"commit")
    assert etl.rows("SELECT max(n * 0.1) FROM 'scratch://etl/doubles/'") == [(0.2,)]


def test_data_files_of_iceberg_are_refused_without_their_metadata(lake):
    marked = by_pyarrow(pa.table({"n": [1]}).replace_schema_metadata({"iceberg.schema": "{}"}))
    url = write(lake.directory / "lake/elsewhere", {"a.parquet": marked, "b.parquet": marked}).rstrip("/") + "/"
    admin = lake.user("admin")
    assert f"{url}**/*.parquet" in admin.refusal(f"SELECT count(*) FROM '{url}'")
    assert [admin.rows(f"SELECT sum(n) FROM '{url}{files}'") for files in ("**/*.parquet", "a.parquet")] == [[(2,)], [(1,)]]
    assert b"iceberg.schema" not in (admin.table(f"FROM '{url}a.parquet'").schema.metadata or {})
    assert b"iceberg.schema" not in (admin.table({"url": f"{url}a.parquet"}).schema.metadata or {})
    ids = by_pyarrow(pa.table([[1]], pa.schema([pa.field("n", pa.int64(), metadata={"PARQUET:field_id": "1"})])))
    by_pyiceberg = write(lake.directory / "lake/pyiceberg", {f"00000-0-{uuid.UUID(int=7)}.parquet": ids})
    assert "data folder of an Iceberg" in admin.refusal(f"FROM '{by_pyiceberg}'")
    etl = lake.user("etl")
    assert etl.command("put", lake.directory / "lake/elsewhere/a.parquet", "scratch://etl/copy/")[0] == 0
    assert etl.rows("SELECT sum(n) FROM 'scratch://etl/copy/'") == [(1,)]


def test_a_padded_key_keeps_its_spelling_in_text(lake):
    days = [("01", "11"), ("11", "01")]
    url = write(lake.directory / "lake/padded", {f"month={month}/day={day}/p.parquet": by_pyarrow({"month": [7]}) for month, day in days})
    admin = lake.user("admin")
    admin.run(f"CREATE VIEW padded AS SELECT month AS m, day FROM '{url}'")
    assert admin.rows("SELECT m || day, concat(m, '-'), m + 1 FROM (SELECT * FROM padded) ORDER BY m") == [("0111", "01-", 2), ("1101", "11-", 12)]
    assert admin.rows(f"SELECT day FROM '{url}' WHERE month::VARCHAR LIKE '0%' AND month < '9'") == [(11,)]
    assert admin.rows("SELECT format('{}:{}', m, day), printf('%s', m), printf('%d', m) FROM padded WHERE m = 1") == [("01:11", "01", "1")]
    months = "(SELECT array_agg(m ORDER BY m) AS ms FROM padded)"
    assert admin.rows(f"SELECT array_to_string(ms, ','), ms[1] || '' FROM {months}") == [("01,11", "01")]
    assert admin.rows(f"SELECT min(m::VARCHAR) FROM (SELECT unnest(ms) AS m FROM {months})") == [("01",)]
    assert admin.rows("SELECT [m]::VARCHAR[], [m]::VARCHAR, array_to_string([m, day], '') FROM padded WHERE m = 1") == [(["01"], "[01]", "0111")]
    assert admin.rows("SELECT min(m || '') FROM (SELECT m FROM padded UNION ALL SELECT NULL)") == [("01",)]
    for rows in ("SELECT m FROM padded UNION ALL SELECT id FROM t", "SELECT {'m': m}.m AS m FROM padded", "SELECT [m, m + 1] AS m FROM padded"):
        assert "month=05" in admin.refusal(f"SELECT m::VARCHAR FROM ({rows})"), rows


def test_a_delta_table_may_be_named_like_a_partition(lake):
    url = write(lake.directory / "lake/par", {"x=1/day=1/old.parquet": by_pyarrow({"n": [1]}), f"x=1/_delta_log/{0:020}.json": b"{}"})
    assert "a Delta table" in lake.user("admin").refusal(f"FROM '{url.rstrip('/')}/x=1/day=1/'")


def test_a_literal_beside_a_parameter_is_exact(lake):
    from adbc_driver_flightsql import dbapi

    with dbapi.connect(lake.nodes[0].uri, db_kwargs={"adbc.flight.sql.authorization_header": "Bearer fct_admin"}, autocommit=True) as connection:
        with connection.cursor() as cursor:
            cursor.execute("SELECT ceil(? * 0.07), 55 = ? * 0.55, ? + 0.5", (100, 100, Decimal("12345678901234567.25")))
            assert cursor.fetchall() == [(7, True, Decimal("12345678901234567.75"))]


@pytest.mark.parametrize("name, before, after", [
    ("quotient", "DECIMAL(38, 12)", "DECIMAL(38, 4)"),
    ("signs", "BIGINT UNSIGNED", "BIGINT"),
])
def test_a_job_whose_type_has_changed_keeps_its_table(lake, name, before, after):
    url = f"scratch://etl/{name}/"
    etl = lake.user("etl")
    etl.run(
        f"COPY (SELECT 3::{before} AS x) TO '{url}'",
        f"COPY (SELECT 5::{after} AS x) TO '{url}' (MODE append)",
        f"INSERT INTO '{url}' SELECT 7::{after}",
    )
    admin = lake.user("admin")
    parts = {f"day={number}/p.parquet": admin.table(f"SELECT {2 * number + 1}::{kind} AS x") for number, kind in [(1, before), (2, after), (3, after)]}
    files = write(lake.directory / f"lake/{name}", {key: by_pyarrow(table) for key, table in parts.items()})
    for user, table in [(etl, url), (admin, files)]:
        assert user.rows(f"SELECT sum(x), avg(x), max(x * 2), count(*) FILTER (x > 4.5) FROM '{table}'") == [(15, 5, 14, 2)]


def test_copy_rounds_a_double_to_the_decimal_that_it_once_wrote(lake):
    etl = lake.user("etl")
    append = "COPY (SELECT {} AS x) TO 'scratch://etl/thirds/' (MODE append)".format
    etl.run(append("0::DECIMAL(30, 15)"), append("10::DOUBLE / 3"))
    [(third,)] = etl.rows("SELECT max(x) FROM 'scratch://etl/thirds/'")
    assert third == round(Decimal(repr(10 / 3)), 15)
    assert all('"x"' in etl.refusal(append(value)) for value in ("1e15::DOUBLE", "'NaN'::DOUBLE"))


def test_an_insert_stores_the_nearest_double(lake):
    value = "839958911683745.6607"
    etl = lake.user("etl")
    etl.run("COPY (SELECT 0::DOUBLE AS x) TO 'scratch://etl/near/'", f"INSERT INTO 'scratch://etl/near/' SELECT '{value}'::DECIMAL(21, 4)")
    assert etl.rows("SELECT max(x) FROM 'scratch://etl/near/'") == [(float(value),)]
