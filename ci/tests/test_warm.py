"""Warm rules: a cluster follows a table, and pins keep it cached."""

import collections
import contextlib
import datetime
import json
import shutil
import subprocess
import time

import conftest
import numpy as np
import pyarrow as pa
import pytest
from access import digest_of, section
from conftest import BIN, ROOT, Server, free_ports
from doors import ERRORS, Doors, Refused, cluster, rows_of, until
from formats.catalogs import rest_catalog
from formats.delta import Delta
from formats.iceberg import Iceberg
from formats.store import is_data_file, put, recording_bucket
from putting import metric
from source_states import admin_get
from test_reload import reload
from test_write_rights import User
from writers import by_pyarrow

URL = "s3://lake/orders/"
ROWS = 8_000
TODAY = datetime.datetime.now(datetime.UTC).date()
MIB = 1 << 20


def rows(age, count=ROWS):
    """The orders of a day. Neither `amount` nor `other` compresses, so each takes 8 bytes a row."""
    random = np.random.default_rng(age).integers(0, 2**62, (2, count))
    return {"day": pa.array([TODAY - datetime.timedelta(days=age)] * count), "amount": random[0], "other": random[1]}


def add_day(store, age, count=ROWS):
    """Neither the order of the keys nor the time of writing tells which file has the newest data."""
    key = f"orders/{age * 7 % 41}.parquet"
    store.objects[key] = by_pyarrow(rows(age, count), use_dictionary=False)
    return key


class Directory:
    """A directory of Parquet files, written like `Delta` and `Iceberg`."""

    def __init__(self, store, url, _columns):
        self.store, self.url, self.count = store, url, 0

    def data_file(self, columns, **options):
        self.count += 1
        return f"{self.url}/{self.count}.parquet", by_pyarrow(columns, **options)

    def commit(self, added, removed=()):
        kept = {key: data for key, data in self.store.objects.items() if f"s3://lake/{key}" not in dict(removed)}
        self.store.objects = kept | {added[0].removeprefix("s3://lake/"): added[1]}


def rule_text(table=URL, **keys):
    return "[[warm]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in ({"table": table, "every": "100ms"} | keys).items())


def rules(node):
    return {rule["name"]: rule for rule in node.act("warm_rules")[0]}


def after_a_turn(node, state="warm"):
    """Waits until all rules have loaded a listing that was made after this call, and are in the state. Returns them."""
    began, found = time.monotonic(), {}

    def is_done():
        elapsed_ms = (time.monotonic() - began) * 1000
        found.clear()
        found.update(rules(node))
        return found and all(rule["state"] == state and rule["behind_ms"] < elapsed_ms for rule in found.values())

    until(is_done, found)
    return found


def data_reads(store, directory="orders"):
    """The requests for a directory's data files since the last call."""
    requests, store.requests = store.requests, []
    return [request for request in requests if is_data_file(request) and f" {directory}/" in request]


def resident(node):
    return {flight.descriptor.path[0].decode().removeprefix("s3://lake/") for flight in node.client.list_flights()}


def scan_cold(store, node, size):
    """Reads so many bytes of other files, each twice, so that they count as hot."""
    data = by_pyarrow(rows(0, MIB // 16), use_dictionary=False, row_group_size=MIB // 64)
    for number in range(size // MIB):
        put(store, f"s3://lake/cold/{number}.parquet", data)
        for _ in range(2):
            node.scan(f"s3://lake/cold/{number}.parquet")


@pytest.fixture
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "server.toml"
    path.write_text("")
    return path


@pytest.fixture
def serve(store, config):
    """Starts servers over the bucket and `config`, which end with the test."""
    servers = []

    def start(*flags):
        servers.append(Server("--source", "s3://lake/", "--config", config, "--reuse", "off", *flags, env=store.env))
        return servers[-1]

    yield start
    for server in servers:
        server.process.kill()
        server.process.wait()


def cli(server, *words):
    return subprocess.run([BIN / "flightcache", "--server", server.uri, "warm", *words], capture_output=True, text=True)


def wait_for_nodes(nodes):
    def is_whole(node):
        return metric(node, 'cluster_nodes{state="active"}') == len(node.act("slot_map")[0]["nodes"]) == len(nodes)

    until(lambda: all(map(is_whole, nodes)), "the cluster forms")


@pytest.mark.quick("Directory")
@pytest.mark.seconds(12)
@pytest.mark.parametrize("kind", [Directory, Delta, Iceberg])
def test_a_dashboard_reads_no_data_from_the_store(store, config, serve, kind):
    table = kind(store, URL.rstrip("/"), {"day": "date", "amount": "long", "other": "long"})
    files, ages = [], []

    def append(age):
        files.append(table.data_file(rows(age), row_group_size=ROWS // 4))
        table.commit(files[-1])
        ages.append(age)

    for age in (90, 3, 2):
        append(age)
    config.write_text(f'[tables]\norders = "{URL}"\n')
    first = free_ports(3)
    gossip = [f"127.0.0.1:{first + at}" for at in range(3)]
    flags = ("--capacity", "4MiB", "--freshness", "1h", "--cluster", "warm", "--seed", *gossip, "--gossip-interval", "100ms", "--detection-bound", "3s")
    nodes = [serve(*flags, "--gossip", address) for address in gossip]
    wait_for_nodes(nodes)
    assert cli(nodes[0], "orders", "--follow", "--pin", "--columns", "amount", "--filter", "day >= current_date - 30", "--every", "100ms").returncode == 0

    def refresh():
        data_reads(store)
        expected = [(TODAY - datetime.timedelta(days=age), ROWS, int((rows(age)["amount"] % 1000).sum())) for age in sorted(ages) if age < 30]
        for node in nodes:
            doors = Doors(node, None)
            with doors.connection:
                panel = doors.execute("SELECT day, count(*), sum(amount % 1000) FROM orders WHERE day >= current_date - 7 GROUP BY day ORDER BY day DESC")
            assert rows_of(panel) == expected
        assert data_reads(store) == []

    after_a_turn(nodes[1])
    refresh()

    append(1)
    leader = after_a_turn(nodes[2])["orders"]["leader"]
    assert len(data_reads(store)) == 1 + 4, "the footer and each row group are read once"
    refresh()

    compacted = table.data_file(pa.concat_tables([pa.table(rows(age)) for age in ages[1:]]), row_group_size=ROWS // 4)
    table.commit(compacted, removed=files[1:])
    after_a_turn(nodes[0])
    assert len(set().union(*map(resident, nodes))) == 1, "only the compacted file has chunks in memory"
    refresh()

    [uri] = [node["uri"] for node in nodes[0].act("slot_map")[0]["nodes"] if node["id"] == leader]
    [dead] = [node for node in nodes if node.uri == uri]
    dead.process.kill()
    nodes.remove(dead)
    wait_for_nodes(nodes)
    rule = after_a_turn(nodes[0])["orders"]
    assert rule["leader"] != leader and rule["pinned_bytes"] == rule["wanted_bytes"] > 3 * ROWS * 8
    refresh()

    scan_cold(store, nodes[0], 5 * 2 * 4 * MIB)
    assert data_reads(store) == [], "the rule has had nothing to make good"
    refresh()


def test_one_node_lists_for_all_even_if_only_one_has_the_rule(store, config, serve):
    for age in range(12):
        add_day(store, age, 100)
    with cluster(conftest, 3, "--source", "s3://lake/", "--config", config, env=store.env) as nodes:
        for having in (nodes[:1], nodes):
            for node in having:
                reload(node, config, rule_text(every="200ms", pin=True))
            after_a_turn(nodes[2])
            after_a_turn(nodes[2])
            before = [metric(node, "store_http_requests_total") for node in nodes]
            for _ in range(2):
                after_a_turn(nodes[2])
            assert sum(metric(node, "store_http_requests_total") > count for node, count in zip(nodes, before, strict=True)) == 1
        assert sum(metric(node, "encoded_chunks_total") for node in nodes) == 12 * 3
        for node in nodes:
            reload(node, config, "")
        until(lambda: all(not rules(node) and metric(node, "pinned_bytes") == 0 for node in nodes), "all pins are released")


@pytest.mark.slow
@pytest.mark.seconds(10)
@pytest.mark.parametrize("replicas", [1, 2])
def test_nodes_that_join_or_restart_get_their_part_before_the_next_turn(store, serve, tmp_path, replicas):
    for age in range(30):
        add_day(store, age, 100)
    first = free_ports(3)
    gossip = [f"127.0.0.1:{first + at}" for at in range(3)]

    def start(at):
        flags = ("--freshness", "always", "--replicas", str(replicas), "--data-directory", tmp_path / str(at), "--gossip-interval", "100ms")
        return serve(*flags, "--cluster", "warm", "--seed", *gossip, "--gossip", gossip[at])

    def wait_until_warm(nodes):
        wait_for_nodes(nodes)
        until(lambda: rules(nodes[0])[URL]["state"] == "warm" and all(metric(node, "pinned_bytes") > 0 for node in nodes), "all nodes hold a part")
        until(lambda: sum(len(resident(node)) for node in nodes) >= 30 * replicas, "all owners have their files")

    nodes = [start(0), start(1)]
    wait_for_nodes(nodes)
    nodes[0].act("warm_rules", {"follow": {"table": URL, "every": "1h", "pin": True}})
    wait_until_warm(nodes)
    assert len(data_reads(store)) <= 2 * 30, "no footer and no row group is read twice"
    nodes.append(start(2))
    wait_until_warm(nodes)
    nodes[1].stop()
    nodes[1] = start(1)
    wait_until_warm(nodes)
    store.reads.clear()
    assert [node.scan(URL).num_rows for node in nodes] == [3_000] * 3 and store.reads == []


def test_the_newest_data_is_pinned_and_the_rest_is_reported(store, config, serve):
    keys = [add_day(store, age) for age in range(1, 31)]
    config.write_text(rule_text(pin=True))
    server = serve("--capacity", "4MiB", "--pin-share", "25%")
    rule = after_a_turn(server, "partial")[URL]
    held = len(resident(server))
    assert resident(server) == set(keys[:held]) and 5 <= held <= 8
    assert rule["pinned_bytes"] == metric(server, "pinned_bytes") <= metric(server, "pin_capacity_bytes") == MIB
    assert rule["unfit_bytes"] == rule["wanted_bytes"] - rule["pinned_bytes"] == metric(server, f'warm_bytes{{kind="unfit",rule="{URL}"}}')
    data_reads(store)
    after_a_turn(server, "partial")
    assert data_reads(store) == []

    newest = add_day(store, 0)
    after_a_turn(server, "partial")
    assert server.scan(URL).num_rows == 31 * ROWS
    scan_cold(store, server, 8 * MIB)
    assert {key for key in resident(server) if key.startswith("orders")} == {newest, *keys[: held - 1]}


def test_rules_share_the_room_and_each_others_pins(store, config, serve):
    for age in range(20):
        add_day(store, age)
    config.write_text(rule_text(columns=["amount"], pin=True))
    server = serve("--capacity", "2MiB")
    assert after_a_turn(server, "partial")[URL]["pinned_bytes"] > 0.8 * MIB
    reload(server, config, rule_text(columns=["amount"], pin=True) + rule_text(columns=["other"], pin=True) + rule_text(columns=["other"], pin=True))
    until(lambda: list(rules(server)) == [URL, f"{URL}#2", f"{URL}#3"], "the rules are reloaded")
    # In the first turn, a rule may compute its quota before the other rules have stated their needs.
    after_a_turn(server, "partial")
    assert all(MIB / 4 < rule["pinned_bytes"] <= MIB / 3 for rule in after_a_turn(server, "partial").values())
    reload(server, config, rule_text(columns=["amount"], pin=True) + rule_text(columns=["other"], pin=True))
    until(lambda: len(rules(server)) == 2, "a rule is removed")
    after_a_turn(server, "partial")
    assert all(MIB / 3 < rule["pinned_bytes"] <= MIB / 2 for rule in after_a_turn(server, "partial").values())


def test_what_leaves_the_window_is_released_and_what_is_evicted_returns(store, config, serve):
    keys = [add_day(store, age) for age in (0, 10, 20)]
    config.write_text(rule_text(filter="day >= current_date - 15"))
    server = serve()
    assert after_a_turn(server)[URL]["pinned_bytes"] == 0 and resident(server) == set(keys[:2])
    reload(server, config, rule_text(filter="day >= current_date - 5"))
    until(lambda: resident(server) == set(keys[:1]), "the older day is released")
    server.act("evict", {"url": URL})
    until(lambda: resident(server) == set(keys[:1]), "the newest day is loaded again")


def test_partitions_outside_the_window_are_not_opened_and_their_footers_stay_once_sql_has_read_them(store, config, serve):
    for age in (90, 60, 1):
        columns = rows(age)
        store.objects[f"orders/day={columns.pop('day')[0]}/0.parquet"] = by_pyarrow(columns)
    config.write_text(rule_text(columns=["amount"], filter="day >= current_date - 30", pin=True))
    server = serve("--capacity", "2MiB")
    after_a_turn(server)
    assert len(set(data_reads(store))) == 1
    doors = Doors(server, None)
    with doors.connection:
        for footers in (1, 0):
            doors.execute(f"SELECT max(amount % 10) FROM '{URL}' WHERE day >= current_date - 7")
            assert len(data_reads(store)) == footers
            after_a_turn(server)
            scan_cold(store, server, 5 * MIB)


@pytest.mark.seconds(10)
@pytest.mark.slow
def test_pins_on_disk_outlast_a_scan_and_a_restart(store, config, serve, tmp_path):
    for age in range(20):
        add_day(store, age, MIB // 16)
    config.write_text(rule_text(pin=True))
    flags = ("--capacity", "8MiB", "--disk", tmp_path / "disk", "--disk-capacity", "64MiB")
    server = serve(*flags)
    until(lambda: (rule := after_a_turn(server)[URL])["disk_bytes"] > 20 * MIB > 5 * rule["pinned_bytes"] > 0, "the disk has all")
    data_reads(store)
    written = metric(server, "disk_written_bytes_total")
    scan_cold(store, server, 160 * MIB)
    # A disk that falls behind skips chunks. It must have taken more than its capacity.
    until(lambda: metric(server, "disk_written_bytes_total") > written + 64 * MIB, "the scan has filled the disk")
    assert server.scan(URL).num_rows == 20 * MIB // 16
    server.stop()
    server = serve(*flags)
    assert after_a_turn(server)[URL]["pinned_bytes"] > 2 * MIB
    assert server.scan(URL).num_rows == 20 * MIB // 16
    assert data_reads(store) == []


def test_loads_keep_to_their_rate(store, config, serve):
    for age in range(8):
        add_day(store, age)
    config.write_text(rule_text())
    began = time.monotonic()
    server = serve("--warm-rate", "320KiB")
    until(lambda: (rule := rules(server)[URL])["state"] == "loading" and 0 < rule["pending_bytes"] < rule["wanted_bytes"], "progress shows")
    after_a_turn(server)
    # A second's bytes come at once, and the last row group is not waited for.
    assert time.monotonic() - began > 7 * ROWS * 16 / (320 << 10) - 1


def test_an_error_shows_until_it_is_over_and_an_overwritten_object_is_followed(store, config, serve):
    url = "s3://lake/orders/0.parquet"
    config.write_text(rule_text(url, pin=True, name="one"))
    server = serve("--freshness", "1h")
    until(lambda: rules(server)["one"]["state"] == "failing", "the missing object shows")
    assert url in rules(server)["one"]["error"] in cli(server, "--list").stdout and metric(server, 'warm_failing{rule="one"}') == 1
    for count in (100, 200):
        add_day(store, 0, count)
        until(lambda: rules(server)["one"]["state"] == "warm", "the error is over")
        after_a_turn(server)
        reads = len(store.reads)
        after_a_turn(server)
        assert server.scan(url).num_rows == count and len(store.reads) == reads
    del store.objects["orders/0.parquet"]
    until(lambda: metric(server, "pinned_bytes") == 0, "a table that is gone is released")


def test_a_quiet_table_costs_no_reads_of_its_metadata(store, config, serve):
    for kind in (Delta, Iceberg):
        table = kind(store, f"s3://lake/{kind.__name__}", {"amount": "long"})
        table.delete(table.append({"amount": [1, 2, 3]}), [1])
    config.write_text(rule_text("s3://lake/Delta") + rule_text("s3://lake/Iceberg/"))
    server = serve()
    after_a_turn(server)
    store.reads.clear()
    after_a_turn(server)
    for name in ("Delta", "Iceberg"):
        assert server.scan(f"s3://lake/{name}/")["amount"].to_pylist() == [1, 3]
    assert set(store.reads) <= {"Iceberg/metadata/version-hint.text"}, collections.Counter(store.reads)


@pytest.mark.slow
@pytest.mark.seconds(20)
def test_a_catalogs_table_is_followed_with_vended_credentials(config, tmp_path):
    with rest_catalog(tmp_path) as rest:
        rest.writer.create_namespace("sales")
        table = rest.writer.create_table("sales.orders", pa.table(rows(0)).schema)
        config.write_text(rest.section("prod") + "\n" + rule_text("prod.sales.orders", pin=True))
        with cluster(conftest, 3, "--source", "s3://warehouse/", "--config", config, "--freshness", "1h", env=rest.env_without_keys) as nodes:
            for files in range(1, 5):
                table.append(pa.table(rows(files)))
                assert after_a_turn(nodes[0])["prod.sales.orders"]["pinned_bytes"] > files * ROWS * 16
                loaded = [metric(node, "chunk_miss_bytes_total") for node in nodes]
                assert [node.scan("prod.sales.orders").num_rows for node in nodes] == [files * ROWS] * 3
                assert [metric(node, "chunk_miss_bytes_total") for node in nodes] == loaded


def test_created_rules_are_kept_and_are_no_tables(store, config, serve, tmp_path):
    add_day(store, 0)
    config.write_text(f'[tables]\norders = "{URL}"\n' + rule_text(name="fixed", columns=["day"]))
    server = serve("--data-directory", tmp_path / "data")
    assert cli(server, "orders", "--follow", "--every", "1h").returncode == 0
    assert json.loads(cli(server, "orders", "--follow", "--pin", "--every", "0.1", "--json").stdout)["every"] == "100ms"
    server.stop()
    server = serve("--data-directory", tmp_path / "data")
    assert {name: (rule["pin"], rule["is_configured"]) for name, rule in after_a_turn(server).items()} == {"fixed": (False, True), "orders": (True, False)}
    assert [rule["name"] for rule in json.loads(cli(server, "--list", "--json").stdout)] == ["fixed", "orders"]
    assert [line.split()[:2] for line in cli(server, "--list").stdout.splitlines() if " warm " in line] == [["fixed", "warm"], ["orders", "warm"]]

    doors = Doors(server, BIN / "flightcache")
    with doors.connection:
        assert "warm://" not in str(doors.execute("SHOW TABLES").to_pylist()) + str(server.act("sources")) + str(server.act("list"))
        with contextlib.suppress(Refused):
            doors.run("sql", 'DROP TABLE "warm://orders"')
        doors.run("sql", "CREATE VIEW recent AS SELECT * FROM orders")
    for words, message in [
        (("recent", "--follow"), '"recent" is a view'),
        (("nothing", "--follow"), "nothing"),
        (("orders", "--follow", "--columns", "price"), 'no column "price"'),
        (("orders", "--follow", "--filter", "day >"), "filter"),
        (("orders", "--follow", "--every", "1ms"), "from 100ms to 24h"),
        (("orders", "--follow", "--limit", "1"), "cannot be used with"),
        (("orders", "--follow", "--name", "fixed"), "settings"),
        (("orders", "--pin"), "--follow"),
        (("--follow",), "required"),
        ((), "required"),
        (("--unfollow", "fixed"), "settings"),
        (("--unfollow", "nothing"), 'no warm rule "nothing"'),
    ]:
        done = cli(server, *words)
        assert done.returncode and message in done.stderr, (words, done.stderr)
    assert cli(server, "--unfollow", "orders").returncode == 0
    assert list(rules(server)) == ["fixed"]
    until(lambda: metric(server, "pinned_bytes") == 0 and 'rule="orders"' not in admin_get(server, "/metrics"), "its pins and labels are gone")


def test_the_released_rule_opens(store, serve, tmp_path):
    add_day(store, 0)
    shutil.copytree(ROOT / "ci/released/warm-1", tmp_path / "data")
    [rule] = after_a_turn(serve("--data-directory", tmp_path / "data")).values()
    expected = {"name": "panel", "table": URL, "columns": ["amount"], "filter": "day >= current_date - 30", "every": "100ms", "pin": True}
    assert {key: rule[key] for key in expected} == expected


def test_rights(store, config, serve):
    add_day(store, 0)
    store.objects["hr/0.parquet"] = by_pyarrow({"salary": [1]})
    roles = {"admin": (["s3://lake/"], True), "sales": ([URL], True), "reader": ([URL], False)}
    access = section([{"read": read, "manage": manage, "tokens": {name: digest_of(name)}} for name, (read, manage) in roles.items()])
    config.write_text('[tables]\nsalaries = "s3://lake/hr/"\n' + access)
    server = serve()
    admin, sales, reader = (User(server, name) for name in roles)
    admin.act("warm_rules", follow={"table": "salaries"})
    sales.act("warm_rules", follow={"table": URL, "name": "panel"})
    for user, request, message in [
        (reader, {"follow": {"table": URL}}, "may not manage"),
        (reader, {"unfollow": "panel"}, "may not manage"),
        (sales, {"follow": {"table": "s3://lake/hr/"}}, "may not read"),
        (sales, {"follow": {"table": URL, "name": "salaries"}}, "is taken"),
        (sales, {"unfollow": "salaries"}, "no warm rule"),
    ]:
        with pytest.raises(ERRORS, match=message):
            user.act("warm_rules", **request)
    with pytest.raises(ERRORS, match="only servers"):
        admin.act("warming", release="panel")
    until(lambda: [rule["state"] for rule in admin.act("warm_rules")[0]] == ["warm", "warm"], "both rules are warm")
    assert [rule["name"] for rule in reader.act("warm_rules")[0]] == ["panel"]
    assert [rule["name"] for rule in json.loads(admin_get(server, "/api/figures", "sales"))["warm"]] == ["panel"]
    metrics = admin_get(server, "/metrics")
    assert 'rule="panel"' in metrics and 'rule="unnamed-1"' in metrics and "salaries" not in metrics


@pytest.mark.parametrize("text, message", [
    (rule_text(pinned=True), "unknown key `pinned`"),
    (rule_text(every="soon"), "line 3"),
    (rule_text(columns=[]), "at least one column"),
    (rule_text(""), "needs a table"),
    (rule_text(name="a") * 2, 'two rules are named "a"'),
    (rule_text(columns=["price"]), 'no column "price"'),
    ("pin_share = 1.0", "between 0 and 0.9"),
], ids=lambda value: value[-20:])
def test_check_names_a_mistake(store, config, text, message, monkeypatch):
    add_day(store, 0)
    config.write_text(text)
    for name, value in store.env.items():
        monkeypatch.setenv(name, value)
    done = subprocess.run([BIN / "flightcache", "check", "--source", "s3://lake/", "--config", config], capture_output=True, text=True)
    assert done.returncode == 1 and message in done.stdout + done.stderr, done
