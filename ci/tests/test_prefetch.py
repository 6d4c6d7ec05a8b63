"""A server repeats the scans that recur on a table's new files, so that the next viewer reads nothing from the store."""

import datetime
import io
import json
import pathlib
import shutil
import subprocess
from collections.abc import Callable
from typing import Any

import conftest
import deltalake
import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import test_erase
from beside_duckdb import Pair, plain
from conftest import ROOT, Server
from doors import until
from putting import metric
from test_erase import in_cluster, settle

from oracle.engines import execute

store, start = test_erase.store, test_erase.start
Start = Callable[..., Server]
SAMPLE = ROOT / "ci/released/prefetch-1"
TABLE = "s3://lake/t/"
FIRST = datetime.datetime(2026, 3, 1)
ROWS = 2_400
PANELS = [
    "SELECT kind, count(*), sum(amount) FROM {table} WHERE {window} GROUP BY 1 ORDER BY 1",
    "SELECT max(amount) FROM {table} WHERE {window} AND kind = 'kind 1'",
    "SELECT id, kind FROM {table} WHERE {window} ORDER BY amount DESC, id LIMIT 5",
]
WINDOWS = {
    "closed": "ts >= TIMESTAMP '{low}' AND ts < TIMESTAMP '{high}'",
    "open": "ts > TIMESTAMP '{low}'",
    "zoned": "zoned BETWEEN TIMESTAMPTZ '{low}+00:00' AND TIMESTAMPTZ '{high}+00:00'",
    "folders": "day > DATE '{low:%F}'",
    "cast": "CAST(ts AS DATE) > DATE '{low:%F}'",
    "cast of folders": "day > TIMESTAMP '{low}'",
    "truncated": "date_trunc('day', ts) > TIMESTAMP '{low:%F}'",
}


def rows(day: int, night: int) -> pa.Table:
    """The padding keeps a file from being read together with its footer."""
    chance = np.random.default_rng([day, night])
    times = pa.array([FIRST + datetime.timedelta(days=day, seconds=36 * row) for row in range(ROWS)])
    columns = {"id": np.arange(ROWS) + day * ROWS, "ts": times, "zoned": times.cast(pa.timestamp("ms", "UTC")), "amount": chance.integers(0, 10**9, ROWS)}
    return pa.table({**columns, "kind": [f"kind {row % 3}" for row in range(ROWS)], "padding": [chance.bytes(500) for _ in range(ROWS)]})


class Dashboard:
    """Three panels over the last four days of a table, which gains a day each night."""

    def __init__(self, store: Any, window: str = "closed") -> None:
        self.store = store
        self.window = WINDOWS[window]
        self.days = 6
        self.views = 0
        self.duck = duckdb.connect()
        self.rewrite()

    def rewrite(self) -> None:
        self.days += 1
        self.store.objects.clear()
        days = [rows(day, self.days) for day in range(self.days)]
        self.duck.from_arrow(pa.concat_tables(days)).project("*, ts::DATE AS day").create_view("t")
        for day, table in enumerate(days):
            pq.write_table(table, file := io.BytesIO(), row_group_size=ROWS // 2, compression="none")
            self.store.objects[f"t/day=2026-03-{day + 1:02}/{self.days}.parquet"] = file.getvalue()

    def view(self, server: Server, panels: int = len(PANELS)) -> list[str]:
        """Checks the panels' rows, and returns their requests to the store."""
        self.views += 1
        self.store.requests.clear()
        high = FIRST + datetime.timedelta(days=self.days, minutes=self.views - 60)
        window = self.window.format(low=high - datetime.timedelta(days=4), high=high)
        for panel in PANELS[:panels]:
            ours = execute(server.client, panel.format(table=f"'{TABLE}'", window=window))
            assert plain(ours) == plain(self.duck.sql(panel.format(table="t", window=window)).fetchall())
        return list(self.store.requests)

    def learn(self, *nodes: Server) -> None:
        for view in range(3):
            self.view(nodes[view % len(nodes)])
        until(lambda: all(stats(node)["scans"] == len(PANELS) for node in nodes), "all nodes remember the scans")

    def night(self, *nodes: Server) -> None:
        self.rewrite()
        execute(nodes[0].client, f"REFRESH TABLE '{TABLE}'")
        idle(*nodes)


def stats(server: Server) -> dict[str, int]:
    return server.act("stats")[0]["prefetch"]


def idle(*nodes: Server) -> None:
    until(lambda: not any(stats(node)["pending"] for node in nodes), "the prefetch ends")


def total(name: str, *nodes: Server) -> int:
    return sum(node.act("stats")[0][name] for node in nodes)


@pytest.mark.parametrize("window", WINDOWS)
@pytest.mark.quick("closed", "folders")
@pytest.mark.seconds(4)
def test_the_first_viewer_after_a_rewrite_reads_nothing(store: Any, start: Start, window: str) -> None:
    dashboard, server = Dashboard(store, window), start(0)
    dashboard.learn(server)
    missed, reused = total("chunks_missed", server), total("states_reused", server)
    dashboard.night(server)
    assert total("states_reused", server) == reused and stats(server)["used_row_groups"] == 0
    assert dashboard.view(server) == [] and total("chunks_missed", server) == missed
    # Seven row groups lie inside the window, for each of two aggregates.
    assert total("states_reused", server) - reused >= 14
    assert stats(server)["used_row_groups"] == stats(server)["row_groups"] > 0
    for unread in ({"url": f"{TABLE}day=2026-03-02/", "columns": ["amount"]}, {"url": f"{TABLE}day=2026-03-07/", "columns": ["padding"]}):
        missed = total("chunks_missed", server)
        server.scan(**unread)
        assert total("chunks_missed", server) - missed == 2
    shown = subprocess.run([conftest.BIN / "flightcache", "--server", server.uri, "stats"], capture_output=True, text=True, check=True).stdout
    assert "3 scans of 1 table," in shown and " used; " in shown, shown


def test_the_work_costs_requests_and_enters_no_trace(store: Any, start: Start, tmp_path: pathlib.Path) -> None:
    dashboard, server = Dashboard(store), start(0, "--record", tmp_path / "trace.jsonl")
    dashboard.learn(server)
    saved = total("net_saved_requests", server)
    store.requests.clear()
    dashboard.night(server)
    assert saved - total("net_saved_requests", server) == len(store.requests) > 0
    dashboard.night(server)
    dashboard.view(server)
    server.stop()
    trace = (tmp_path / "trace.jsonl").read_text()
    assert "/8.parquet" not in trace and "day=2026-03-07/9.parquet" in trace


@pytest.mark.parametrize("cause", ["put", "warm rule", "request"])
def test_other_causes_start_the_work(tmp_path: pathlib.Path, cause: str) -> None:
    (lake := tmp_path / "lake").mkdir()
    url = f"file://{lake}/t/"
    server = Server("--source", f"file://{lake}/", "--writable", f"file://{lake}/", "--freshness", "always" if cause == "request" else "1h")

    def add(value: int) -> None:
        if cause == "put":
            execute(server.client, f"COPY (SELECT {value} AS a, 1 AS b) TO '{url}{value}.parquet'")
        else:
            deltalake.write_deltalake(lake / "t", pa.table({"a": [value], "b": [1]}), mode="append")

    try:
        add(1)
        for _ in range(3):
            execute(server.client, f"SELECT sum(a * a) FROM '{url}'")
        add(2)
        if cause == "warm rule":
            server.act("warm_rules", {"follow": {"table": url, "columns": ["b"]}})
        elif cause == "request":
            server.scan(url, columns=["b"])
        until(lambda: stats(server)["row_groups"] == 1, "the new file is prefetched")
        assert execute(server.client, f"SELECT sum(a * a) FROM '{url}'") == [(5,)]
        assert total("states_reused", server) == 2
    finally:
        server.stop()


def test_changing_constants_and_previews_are_not_remembered(store: Any, start: Start) -> None:
    Dashboard(store)
    server = start(0)
    for key in range(5):
        execute(server.client, f"SELECT amount FROM '{TABLE}' WHERE id = {key}")
        execute(server.client, f"SELECT * FROM '{TABLE}' LIMIT 3")
    assert stats(server)["scans"] == 0


@pytest.mark.parametrize("flag", ["--prefetch", "--reuse"])
def test_a_restart_repeats_the_scans_unless_that_is_off(store: Any, start: Start, tmp_path: pathlib.Path, flag: str) -> None:
    dashboard, server = Dashboard(store), start(0)
    dashboard.learn(server)
    server.stop()
    assert (tmp_path / "0/data/scans.json").stat().st_mode & 0o077 == 0
    idle(server := start(0))
    assert dashboard.view(server) == [] and total("chunks_missed", server) == 0 and total("states_reused", server) >= 14
    server.stop()
    server = start(0, flag, "off")
    assert "prefetch" not in server.act("stats")[0]
    server.stop()
    assert not (tmp_path / "0/data/scans.json").exists()


def test_a_restart_during_a_job_shows_nobody_half_of_its_files(store: Any, start: Start) -> None:
    dashboard, server = Dashboard(store), start(0)
    dashboard.learn(server)
    server.stop()
    dashboard.rewrite()
    key, last = store.objects.popitem()
    idle(server := start(0))
    store.objects[key] = last
    assert set(dashboard.view(server)) >= {"LIST t/", f"GET {key}"}


def test_a_prepared_statement_sees_a_rewrite_in_place_after_a_refresh(tmp_path: pathlib.Path) -> None:
    server = Server("--source", f"file://{tmp_path}/", "--freshness", "1h")
    try:
        with Pair([server], None).connection as connection, connection.cursor() as cursor:
            for night in (1, 2):
                for name in "ab":
                    pq.write_table(pa.table({"a": [night] * night}), tmp_path / f"{name}.parquet")
                cursor.execute(f"REFRESH TABLE 'file://{tmp_path}/'")
                cursor.fetchall()
                cursor.execute(f"SELECT sum(a * a) FROM 'file://{tmp_path}/'")
                assert cursor.fetchall() == [(2 * night**3,)]
    finally:
        server.stop()


def test_the_recorded_file_and_message_open_and_a_damaged_file_is_ignored(store: Any, start: Start, tmp_path: pathlib.Path) -> None:
    dashboard = Dashboard(store)
    for node in "01":
        (tmp_path / node / "data").mkdir(parents=True)
        shutil.copy(SAMPLE / "scans.json", tmp_path / node / "data")
    idle(server := start(0))
    assert dashboard.view(server) == ["LIST t/"]
    (tmp_path / "1/data/scans.json").write_bytes((SAMPLE / "scans.json").read_bytes()[:-9])
    assert stats(server := start(1))["scans"] == 0
    server.act("warming", json.loads((SAMPLE / "message.json").read_text()))
    idle(server)
    assert dashboard.view(server) == []


def test_a_dropped_column_is_logged_once_and_without_the_filter(store: Any, start: Start, tmp_path: pathlib.Path) -> None:
    with (tmp_path / "log").open("w") as log:
        dashboard, server = Dashboard(store), start(0, log=log)
    dashboard.learn(server)
    for night in range(2):
        store.objects.clear()
        pq.write_table(rows(7, night).drop_columns("kind"), file := io.BytesIO())
        store.objects[f"t/{night}.parquet"] = file.getvalue()
        execute(server.client, f"REFRESH TABLE '{TABLE}'")
        idle(server)
        assert len(server.scan(TABLE, columns=["id"])) == ROWS
    server.stop()
    text = (tmp_path / "log").read_text()
    assert text.count("cannot be prefetched") == 1 and "kind 1" not in text, text


@pytest.mark.seconds(15)
def test_each_owner_prefetches_its_row_groups_also_after_a_node_has_left(store: Any, start: Start) -> None:
    dashboard, member = Dashboard(store), in_cluster(start, 3)
    settle(nodes := [member(at) for at in range(3)])
    dashboard.learn(*nodes)
    # Each node sees the window move, so that the test does not depend on when the nodes exchange its bounds.
    dashboard.learn(*nodes)
    for size in (3, 2):
        missed, reused = total("chunks_missed", *nodes), total("states_reused", *nodes)
        dashboard.night(*nodes)
        # The row groups that a search for top rows visits depend on their owners, so only the aggregates are counted.
        assert dashboard.view(nodes[-1], panels=2) == [] and total("chunks_missed", *nodes) == missed
        assert total("states_reused", *nodes) - reused >= 14
        if size == 3:
            # Each panel covers nine row groups, and the top rows are read twice. Without owners, each node would read them all.
            assert 18 <= sum(metric(node, "prefetch_row_groups_total") for node in nodes) < 54
            nodes.pop(0).stop()
            settle(nodes)


@pytest.mark.seconds(10)
@pytest.mark.parametrize("words", [["evict"], ["evict", "--erase"]], ids=["evict", "erase"])
@pytest.mark.quick("erase")
def test_a_node_that_returns_forgets_what_was_removed(store: Any, start: Start, tmp_path: pathlib.Path, words: list[str]) -> None:
    def is_stored(node: int) -> bool:
        path = tmp_path / f"{node}/data/scans.json"
        return path.exists() and "predicate" in path.read_text()

    dashboard, member = Dashboard(store), in_cluster(start, 2)
    settle(nodes := [member(0), member(1)])
    dashboard.learn(*nodes)
    nodes.pop().stop()
    settle(nodes)
    subprocess.run([conftest.BIN / "flightcache", "--server", nodes[0].uri, *words, f"{TABLE}day=2026-03-01/"], check=True)
    assert is_stored(1) and not is_stored(0)
    settle(nodes := [*nodes, member(1)])
    until(lambda: not is_stored(1), "the returned node removes its scans")
    assert [(stats(node)["scans"], stats(node)["row_groups"]) for node in nodes] == [(0, 0)] * 2
