"""Files that disagree on a time zone, or on exact against floating numbers. The nearest doubles are Python's."""

import json
import random
from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from doors import write
from tenants import team
from test_left_out import warnings
from writers import by_pyarrow

PAID = datetime(2026, 1, 1, 21, tzinfo=UTC)


def day(number):
    """Day 4 has other types than the rest. Those of `same` and `wide` give the same results."""
    is_odd = number == 4
    net = pa.array([1.5]) if is_odd else pa.array([Decimal("1.5")], pa.decimal128(21, 4))
    count = pa.array([2], pa.float32() if is_odd else pa.int64())
    # The first file lacks the field on which the others disagree.
    fields = {"a": pa.array([1])} | ({"net": net} if number > 1 else {})
    return {
        "id": [number],
        "paid": pa.array([PAID], pa.timestamp("us", "UTC" if is_odd else "Asia/Tokyo")),
        "net": net,
        "n": count,
        "s": pa.StructArray.from_arrays(list(fields.values()), list(fields)),
        "l": pa.ListArray.from_arrays([0, 1], count),
        "m": pa.MapArray.from_arrays([0, 1], pa.array(["k"]), net),
        "same": pa.array([PAID], pa.timestamp("us", "UTC" if is_odd else "+00:00")),
        "wide": pa.array([1], pa.float64() if is_odd else pa.float32()),
        "empty": pa.array([None], pa.float64()) if is_odd else pa.array([1]),
    }


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def lake(request, tmp_path_factory):
    with team(tmp_path_factory.mktemp("mixed"), "--scratch-capacity", "16MiB", nodes=request.param) as started:
        write(started.directory / "lake/t", {f"day={number}/p.parquet": by_pyarrow(day(number)) for number in range(1, 7)})
        started.user("admin").run(
            f"CREATE EXTERNAL TABLE t STORED AS PARQUET LOCATION '{started.lake}t/'",
            f"CREATE EXTERNAL TABLE whole STORED AS PARQUET LOCATION '{started.lake}t/' OPTIONS (full_schema true)",
            f"CREATE EXTERNAL TABLE declared (net DOUBLE) STORED AS PARQUET LOCATION '{started.lake}t/'",
            "CREATE VIEW every AS SELECT * FROM t",
        )
        yield started


def flight_warnings(user, call):
    """The messages in the headers of the responses to `call`, which takes a client and its options."""
    said = set()

    class Headers(flight.ClientMiddlewareFactory):
        def start_call(self, _):
            return Call()

    class Call(flight.ClientMiddleware):
        def received_headers(self, headers):
            said.update(json.loads(header)["message"] for header in headers.get("flightcache-warning", []))

    with flight.FlightClient(user.server.uri, middleware=[Headers()]) as client:
        call(client, user.options)
    return list(said)


def scan_warnings(user, **scan):
    """The warnings of a scan: when it is read, when its flight is asked for, and when a client's planner describes it."""
    asked = json.dumps(scan)
    calls = [
        lambda client, options: client.do_get(flight.Ticket(asked), options).read_all(),
        lambda client, options: client.get_flight_info(flight.FlightDescriptor.for_command(asked), options),
    ]
    if "filter" not in scan:
        body = json.dumps({"url": scan["url"], "part": {"scan": {"columns": scan["columns"]}}}).encode()
        calls.append(lambda client, options: list(client.do_action(flight.Action("flightcache.table", body), options)))
    return [flight_warnings(user, call) for call in calls]


def assert_names(at_doors, column):
    for [said] in at_doors:
        assert f'"{column}"' in said and "full_schema" in said and "day=4/p.parquet" in said and said.count("p.parquet") == 2, said


def test_every_door_warns_cold_and_warm(lake):
    for user in [lake.user("admin", node) for node in range(len(lake.nodes))] * 2:
        for table in ("t", f"'{lake.lake}t/'"):
            assert_names(warnings(user, f"SELECT hour(paid) FROM {table} WHERE day IN (2, 4)"), "paid")
            assert warnings(user, f"SELECT hour(paid) FROM {table} WHERE day = 2") == [[]] * 3
        assert_names(scan_warnings(user, url="t", columns=["paid"]), "paid")
        assert_names(scan_warnings(user, url="t", columns=["s.net"]), "s")
        assert_names(scan_warnings(user, url="t", columns=["id"], filter="net > 1"), "net")
        assert scan_warnings(user, url="t", columns=["id", "same"]) == [[]] * 3
        assert scan_warnings(user, url="t", columns=["paid"], filter="day = 2") == [[]] * 2
        assert "full_schema" in user.command("get", "t")[2]


@pytest.mark.parametrize("sql, column", [
    *((f"SELECT {column} FROM t WHERE day = 4", column) for column in ("net", "n", "s", "l", "m")),
    ("SELECT max(net) FROM whole WHERE day = 2", "net"),
    ("SELECT count(*) FROM every WHERE net > 1", "net"),
    ("SELECT id FROM t UNION ALL SELECT n FROM t", "n"),
    ("SELECT count(*) FROM (SELECT DISTINCT n FROM t)", "n"),
    ("SELECT 2 IN (SELECT n FROM t)", "n"),
    ("SELECT sum(x) FROM (SELECT id, n FROM t) AS r(k, x)", "n"),
    ("SELECT count(*) FROM t a JOIN t b USING (paid)", "paid"),
    ("SELECT count(n) FROM t WHERE day = (SELECT max(id) - 2 FROM t)", "n"),
])
def test_a_used_column_warns(lake, sql, column):
    assert_names(warnings(lake.user("admin"), sql), column)


@pytest.mark.parametrize("sql", ["SELECT id, same, wide, empty FROM t", "SELECT sum(id) FROM every", "SELECT net FROM declared"])
def test_other_columns_do_not(lake, sql):
    assert warnings(lake.user("admin"), sql) == [[]] * 3


def test_a_granted_view_names_no_file(lake):
    lake.grant("nets", "SELECT net FROM t WHERE day = 2")
    for [said] in warnings(lake.user("acme"), "SELECT * FROM nets"):
        assert "day=" not in said and "Decimal" not in said


@pytest.mark.parametrize("decimal", [pa.decimal64(18, 4), pa.decimal128(21, 4), pa.decimal128(30, 15), pa.decimal128(38, 30), pa.decimal256(60, 25)], ids=str)
def test_a_decimal_beside_a_float_is_the_nearest_double(lake, decimal):
    rng = random.Random(1)
    digits = [rng.randrange(-(10**length), 10**length) for length in range(1, decimal.precision) for _ in range(8)]
    # Neighbours become one double.
    exact = sorted(Decimal(f"{value + step}e-{decimal.scale}") for value in digits for step in (0, 1))
    doubles = [*map(float, exact), 0.5]
    files = {
        "day=1/p.parquet": by_pyarrow({"x": pa.array(exact, decimal)}, row_group_size=25, write_page_index=True),
        "day=2/p.parquet": by_pyarrow({"x": pa.array([0.5], pa.float32())}),
    }
    url = write(lake.directory / f"lake/d{decimal.precision}", files) + "/"
    admin = lake.user("admin")
    # In a cluster, a flight has several endpoints. A ticket of the whole scan returns all rows, in order.
    scanned = admin.redeem(flight.Ticket(json.dumps({"url": url, "columns": ["x"]})))
    assert scanned.column(0).combine_chunks() == pa.array(doubles)
    assert admin.rows(f"SELECT min(x), max(x), count(DISTINCT x) FROM '{url}'") == [(min(doubles), max(doubles), len(set(doubles)))]
    for bound in [doubles[0], doubles[24], doubles[25], doubles[len(doubles) // 2], doubles[-2]]:
        for operator, holds in [("=", bound.__eq__), ("<", bound.__gt__), (">=", bound.__le__)]:
            found = admin.rows(f"SELECT x FROM '{url}' WHERE x {operator} '{bound!r}'::DOUBLE ORDER BY x")
            assert found == [(value,) for value in sorted(doubles) if holds(value)], (operator, bound)


@pytest.mark.parametrize("name, before, after", [
    ("product", "DOUBLE", "DECIMAL(21, 4)"),
    ("coalesced", "DECIMAL(30, 15)", "DOUBLE"),
    ("float", "DECIMAL(15, 7)", "FLOAT"),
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
