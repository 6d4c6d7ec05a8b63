"""REFRESH TABLE, and the listings that nodes share. Expected rows follow from how the files are made."""

# The cases that need no port are in server/engine/src/engine/refresh_tests.rs.

import contextlib
import itertools
import json
import signal
import threading
import time
import types
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import conftest
import psycopg
import psycopg2
import pyarrow as pa
import pytest
from aws.mock import Mock, Refusal, as_json
from doors import ERRORS, Refused, cluster
from formats import store as recording
from formats.catalogs import catalog_section
from formats.clients import Clients
from formats.iceberg import Iceberg
from formats.reference import Reference
from source_states import wait_until_checked
from test_write_rights import User, audited, configure
from writers import by_pyarrow

CONFIGURATION = """
source = [{ url = "s3://lake/" }, { url = "s3://lake/fixed/", freshness = "immutable" }, { url = "s3://lake/short/", freshness = "1s" }]
tables = { Named = "s3://lake/named/" }
"""
NUMBERS = itertools.count()


class Handler(recording.Handler):
    def respond(self, *args, **keys):
        """The next response about the path `held` waits, with what the store had when it was asked."""
        if (held := self.server.held) and held.path in self.path.replace("%2F", "/"):
            self.server.held = None
            held.has_arrived.set()
            held.may_leave.wait()
        with contextlib.suppress(ConnectionError):
            super().respond(*args, **keys)


class Catalog(Mock):
    """An Iceberg REST catalog with the namespace `sales`."""

    tables = {}

    def refuse(self, refusal):
        return as_json(refusal.status, {"error": {"type": refusal.code, "message": refusal.message, "code": refusal.status}})

    def respond(self, request):
        if request.path.endswith("/config"):
            return as_json(200, {"defaults": {}, "overrides": {}})
        if request.path.endswith("/namespaces"):
            return as_json(200, {"namespaces": []})
        if table := self.tables.get(request.path.partition("/namespaces/sales/tables/")[2]):
            return as_json(200, {"metadata-location": table.metadata_urls[-1], "metadata": table.metadata})
        raise Refusal(404, "NoSuchTableException", "No such table")


def file(*ids):
    return by_pyarrow(pa.table({"id": ids}))


@pytest.fixture(scope="module")
def store():
    with recording.recording_bucket() as store:
        store.RequestHandlerClass, store.held = Handler, None
        yield store


@contextlib.contextmanager
def three_nodes(store, *flags):
    with cluster(conftest, 3, "--freshness", "1h", *flags, env=store.env) as nodes, contextlib.ExitStack() as stack:
        for node in nodes:
            wait_until_checked(node)
        yield [stack.enter_context(contextlib.closing(Clients([node]))) for node in nodes]


@pytest.fixture(scope="module")
def nodes(store, tmp_path_factory):
    configuration = tmp_path_factory.mktemp("refresh") / "server.toml"
    with Catalog() as catalog:
        configuration.write_text(CONFIGURATION + catalog_section(name="prod", kind="iceberg-rest", uri=catalog.url))
        with three_nodes(store, "--config", configuration, "--postgres", "127.0.0.1:0", "--discover") as nodes:
            for node in nodes:
                node.sql("SHOW TABLES")
            yield nodes


@pytest.fixture(params=["hourly", "fixed"])
def key(request):
    """A new table's folder."""
    return f"{request.param}/t{next(NUMBERS)}"


def expect(nodes, table, ids, **scan):
    for node in nodes:
        node.expect_ids(Reference(table), ids, **scan)


def refresh(nodes, table):
    assert nodes[0].server.act("refresh", {"url": table}) == [None]


@contextlib.contextmanager
def requests_of(store):
    start, seen = len(store.requests), []
    yield seen
    seen += store.requests[start:]


@pytest.mark.quick("hourly")
def test_a_cluster_lists_once_and_a_refresh_costs_that_listing(nodes, store, key):
    url = f"s3://lake/{key}/"
    store.objects |= {f"{key}/{number}.parquet": file(number) for number in range(4)}
    with requests_of(store) as requests:
        for node in nodes:
            node.sql(f"DESCRIBE '{url}'")
    assert requests.count(f"LIST {key}/") == 1
    expect(nodes, url, range(4))
    with requests_of(store) as requests:
        refresh(nodes, url)
        expect(nodes, url, range(4))
    # The owner lists again for a node whose request took so long that the listing may be older than the refresh.
    assert set(requests) == {f"LIST {key}/"} and len(requests) <= len(nodes)

    store.objects |= {f"{key}/1.parquet": file(7), f"{key}/4.parquet": file(8)}
    del store.objects[f"{key}/2.parquet"]
    refresh(nodes, f"{url[:-1]}0")
    expect(nodes, url, range(4))
    with requests_of(store) as requests:
        refresh(nodes, url[:-1])
        expect(nodes, url, [0, 7, 3, 8])
    assert set(requests) == {f"LIST {key}/", f"GET {key}/1.parquet", f"GET {key}/4.parquet"}


@pytest.mark.quick("hourly")
def test_commits(nodes, store, key):
    table = Iceberg(store, f"s3://lake/{key}", {"id": "long"})
    for number, below in enumerate(["", "", "/data/"]):
        table.append({"id": [number]})
        refresh(nodes, f"s3://lake/{key}{below}")
        expect(nodes, f"s3://lake/{key}/", range(number + 1))


@pytest.mark.quick("hourly")
def test_a_catalogs_table_is_committed_moved_and_dropped(nodes, store, key):
    name = key.rpartition("/")[2]
    table = Catalog.tables[name] = Iceberg(store, f"s3://lake/{key}", {"id": "long"})
    for number, refreshed in enumerate([f"prod.sales.{name}", f'"prod"."sales"."{name}"', f"'s3://lake/{key}/'"]):
        table.append({"id": [number]})
        nodes[0].sql(f"REFRESH TABLE {refreshed}")
        expect(nodes, f"prod.sales.{name}", range(number + 1))
    Catalog.tables[name] = Iceberg(store, f"s3://lake/{key}-moved", {"id": "long"})
    Catalog.tables[name].append({"id": [9]})
    with psycopg.connect(nodes[0].server.postgres, dbname="prod", options="-csearch_path=other,sales") as connection:
        connection.execute(f"REFRESH TABLE {name}")
    expect(nodes, f"prod.sales.{name}", [9])
    del Catalog.tables[name]
    with pytest.raises(ERRORS, match="no such table"):
        refresh(nodes, f"prod.sales.{name}")
    assert [node.refusal(Reference(f"prod.sales.{name}"))[0] for node in nodes] == ["NOT_FOUND"] * 3


@pytest.mark.parametrize("what", ["listing", "footer"])
@pytest.mark.quick("fixed-*")
def test_a_response_in_flight_does_not_outlast_a_refresh(nodes, store, key, what):
    url = f"s3://lake/{key}/" + ("a.parquet" if what == "footer" else "")
    store.objects[f"{key}/a.parquet"] = file(1)
    store.held = held = types.SimpleNamespace(has_arrived=threading.Event(), may_leave=threading.Event())
    held.path = f"{key}/"
    with ThreadPoolExecutor() as pool:
        early = pool.submit(nodes[1].server.scan, url)
        try:
            assert held.has_arrived.wait(60)
            store.objects[f"{key}/{'a' if what == 'footer' else 'b'}.parquet"] = file(2)
            refresh(nodes, url)
        finally:
            held.may_leave.set()
        early.result()
    expect(nodes[::-1], url, [2] if what == "footer" else [1, 2])


@pytest.mark.slow
@pytest.mark.seconds(3)
def test_other_partitions_keep_their_listings(nodes, store):
    one = file(1)
    large = {f"large/day={day}/{number}.parquet": one for day in range(10, 70) for number in range(1 if day in (20, 30) else 100)}
    store.objects |= large
    for day in (20, 30):
        expect(nodes, "s3://lake/large/", [1], filter=f"day = {day}")
    store.objects |= {"large/day=20/new.parquet": file(2)}
    with requests_of(store) as requests:
        refresh(nodes, "s3://lake/large/day=20/")
        expect(nodes, "s3://lake/large/", [1], filter="day = 30")
        expect(nodes, "s3://lake/large/", [1, 2], filter="day = 20")
    assert requests.count("LIST large/") <= len(nodes) and "LIST large/day=30/" not in requests
    store.objects["large/day=100/new.parquet"] = file(4)
    refresh(nodes, "s3://lake/large/day=100")
    expect(nodes, "s3://lake/large/", [4], filter="day = 100")
    recording.drop(store, "s3://lake/large")


def test_every_door(nodes, store):
    server = nodes[0].server

    def in_a_transaction():
        with contextlib.closing(psycopg2.connect(server.postgres)) as connection, connection.cursor() as cursor:
            cursor.execute('/* {"app": "dbt"} */\n  refresh table "flightcache"."public"."Named";')
            assert cursor.statusmessage == "REFRESH TABLE"
            connection.rollback()

    def with_a_parameter():
        with psycopg.connect(server.postgres, autocommit=True) as connection:
            connection.execute("REFRESH TABLE %s", ["s3://lake/named/"], prepare=True)

    def as_an_update():
        with nodes[0].doors.connection.cursor() as cursor:
            cursor.adbc_statement.set_sql_query("REFRESH TABLE public.named")
            cursor.adbc_statement.execute_update()

    doors = [in_a_transaction, with_a_parameter, as_an_update, lambda: nodes[0].sql("REFRESH TABLE named")]
    doors += [lambda: nodes[0].doors.run("refresh", "named"), lambda: nodes[0].doors.run("sql", "REFRESH TABLE 's3://lake/named'")]
    body = json.dumps({"statement": "REFRESH TABLE named"}).encode()
    over_http = urllib.request.Request(f"{server.admin}/api/sql", body, {"Content-Type": "application/json"})
    for number, door in enumerate([*doors, lambda: urllib.request.urlopen(over_http).read()]):
        store.objects[f"named/{number}.parquet"] = file(number)
        door()
        assert sorted(nodes[number % 3].sql("SELECT id FROM named")) == [(id,) for id in range(number + 1)], number


def test_what_cannot_be_refreshed(nodes):
    for rest, why in [
        ("named", "write REFRESH TABLE"),
        ("TABLE named, other", "write REFRESH TABLE"),
        ("MATERIALIZED VIEW named", "write REFRESH TABLE"),
        ("TABLE missing", "no such table"),
        ("TABLE 's3://elsewhere/t/'", "source"),
        ("TABLE 's3://lake/a/../b/'", "s3://lake/a/../b/"),
    ]:
        with pytest.raises(ERRORS, match=why):
            nodes[0].sql(f"REFRESH {rest}")


def test_a_new_table_is_discovered(nodes, store):
    for name, refreshed in [("first", "'s3://lake/shop/first/'"), ("second", "shop.second")]:
        store.objects[f"shop/{name}/part-0.parquet"] = file(1)
        nodes[0].sql(f"REFRESH TABLE {refreshed}")
        assert [node.sql(f"SELECT id FROM shop.{name}") for node in nodes] == [[(1,)]] * 3


def test_only_writers_and_managers_may(store, tmp_path):
    roles = {"reader": {"read": ["s3://lake/"]}, "job": {"write": ["s3://lake/own/"]}, "manager": {"manage": True}}
    configuration = configure(tmp_path, roles)
    configuration.write_text(configuration.read_text() + '\n[tables]\nown = "s3://lake/own"\npay = "s3://lake/pay/"')
    with open(tmp_path / "log", "w") as log:
        server = conftest.Server("--source", "s3://lake/", "--config", configuration, env=store.env, log=log)
    try:
        allowed = [("job", "own"), ("job", "s3://lake/own/day=1/"), ("manager", "pay"), ("manager", "s3://lake/")]
        denied = [("reader", "own"), *(("job", table) for table in ["pay", "missing", "s3://lake/", "s3://lake/own/../pay/", "s3://elsewhere/"])]
        for user, table in allowed:
            User(server, user).act("refresh", url=table)
        for user, table in denied:
            with pytest.raises(ERRORS, match=f"{table}: you may not refresh this"):
                User(server, user).act("refresh", url=table)
        for action in ("refreshed", "listing"):
            with pytest.raises(ERRORS, match="only servers"):
                User(server, "manager").act(action, url="s3://lake/")
    finally:
        server.stop()
    lines = [(line["who"], line["outcome"] == "ok") for line in audited(tmp_path)]
    assert lines == [(f"token:{user}", (user, table) in allowed) for user, table in [*allowed, *denied, *[("manager", "")] * 2]]


@pytest.mark.slow
@pytest.mark.seconds(5)
def test_three_nodes_list_as_often_as_one(nodes, store):
    store.objects["short/t/a.parquet"] = file(1)
    began = time.monotonic()
    with requests_of(store) as requests:
        while (periods := time.monotonic() - began) < 4:
            expect(nodes, "s3://lake/short/t/", [1])
    # A listing in use is renewed after half of its period.
    assert 0 < requests.count("LIST short/t/") <= 2 * periods + 2


@pytest.mark.slow
@pytest.mark.seconds(25)
def test_a_node_that_hangs_is_named_and_the_others_list_by_themselves(store):
    keys = [f"hung/t{number}" for number in range(12)]
    store.objects |= {f"{key}/a.parquet": file(1) for key in keys}
    with three_nodes(store, "--source", "s3://lake/") as nodes, ThreadPoolExecutor(len(keys)) as pool:
        [hung] = [node["id"] for node in nodes[0].server.act("slot_map")[0]["nodes"] if node["uri"].endswith(nodes[2].server.uri[-6:])]
        nodes[2].server.process.send_signal(signal.SIGSTOP)
        assert all(pool.map(lambda key: nodes[0].server.act("table", {"url": f"s3://lake/{key}/"}), keys))
        with pytest.raises(Refused, match=f"refreshed, but not on {hung}"):
            nodes[0].doors.run("refresh", "s3://lake/hung/")
        nodes[2].server.process.send_signal(signal.SIGCONT)
