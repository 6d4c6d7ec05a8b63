"""Commits after a gap, tables that come and go, and the requests and dollars that finding them costs."""

import contextlib
import json
import pathlib
import urllib.request
from collections.abc import Callable, Iterator

import psycopg
import pytest
from aws.cloud import Cloud, source
from aws.fixtures import cloud_fixture  # noqa: F401
from aws.s3 import Bucket, is_listing
from doors import ERRORS, until
from formats.clients import Clients, serving
from formats.store import recording_bucket
from tenants import User
from test_bill import ONE, PRICES, billed
from test_large_iceberg import History, catalog, hadoop
from test_warm_equals_fresh import DeltaHistory, Folder

from lab.mock_store import MockStore, mock_store

EXPRESS = "fast--use1-az4--x-s3"
Naming = Callable[[int], str]


@pytest.fixture(scope="module")
def store() -> Iterator[MockStore]:
    with mock_store() as store:
        yield store


@pytest.fixture(scope="module")
def clients(store: MockStore) -> Iterator[Clients]:
    with serving(1, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        yield clients


@pytest.mark.parametrize("naming", [hadoop, catalog])
def test_an_iceberg_commit_after_a_gap_is_found(store: MockStore, clients: Clients, naming: Naming) -> None:
    table = History(store, naming, 498, 497, has_hint=False)
    table.check(clients)
    for number, needs_refresh in [(501, False), (702, False), (998, True), (1_001, False), (123_456, True)]:
        table.version = number - 1
        table.commit()
        if needs_refresh:
            clients.sql(f"REFRESH TABLE '{table.url}'")
        table.check(clients)
    assert table.check(clients)["LIST"] == 4


def test_a_delta_checkpoint_after_a_gap_is_found() -> None:
    with recording_bucket() as store, serving(1, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        folder = Folder(store, 0)
        store.objects.clear()
        table = DeltaHistory(folder)
        for commits in (1, 3, 120):
            for _ in range(commits):
                table.add()
            table.checkpoint()
            for version in range(table.version - commits + 1, table.version):
                table.remove_version(version)
            assert clients.sql(f"SELECT count(*) FROM '{folder.url}/'") == [(len(table.ids),)]


def test_a_check_on_s3_express_lists_the_metadata_once(store: MockStore, cloud: Cloud) -> None:
    empty = History(store, hadoop, 1, 0, has_hint=False).metadata | {"snapshots": [], "current-snapshot-id": -1, "refs": {}}
    objects = {f"t/metadata/old-{at}.avro": b"old" for at in range(1_000)}
    cloud.s3.buckets[EXPRESS] = Bucket(objects)
    user = User(cloud.start(cloud.user.env, source(f"s3://{EXPRESS}/")), "")
    for number in (498, 498, 5_001):
        empty["schemas"][0]["fields"][0]["name"] = f"of_{number}"
        objects[f"t/metadata/{hadoop(number)}"] = json.dumps(empty | {"location": f"s3://{EXPRESS}/t"}).encode()
        cloud.s3.requests.clear()
        assert user.plan({"url": f"s3://{EXPRESS}/t/"}).schema.names[0] == f"of_{number}"
        pages = [request for request in cloud.s3.requests if is_listing(request) and request.query.get("prefix") == "t/metadata/"]
        assert len(pages) == 2


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Clients, pathlib.Path]]:
    root = tmp_path_factory.mktemp("arrivals")
    with serving(1, "--source", root, "--writable", root, "--discover", "--freshness", "1h", "--postgres", "127.0.0.1:0", env={}) as clients:
        clients.sql("SHOW TABLES")
        yield clients, root


def upload(folder: pathlib.Path) -> None:
    folder.mkdir(parents=True)
    (folder / "part-0.parquet").write_bytes(ONE)


def test_a_polled_table_is_found_at_once_at_every_door(local: tuple[Clients, pathlib.Path]) -> None:
    clients, root = local
    body = json.dumps({"statement": "FROM by_http.t"}).encode()
    over_http = urllib.request.Request(f"{clients.server.admin}/api/sql", body, {"Content-Type": "application/json"})
    with psycopg.connect(clients.server.postgres, options="-csearch_path=by_path,public", autocommit=True) as connection:
        doors = {
            "by_scan": lambda: clients.server.scan("By_Scan.T"),
            "by_sql": lambda: clients.sql("FROM by_sql.t"),
            "by_show": lambda: clients.sql("SHOW CREATE TABLE by_show.t"),
            "by_action": lambda: clients.server.act("info", {"url": "by_action.t"}),
            "by_path": lambda: connection.execute("SELECT * FROM t").fetchall(),
            "by_http": lambda: urllib.request.urlopen(over_http).read(),
        }
        for schema, door in doors.items():
            for _ in range(5):
                with contextlib.suppress(psycopg.errors.UndefinedTable, *ERRORS):
                    assert not door()
            upload(root / schema / "t")
            assert door(), schema


def test_a_deleted_prefix_leaves_the_list_of_tables(local: tuple[Clients, pathlib.Path]) -> None:
    clients, root = local
    upload(root / "doomed")
    clients.sql("REFRESH TABLE doomed")
    assert "doomed" in str(clients.sql("SHOW TABLES"))
    clients.doors.run("rm", f"file://{root}/doomed/", "--recursive")
    assert "doomed" not in str(clients.sql("SHOW TABLES"))


@pytest.mark.parametrize("runs", [0, 4])
def test_a_deleted_prefix_no_longer_hides_a_later_schema(local: tuple[Clients, pathlib.Path], runs: int) -> None:
    clients, root = local
    table = f"hidden{runs}"
    upload(root / table)
    upload(root / "acme" / table)
    (root / "acme" / table / "part-1.parquet").write_bytes(ONE)
    clients.sql(f"REFRESH TABLE acme.{table}")
    with psycopg.connect(clients.server.postgres, autocommit=True, options="-c search_path=acme,public") as connection:
        count = f"SELECT count(*) FROM {table}".encode()
        assert [connection.execute(count).fetchone() for _ in range(runs)] == [(2,)] * runs
        clients.doors.run("rm", f"file://{root}/acme/{table}/", "--recursive")
        assert connection.execute(count).fetchone() == (1,)


def test_local_files_cost_and_save_no_dollars(local: tuple[Clients, pathlib.Path]) -> None:
    clients, root = local
    upload(root / "free")
    for _ in range(5):
        clients.server.scan(f"file://{root}/free/")
    until(lambda: clients.sql("SELECT sum(reads) FROM system.usage WHERE url LIKE '%/free%'") == [(5,)], "the scans are charged")
    assert clients.sql("SELECT sum(store_requests) > 0, max(store_cost), max(abs(saved_cost)) FROM system.usage") == [(True, 0, 0)]
    assert clients.sql("SELECT max(store_cost) FROM system.sizing") == [(0,)]
    assert clients.stat("net_saved_cost") == 0


def test_a_5xx_response_is_counted_and_has_no_price(tmp_path: pathlib.Path) -> None:
    with billed(tmp_path) as lake:
        failed = []
        for work in (lambda: lake.bi.get("s3://lake/shop/parts/"), lambda: lake.etl.sql("COPY (SELECT 1) TO 's3://lake/out/a.parquet'")):
            start = len(lake.store.seen)
            lake.store.failures += [500, 503]
            work()
            failed += lake.store.seen[start : start + 2]
        cost = pytest.approx(sum(map(PRICES.get, lake.store.seen)) - sum(map(PRICES.get, failed)))
        assert lake.figures()[0]["bill"]["cost"] == cost
        usage = "SELECT sum(store_requests) AS requests, sum(store_cost) AS cost FROM system.usage"
        until(lambda: lake.root.sql(usage) == [{"requests": len(lake.store.seen), "cost": cost}], "the users pay the same")
