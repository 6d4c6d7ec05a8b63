"""`system.history` has one record for each request, and `system.tables` and `table_snapshots` say as of when an answer is."""

import functools
import json
import re
import shutil
import signal

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT
from doors import until
from ducklake.fixtures import postgres, site, writer  # noqa: F401
from formats.clients import serving
from formats.delta import Delta
from formats.iceberg import Iceberg
from formats.store import recording_bucket
from source_states import wait_until_checked
from tenants import Failed, team

# ruff: noqa: F811


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    with team(tmp_path_factory.mktemp("history"), "--freshness", "always", "--prefetch", "off") as started:
        yield started


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


def records(user, marker, count=1):
    """Returns the records whose text has `marker`. A record may be made just after its client has got the last row."""

    def found():
        rows = user.table("FROM system.history ORDER BY started_at").to_pylist()
        return [row for row in rows if marker in row["statement"]]

    until(lambda: len(found()) >= count, f"the history has {marker}")
    return found()


def test_each_port_makes_one_record_with_the_user_and_the_costs(lake):
    steward = lake.user("steward")
    statement = "SELECT sum(day) AS each_port FROM orders WHERE id > {}"
    steward.rows(statement.format(1))
    with steward.postgres() as connection:
        connection.execute("SET application_name = 'panel'")
        connection.execute(statement.format("%s"), [424242]).fetchall()
    assert steward.http("/api/sql", statement.format(3))[0] == 200
    with adbc.connect(steward.server.uri, db_kwargs={"username": "x", "password": steward.secret}, autocommit=True) as db, db.cursor() as cursor:
        cursor.execute(statement.format("?"), [424242])
        cursor.fetchall()
    rows = records(steward, "each_port", 4)
    assert [(row["user_name"], row["outcome"], row["sent_rows"], row["tables"]) for row in rows] == [("token:steward", "ok", 1, f"{lake.lake}orders")] * 4
    assert rows[1]["application"] == "panel" and "424242" not in "".join(row["statement"] for row in rows) and len({row["id"] for row in rows}) == 4
    for row in rows:
        assert row["planning_seconds"] > 0 and row["cpu_seconds"] > 0
        assert row["elapsed_seconds"] == pytest.approx(row["waiting_seconds"] + row["planning_seconds"] + row["running_seconds"])
    steward.table({"url": f"{lake.lake}members.parquet", "filter": "login <> 'a scan'"})
    assert [(row["kind"], row["sent_rows"]) for row in records(steward, "a scan")] == [("scan", 2)]


def test_a_record_has_the_requests_of_planning(store):
    table = Iceberg(store, "s3://lake/history/planned", {"id": "long"})
    table.append(pa.table({"id": range(10)}))
    with serving(1, "--source", "s3://lake/", "--freshness", "always", "--prefetch", "off", env=store.env) as clients:
        wait_until_checked(clients.server)
        before = clients.stat("store_requests")
        clients.sql(f"SELECT sum(id) FROM {table.table.sql}")
        recorded = lambda: clients.sql("SELECT store_requests FROM system.history WHERE statement LIKE 'SELECT sum%'")  # noqa: E731
        until(recorded, "the statement has a record")
        assert recorded() == [(clients.stat("store_requests") - before,)]
        table.append(pa.table({"id": range(10)}))
        before = clients.stat("store_requests")
        summary = clients.sql(f"EXPLAIN ANALYZE SELECT max(id) FROM {table.table.sql}")[0][1]
        assert f"Store: {clients.stat('store_requests') - before} requests" in summary


def test_users_see_their_own_records_and_nothing_of_a_granted_view(lake):
    acme, admin = lake.user("acme"), lake.user("admin")
    acme.rows("SELECT count(*) AS of_acme FROM mine")
    told = acme.refusal("SELECT 1 AS of_acme FROM orders")
    acme.refusal("SELECT 1 AS of_acme FROM absent")
    granted, hidden, absent = records(acme, "of_acme", 3)
    assert "not found" in told and hidden["outcome"] == absent["outcome"] != "ok" and hidden["tables"] is None
    assert [granted[name] for name in ("outcome", "cpu_seconds", "store_bytes", "chunks_hit", "tables", "snapshots")] == ["ok", *[None] * 5]
    assert "orders" in records(admin, "of_acme", 3)[0]["tables"]
    assert "orders/" not in json.dumps(acme.act("history")) + acme.http("/api/requests", "{}", as_page=True)[1]
    assert lake.user("globex").rows("SELECT count(*) FROM system.history WHERE user_name <> 'token:globex'") == [(0,)]
    with pytest.raises(Failed, match="only a manager"):
        lake.user("globex").act("history", user="token:acme")
    assert acme.rows("FROM system.tables") == [] and "orders" in [name for (name,) in admin.rows("SELECT table_name FROM system.tables")]
    failed = acme.command("statements", "--failed")[1]
    assert "FROM absent" in failed and "FROM mine" not in failed


def test_secrets_are_redacted(lake):
    admin = lake.user("admin")
    admin.rows("SELECT 'fct_0123456789abcdefghijklmnopqrstuvwxyz0123456', 's3://b/k?X-Amz-Signature=hush', 'postgres://u:hush@h/d' AS redacted")
    (row,) = records(admin, "redacted")
    assert "hush" not in row["statement"] and "0123456789" not in row["statement"]


def test_a_miss_has_its_cause(lake):
    admin, url = lake.user("admin"), f"{lake.lake}causes.parquet"

    def causes(bound):
        summary = admin.rows(f"EXPLAIN ANALYZE SELECT sum(a) FROM '{url}' WHERE a % {bound} = 1")[0][1]
        assert "Row groups aggregated anew: no earlier result" in summary
        return re.search(r"(\d+) never read, (\d+) of a new version, (\d+) evicted", summary).groups()

    pq.write_table(pa.table({"a": range(50_000)}), url.removeprefix("file://"))
    assert causes(2) == ("1", "0", "0")
    admin.act("evict", url=url)
    assert causes(3) == ("0", "0", "1")
    pq.write_table(pa.table({"a": range(60_000)}), url.removeprefix("file://"))
    assert causes(4) == ("0", "1", "0")


def test_the_system_tables_are_listed_and_documented(lake):
    admin = lake.user("admin")
    reference = (ROOT / "docs/reference/system.md").read_text()
    names = admin.table("SHOW TABLES FROM system").column("table_name").to_pylist()
    assert {"history", "tables", "usage"} <= set(names) and not [name for name in names if f"`system.{name}`" not in reference]
    assert not [column for name in ("history", "tables") for column in admin.table(f"FROM system.{name}").column_names if f"`{column}`" not in reference]
    admin.run("CREATE VIEW history AS SELECT 7")
    assert admin.rows("FROM history") == [(7,)]


def test_the_history_outlasts_a_restart_but_not_an_erasure(tmp_path):
    (tmp_path / "data").mkdir()
    shutil.copy(ROOT / "ci/released/history-1/history.jsonl", tmp_path / "data")
    with team(tmp_path, "--data-directory", tmp_path / "data") as lake:
        lake.user("steward").rows("SELECT 'before the restart'")
        lake.nodes.pop().stop()
        lake.start()
        admin = lake.user("admin")
        assert records(admin, "before the restart")[0]["user_name"] == "token:steward"
        # Not even a manager sees the URL of a table that it may not read.
        assert [(row["outcome"], row["store_requests"], row["snapshots"]) for row in records(admin, "a sample")] == [("ok", 4, None)]
        stored = tmp_path / "data/history.jsonl"
        assert stored.stat().st_mode & 0o077 == 0
        assert admin.command("evict", "--erase", f"{lake.lake}members.parquet")[0] == 0
        assert "restart" not in stored.read_text() and admin.rows("SELECT statement FROM system.history WHERE user_name = 'token:steward'") == [("",)]


@pytest.mark.slow
def test_a_cluster_has_one_history_and_names_a_silent_node(tmp_path):
    with team(tmp_path, nodes=3) as lake:
        for at in range(3):
            lake.user("steward", at).rows(f"SELECT count(DISTINCT code) AS on_each_node FROM orders WHERE id > {at}")
        admin = lake.user("admin")
        nodes = [row["node"] for row in records(admin, "on_each_node", 3)]
        assert len(set(nodes)) == len(nodes) == 3
        lake.nodes[2].process.send_signal(signal.SIGKILL)
        with pytest.raises(Failed, match=nodes[2]):
            admin.rows("FROM system.history")
        assert admin.rows(f"SELECT count(*) FROM system.history WHERE node = '{nodes[1]}' AND user_name = 'token:steward'") == [(1,)]
        assert json.loads(admin.http("/api/requests", "{}", as_page=True)[1])["missing_nodes"] == [nodes[2]]
        listed = admin.command("statements", "--history")[1]
        assert listed.count("on_each_node") == 2 and nodes[2] in listed


def check_snapshots(clients, name, argument, append):
    """The table has got one row in each commit so far, and `append` commits one more."""
    listed = f"SELECT version, is_current FROM table_snapshots('{argument}') WHERE committed_at <= now() ORDER BY version::BIGINT"
    known = f"SELECT snapshot, committed_at <= checked_at + INTERVAL '1 second' FROM system.tables WHERE '{argument}' IN (table_name, url)"
    for rows in (2, 3):
        counts = {at: (clients.sql(f"SELECT count(*) FROM {name} VERSION AS OF {at}")[0][0], is_current) for at, is_current in clients.sql(listed)}
        assert sorted(count for count in counts.values() if count[0]) == [(count, count == rows) for count in range(1, rows + 1)]
        current = max(counts, key=counts.get)
        clients.sql(f"SELECT max(id) AS of_{rows} FROM {name}")
        assert clients.sql(known) == [(current, True)]
        recorded = f"FROM system.history WHERE statement LIKE '%of_{rows}%' AND snapshots LIKE '%@{current}'"
        until(functools.partial(clients.sql, recorded), "the record has the snapshot")
        append()


@pytest.mark.parametrize("kind", [Iceberg, Delta])
def test_the_listed_snapshots_can_be_travelled_to(store, kind):
    url = f"s3://lake/history/{kind.__name__}"
    table = kind(store, url, {"id": "long"})
    for number in range(2):
        table.append(pa.table({"id": [number]}))
    with serving(1, "--source", "s3://lake/", "--freshness", "always", env=store.env) as clients:
        check_snapshots(clients, f"'{url}'", url, lambda: table.append(pa.table({"id": [9]})))


@pytest.mark.slow
def test_a_ducklakes_snapshots_and_names(site):
    lake = site.lake("sqlite")
    for statement in ("CREATE TABLE t (id BIGINT)", "INSERT INTO t VALUES (0)", "INSERT INTO t VALUES (1)"):
        lake.run(statement)
    check_snapshots(site.serve(lake), "lake.main.t", "lake.main.t", lambda: lake.run("INSERT INTO t VALUES (9)"))


def test_refreshing_a_view_refreshes_its_tables_if_the_caller_may(tmp_path):
    with team(tmp_path, "--freshness", "1h") as lake:
        admin = lake.user("admin")
        admin.run("CREATE VIEW outer_view AS SELECT count(*) FROM masked")
        assert admin.rows("FROM outer_view") == [(2,)]
        pq.write_table(pq.read_table(tmp_path / "lake/members.parquet").slice(1), tmp_path / "lake/members.parquet")
        assert "members" not in lake.user("acme").refusal("REFRESH TABLE masked")
        assert "members" not in lake.user("acme").refusal("FROM table_snapshots('masked')")
        assert "members' not found" in lake.user("acme").refusal("FROM table_snapshots('members')")
        assert admin.rows("FROM outer_view") == [(2,)]
        admin.run("REFRESH TABLE outer_view")
        assert admin.rows("FROM outer_view") == [(1,)]
