"""What DuckLake tables share with all others: rights, clusters, drivers, refreshes, warm rules and prefetching, also during maintenance."""

import contextlib
import itertools
import re
import types

import conftest
import grpc
import pyarrow.flight as flight
import pytest
from access import Authority, new_token, section
from doors import ERRORS, cluster, rows_of, until
from ducklake.fixtures import ORDERS, both_databases, catalog, postgres, reader_uri, site, writer  # noqa: F401
from ducklake.writer import orders
from formats.clients import Clients
from formats.compare import assert_rows
from formats.reference import Reference
from test_access import User
from test_warm import after_a_turn, rule_text

# ruff: noqa: F811

REFRESH = f"REFRESH TABLE {ORDERS.url}"


def lake_with_all_kinds_of_rows(site, database, **options):
    """Returns a lake whose `orders` have the ids from 16 to 124, in files and inlined, with deletes of each kind."""
    lake = site.lake(database, **options)
    lake.create("orders", *((first, first + 20) for first in range(0, 120, 20)), (120, 126))
    lake.run("DELETE FROM orders WHERE id < 15", "DELETE FROM orders WHERE id IN (15, 125)")
    return lake


# Clients


def test_drivers_and_the_command_line(site):
    clients = site.serve(lake_with_all_kinds_of_rows(site, "sqlite"))
    assert_rows(clients.get(ORDERS), orders(16, 125))
    assert_rows(clients.cli_select(Reference(ORDERS.url, 2)), orders(20))
    assert b"DuckLake" in clients.doors.run("info", ORDERS.url)
    with clients.doors.connection.cursor() as cursor:
        cursor.execute(f"SELECT * FROM {ORDERS.url} WHERE id >= ? ORDER BY id", [118])
        assert cursor.fetchall() == orders(118, 125)
    connection = site.psycopg(clients, dbname="lake")
    assert connection.execute("SELECT * FROM main.orders WHERE id >= %s ORDER BY id", [118], prepare=True).fetchall() == orders(118, 125)
    assert connection.execute("SELECT tablename FROM pg_catalog.pg_tables WHERE schemaname = 'main'").fetchall() == [("orders",)]


@pytest.mark.slow
@pytest.mark.seconds(10)
def test_data_on_s3(site, s3):
    host = s3.endpoint.removeprefix("http://")
    site.request.getfixturevalue("writer")(
        f"CREATE SECRET (TYPE s3, KEY_ID 'testkey', SECRET 'testsecret', REGION 'us-east-1', ENDPOINT '{host}', URL_STYLE 'path', USE_SSL false)"
    )
    lake = lake_with_all_kinds_of_rows(site, "postgres", data="s3://lake/ducklake")
    # The folders of these partitions have escapes in their names.
    lake.run("ALTER TABLE orders SET PARTITIONED BY (item)")
    lake.insert("orders", 125, 140)
    clients = site.serve(lake, "--source", "s3://lake/", env=s3.env)
    clients.expect(ORDERS, orders(16, 140))
    lake.compact()
    clients.expect(ORDERS, orders(16, 140))


# Freshness and maintenance


def test_a_commit_is_seen_after_a_refresh_and_a_new_table_at_once(site):
    lake = site.lake("sqlite")
    lake.create("orders", (0, 2))
    clients = site.serve(lake, freshness="1h")
    for first, end in [(2, 4), (4, 30)]:
        clients.expect(ORDERS, orders(first))
        lake.insert("orders", first, end)
        clients.expect(ORDERS, orders(first))
        clients.sql(REFRESH)
    clients.expect(ORDERS, orders(30))
    lake.create("later", (0, 2))
    clients.expect(Reference("lake.main.later"), orders(2))


@pytest.mark.slow
@pytest.mark.seconds(4)
def test_a_warm_rule_loads_each_commit(site):
    lake = site.lake("postgres")
    lake.create("orders", (0, 20))
    clients = site.serve(catalog(reader_uri(lake)) + rule_text(ORDERS.url), "--reuse", "off", freshness="1h")
    after_a_turn(clients.server)
    for first, end in [(20, 40), (40, 42)]:
        lake.insert("orders", first, end)
        after_a_turn(clients.server)
        missed = clients.stat("chunks_missed")
        clients.expect(ORDERS, orders(end))
        assert clients.stat("chunks_missed") == missed


def test_the_first_viewer_after_a_commit_finds_the_work_done(site):
    lake = site.lake("sqlite")
    lake.create("orders", (0, 20))
    clients = site.serve(lake, freshness="1h")
    statement = f"SELECT sum(id * id) FROM {ORDERS.url}"
    for _ in range(3):
        clients.sql(statement)
    lake.insert("orders", 20, 40)
    clients.sql(REFRESH)
    until(lambda: clients.server.act("stats")[0]["prefetch"]["row_groups"] > 0, "the new file is prefetched")
    reused = clients.stat("states_reused")
    assert clients.sql(statement) == [(sum(number**2 for number in range(40)),)]
    assert clients.stat("states_reused") == reused + 2


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("door", ["scan", "shares", "select"])
@pytest.mark.quick("select-1", "scan-1")
@pytest.mark.seconds(4)
def test_a_request_starts_again_if_maintenance_has_deleted_its_files(site, door, nodes):
    lake = lake_with_all_kinds_of_rows(site, "sqlite")
    clients = site.serve(lake, freshness="1h", nodes=nodes)
    # This caches the list of files, and none of the files.
    clients.expect(ORDERS, [], filter="id < 0")
    files = list(lake.data.rglob("*.parquet"))
    lake.compact()
    assert not any(file.exists() for file in files)
    assert_rows(getattr(clients, door)(ORDERS), orders(16, 125))


def test_repeatable_read_across_a_merge(site):
    lake = lake_with_all_kinds_of_rows(site, "sqlite")
    clients = site.serve(lake)
    reader = site.psycopg(clients)
    reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    assert reader.execute(f"SELECT id FROM {ORDERS.url} WHERE id = 50").fetchall() == [(50,)]
    lake.insert("orders", 125, 128)
    lake.call("flush_inlined_data")
    lake.call("merge_adjacent_files")
    clients.expect(ORDERS, orders(16, 128))
    assert reader.execute(f"SELECT * FROM {ORDERS.url} ORDER BY id").fetchall() == orders(16, 125)
    # The merge has removed the statistics of the transaction's files.
    assert reader.execute(f"SELECT * FROM {ORDERS.url} WHERE item IN ('item 70', 'item 122') ORDER BY id").fetchall() == orders(70, 71) + orders(122, 123)
    reader.execute("COMMIT")
    assert reader.execute(f"SELECT count(*) FROM {ORDERS.url}").fetchall() == [(112,)]


# Clusters


@both_databases
@pytest.mark.parametrize("one_node", ["1B", "1GiB"], ids=["stages", "one-node"])
@pytest.mark.quick("stages-sqlite")
@pytest.mark.seconds(6)
def test_three_nodes_whose_states_differ(site, database, one_node):
    lake = lake_with_all_kinds_of_rows(site, database)
    flags = (*site.flags(catalog(reader_uri(lake))), "--freshness", "1h")
    nodes = [site.closing(Clients([node])) for node in site.stack.enter_context(cluster(conftest, 3, *flags, env={}, one_node=one_node))]

    def expect(clients, table, rows):
        clients.expect(table, rows)
        joined = f"SELECT a.id % 2, count(*) FROM {table.sql} a JOIN {table.sql} b ON a.item = b.item GROUP BY 1 ORDER BY 1"
        assert clients.sql(joined) == [(parity, sum(row[0] % 2 == parity for row in rows)) for parity in (0, 1)]

    for clients in nodes:
        expect(clients, ORDERS, orders(16, 125))
    # Only the planning node knows of the new snapshot.
    lake.insert("orders", 125, 150)
    lake.run("DELETE FROM orders WHERE id < 30", "INSERT INTO orders VALUES (150, 'item 150')")
    expect(nodes[0], Reference(ORDERS.url, lake.snapshot()), orders(30, 151))

    # All nodes have a newer snapshot than the tickets.
    nodes[1].sql(REFRESH)
    planned = nodes[1].plan(ORDERS)
    lake.run("DELETE FROM orders WHERE id < 45 OR id = 150")
    nodes[1].sql(REFRESH)
    for clients in nodes:
        expect(clients, ORDERS, orders(45, 150))
    check_tickets(nodes[2], planned, orders(30, 151))

    # The rows of the tickets' snapshot move to other files.
    planned = nodes[1].plan(ORDERS)
    lake.call("flush_inlined_data")
    lake.call("merge_adjacent_files")
    expect(nodes[0], Reference(ORDERS.url, lake.snapshot()), orders(45, 150))
    check_tickets(nodes[0], planned, orders(45, 150))
    for clients in nodes:
        expect(clients, ORDERS, orders(45, 150))


@pytest.mark.parametrize("door", ["select", "shares"])
@pytest.mark.quick("select")
@pytest.mark.seconds(5)
def test_a_flush_disturbs_no_scan_on_nodes_that_never_saw_the_table(site, door):
    """The first node would send the rows of its own files before another node finds that the inlined rows are gone."""
    lake = site.lake("sqlite")
    flags = (*site.flags(catalog(reader_uri(lake))), "--freshness", "1h")
    clients = site.closing(Clients(site.stack.enter_context(cluster(conftest, 3, *flags, env={}, one_node="1B"))[:1]))
    for name in ("a", "b"):
        lake.create(name, (0, 20), (20, 40), (40, 60), (60, 62))
        assert clients.sql(f"SELECT count(*) FROM lake.main.{name}") == [(62,)]
        lake.call("flush_inlined_data")
        assert_rows(getattr(clients, door)(Reference(f"lake.main.{name}")), orders(62))


def check_tickets(clients, planned, rows):
    """The tickets return exactly the rows of their plan, or report that the table's files have changed."""
    try:
        for endpoint in planned.endpoints:
            clients.messages(endpoint.ticket.ticket)
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.ABORTED, error.details()
    else:
        assert_rows(clients.redeem(planned), rows)


# Rights


def users_of(site, lake, **roles):
    """Starts a server with these roles, and returns a user of each. `admin` may read all."""
    roles["admin"] = {"read": [f"file://{site.data}/"]}
    authority = Authority(site.directory)
    tokens = {name: new_token() for name in roles}
    access = section([{"name": name, "tokens": {name: tokens[name][1]}, **rights} for name, rights in roles.items()], authority)
    [server] = site.stack.enter_context(cluster(conftest, 1, *site.flags(catalog(reader_uri(lake)), access), "--freshness", "always", env={}))
    return types.SimpleNamespace(**{name: User(server, authority, secret) for name, (secret, _) in tokens.items()})


def check_refused(user, name, pattern):
    # A count needs no file.
    for request in (user.scan, user.info, lambda name: user.act("info", url=name), lambda name: user.sql(f"SELECT count(*) FROM {name}")):
        with pytest.raises(ERRORS, match=pattern):
            request(name)


def redeem(user, ticket):
    return rows_of(user.client.do_get(flight.Ticket(ticket), user.options).read_all())


def forgeries(ticket):
    """Yields the ticket with each subset of the occurrences of `hr` replaced by `pr`, which keeps the lengths in the message."""
    first, *rest = re.split(rb"\bhr\b", ticket)
    assert rest
    for names in itertools.product([b"hr", b"pr"], repeat=len(rest)):
        yield first + b"".join(name + part for name, part in zip(names, rest, strict=True))


@pytest.mark.parametrize("count", [3, 30], ids=["inlined", "file"])
def test_rights_by_url_and_by_name(site, count):
    lake = site.lake("sqlite")
    lake.run("CREATE SCHEMA pr", "CREATE SCHEMA hr")
    lake.create("pr.staff", (0, count))
    lake.create("hr.staff", (100, 100 + count))
    users = users_of(site, lake, by_url={"read": [f"file://{site.data}/pr/"]}, by_name={"tables": ["lake.pr.*"]})
    # First cold, and then cached for another caller.
    for _ in range(2):
        for user in (users.by_url, users.by_name):
            assert user.sql("SELECT * FROM lake.pr.staff ORDER BY id") == orders(count)
            assert sorted(row for endpoint in user.info("lake.pr.staff").endpoints for row in redeem(user, endpoint.ticket.ticket)) == orders(count)
            assert user.sql("SELECT table_schema FROM information_schema.tables WHERE table_name = 'staff'") == [("pr",)]
            check_refused(user, "lake.hr.staff", "(?i)not.?found")
        assert users.admin.sql("SELECT count(*) FROM lake.hr.staff") == [(count,)]

    [ticket] = [endpoint.ticket.ticket for endpoint in users.admin.info("lake.hr.staff").endpoints]
    assert redeem(users.admin, ticket) == orders(100, 100 + count)
    for user, forged in itertools.product((users.by_url, users.by_name), forgeries(ticket)):
        with contextlib.suppress(*ERRORS):
            assert set(redeem(user, forged)) <= set(orders(count)), forged


def test_tables_that_share_a_folder(site):
    lake = site.lake("sqlite")
    lake.create("orders", (0, 20), (20, 22))
    lake.run("ALTER TABLE orders RENAME TO former")
    lake.create("orders", (100, 120), (120, 122))
    assert len({file.parent for file in lake.data.rglob("*.parquet")}) == 1
    users = users_of(site, lake, granted={"tables": [ORDERS.url]})
    for _ in range(2):
        assert users.admin.sql("SELECT * FROM lake.main.former ORDER BY id") == orders(22)
        assert users.granted.sql(f"SELECT * FROM {ORDERS.url} ORDER BY id") == orders(100, 122)
        check_refused(users.granted, "lake.main.former", "(?i)not.?found")
    [ticket] = [endpoint.ticket.ticket for endpoint in users.admin.info("lake.main.former").endpoints]
    for forged in (ticket, ticket.replace(b"former", b"orders")):
        with pytest.raises(ERRORS):
            redeem(users.granted, forged)


def test_added_files_outside_the_sources_or_the_rights(site):
    lake = site.lake("sqlite")
    for table, folder in [("private", site.data / "hr"), ("outside", site.directory / "elsewhere")]:
        lake.create(table, (0, 2))
        lake.add_file(table, folder / "added.parquet", "SELECT 2::BIGINT AS id, 'item 2' AS item")
    users = users_of(site, lake, analyst={"read": [f"file://{site.data}/main/"]})
    for _ in range(2):
        check_refused(users.analyst, "lake.main.private", "(?i)unauthorized")
        check_refused(users.admin, "lake.main.outside", "(?i)unauthorized")
        assert users.admin.scan("lake.main.private") == 3 and users.admin.sql("SELECT count(*) FROM lake.main.private") == [(3,)]
