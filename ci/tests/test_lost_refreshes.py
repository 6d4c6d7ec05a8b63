"""A node can tell that it is behind, and checks no more than it must. Expected rows follow from how the files are made."""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import conftest
import pytest
from doors import ERRORS, until
from formats.store import recording_bucket
from outage import Switch
from test_missed_changes import Nodes, ids
from writers import by_pyarrow

FIXED = [f"fixed/{at}.parquet" for at in range(6)]
TABLES = [f"t{at}/" for at in range(6)]
pytestmark = pytest.mark.seconds(20)


class Relayed(Nodes):
    """Nodes that reach each other's Flight ports through `links`. The test's own clients connect directly."""

    def __init__(self, size: int, store: Any, directory: pathlib.Path) -> None:
        super().__init__(size, store, directory)
        self.flight_port = conftest.free_ports(size)
        self.links = [Switch(f"grpc://127.0.0.1:{self.flight_port + at}") for at in range(size)]

    def start(self, at: int, env: dict[str, str] | None = None) -> None:
        flags = ["--config", self.directory / "server.toml", "--disk", self.directory / f"disk{at}", "--disk-capacity", "64MiB"]
        # The tests count the requests that their own reads cause. After a refresh, a prefetch would race with those reads.
        flags += ["--prefetch", "off"]
        if self.size > 1:
            seeds = [f"127.0.0.1:{self.port + other}" for other in range(self.size)]
            flags += ["--cluster", f"lost-{self.port}", "--gossip", seeds[at], "--seed", *seeds, "--gossip-interval", "100ms"]
            flags += ["--data-directory", self.directory / f"data{at}", "--drain-delay", "0s", "--advertise", f"grpc://127.0.0.1:{self.links[at].port}"]
        self.servers[at] = conftest.Server(*flags, env=self.store.env | (env or {}), listen=f"127.0.0.1:{self.flight_port + at}")

    def restart(self, *nodes: int) -> None:
        for at in nodes:
            self.servers[at].stop()
        for at in nodes:
            self.start(at)
        self.await_members(range(self.size))

    def await_trust(self) -> None:
        """Waits until each node trusts its disk. A node that started before its peers fetches their logs shortly after they have joined."""
        members = {node["id"]: node["incarnation"] for node in self.servers[0].act("slot_map")[0]["nodes"]}

        def has_all_logs(at: int) -> bool:
            stored = json.loads((self.directory / f"disk{at}/flightcache/refreshed").read_text())
            return len(stored["peers"].items() & members.items()) == self.size - 1 and "" not in stored["urls"]

        until(lambda: all(has_all_logs(at) for at in range(self.size)), "the nodes trust their disks")

    def write(self, value: int) -> None:
        keys = [*FIXED, *(f"{table}1.parquet" for table in TABLES)]
        self.store.objects |= dict.fromkeys(keys, by_pyarrow({"id": [value]}))

    def values(self, at: int, paths: list[str] = FIXED + TABLES) -> set[int]:
        return {value for path in paths for value in ids(self.servers[at], path)}

    def checked(self, *nodes: int) -> set[str]:
        """Reads the immutable objects, and returns those for which the store got a request."""
        self.store.requests.clear()
        for at in nodes:
            # An eviction waits until the disk's index is restored.
            self.servers[at].act("evict", {"url": "s3://lake/none.parquet"})
            self.values(at, FIXED)
        return {key for key in FIXED if f"GET {key}" in self.store.requests}


@contextlib.contextmanager
def warm(size: int, directory: pathlib.Path, last_env: dict[str, str] | None = None) -> Iterator[Relayed]:
    """Nodes that have cached the value 1 of all objects and tables."""
    with recording_bucket() as store:
        nodes = Relayed(size, store, directory)
        try:
            for at in range(size):
                nodes.start(at, last_env if at == size - 1 else None)
            nodes.await_members(range(size))
            nodes.write(1)
            assert all(nodes.values(at) == {1} for at in range(size))
            yield nodes
        finally:
            for server in nodes.servers.values():
                server.process.kill()
                server.process.wait()
            for link in nodes.links:
                link.close()


def suspendable_clock(directory: pathlib.Path) -> dict[str, str]:
    """Returns the variables that let `absent` stop a server's monotonic clock."""
    subprocess.run(["cc", "-std=gnu23", "-shared", "-fPIC", "-o", directory / "clock.so", conftest.ROOT / "ci/tests/suspended_clock.c"], check=True)
    (directory / "suspended").write_bytes(bytes(8))
    return {"LD_PRELOAD": str(directory / "clock.so"), "SUSPENDED_NS": str(directory / "suspended")}


@contextlib.contextmanager
def absent(server: conftest.Server, directory: pathlib.Path, is_suspend: bool) -> Iterator[None]:
    """Pauses a server during the block. In a suspend, its monotonic clock does not count that time."""
    server.process.send_signal(signal.SIGSTOP)
    os.waitpid(server.process.pid, os.WUNTRACED)
    began_ns = time.monotonic_ns()
    yield
    if is_suspend:
        with (directory / "suspended").open("r+b") as file:
            file.write((time.monotonic_ns() - began_ns).to_bytes(8, sys.byteorder))
    server.process.send_signal(signal.SIGCONT)


def refresh(server: conftest.Server, path: str = "") -> None:
    server.act("refresh", {"url": f"s3://lake/{path}"})


@pytest.mark.parametrize("how", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)])
def test_a_blocked_node_catches_up_after_the_sender_has_left(tmp_path: pathlib.Path, how: signal.Signals) -> None:
    with warm(3, tmp_path) as nodes:
        # The sender's port is blocked too, so only the third node can inform the blocked one.
        for at in (0, 2):
            nodes.links[at].set("refused")
        nodes.write(2)
        with pytest.raises(ERRORS, match="refreshed, but not on"):
            refresh(nodes.servers[0])
        nodes.servers[0].process.send_signal(how)
        nodes.await_members([1, 2])
        nodes.links[2].set("up")
        until(lambda: nodes.values(2) == {2}, "the blocked node has caught up")


def test_a_node_that_stays_blocked_fetches_what_it_missed(tmp_path: pathlib.Path) -> None:
    with warm(3, tmp_path) as nodes:
        nodes.links[2].set("refused")
        nodes.write(2)
        with pytest.raises(ERRORS, match="refreshed, but not on"):
            refresh(nodes.servers[0], FIXED[0])
        until(lambda: nodes.values(2, FIXED[:1]) == {2}, "the blocked node has caught up")
        assert nodes.values(2, FIXED[1:]) == {1}


@pytest.mark.parametrize("is_suspend", [True, pytest.param(False, marks=pytest.mark.slow)], ids=["suspend", "pause"])
def test_the_first_read_after_an_absence_sees_the_refresh(tmp_path: pathlib.Path, is_suspend: bool) -> None:
    with warm(3, tmp_path, suspendable_clock(tmp_path)) as nodes:
        with absent(nodes.servers[2], tmp_path, is_suspend):
            nodes.await_members([0, 1])
            nodes.write(2)
            refresh(nodes.servers[0])
        assert nodes.values(2) == {2}
        nodes.await_members(range(3))
        assert nodes.values(0) == nodes.values(1) == {2}


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_disks_without_stored_refreshes_are_checked_once(tmp_path: pathlib.Path, size: int) -> None:
    with warm(size, tmp_path) as nodes:
        for at in range(size):
            nodes.servers[at].stop()
            (tmp_path / f"disk{at}/flightcache/refreshed").unlink(missing_ok=True)
        nodes.write(2)
        for at in range(size):
            nodes.start(at)
        nodes.await_members(range(size))
        assert all(nodes.values(at) == {2} for at in range(size))
        nodes.restart(0)
        assert nodes.checked(0) == set()


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.quick("1")
def test_a_stored_refresh_ends_for_the_objects_that_were_checked(tmp_path: pathlib.Path, size: int) -> None:
    with warm(size, tmp_path) as nodes:
        nodes.store.objects[FIXED[0]] = nodes.store.objects[FIXED[5]] = by_pyarrow({"id": [2]})
        refresh(nodes.servers[size - 1], "fixed/")
        assert all(nodes.values(at, FIXED[:3]) == {1, 2} for at in range(size))
        nodes.restart(0)
        assert nodes.checked(*range(size)) == set(FIXED[3:])
        for restarted in ([0], range(size)):
            nodes.restart(*restarted)
            nodes.await_trust()
            assert nodes.checked(*range(size)) == set()
        assert [nodes.values(0, [key]) for key in FIXED] == [{2}, {1}, {1}, {1}, {1}, {2}]


@pytest.mark.slow
@pytest.mark.parametrize("others", ["restarted", "gone"])
def test_a_node_that_was_down_learns_of_a_refresh_that_has_ended_elsewhere(tmp_path: pathlib.Path, others: str) -> None:
    with warm(3, tmp_path) as nodes:
        nodes.servers[2].stop()
        nodes.write(2)
        refresh(nodes.servers[0])
        assert nodes.values(0) == nodes.values(1) == {2}
        for at in (0, 1):
            nodes.servers[at].stop()
        for at in (0, 1, 2) if others == "restarted" else (2,):
            nodes.start(at)
        assert nodes.values(2) == {2}


@pytest.mark.slow
def test_an_eviction_outlasts_the_crash_of_all_nodes_that_saw_it(tmp_path: pathlib.Path) -> None:
    with warm(3, tmp_path) as nodes:
        nodes.servers[2].stop()
        nodes.await_members([0, 1])
        nodes.write(2)
        nodes.servers[0].act("evict", {"url": "s3://lake/fixed/"})
        for at in (0, 1):
            nodes.servers[at].process.kill()
            nodes.servers[at].process.wait()
        for at in range(3):
            nodes.start(at)
        nodes.await_members(range(3))
        assert [nodes.values(at, FIXED) for at in (2, 0, 1)] == [{2}] * 3


def test_a_deletion_that_a_description_found_outlasts_a_crash(tmp_path: pathlib.Path) -> None:
    with warm(1, tmp_path) as nodes:
        nodes.restart(0)
        assert nodes.checked(0) == set()
        del nodes.store.objects[FIXED[0]]
        with pytest.raises(KeyError):
            nodes.servers[0].act("table", {"url": f"s3://lake/{FIXED[0]}", "now": True})
        nodes.servers[0].process.kill()
        nodes.servers[0].process.wait()
        nodes.start(0)
        # An eviction waits until the disk's index is restored.
        nodes.servers[0].act("evict", {"url": "s3://lake/none.parquet"})
        with pytest.raises(KeyError):
            nodes.values(0, FIXED[:1])
        nodes.store.objects.clear()
        assert nodes.values(0, FIXED[1:]) == {1}


@pytest.mark.slow
def test_the_node_that_stopped_last_does_not_trust_its_disk(tmp_path: pathlib.Path) -> None:
    with warm(3, tmp_path) as nodes:
        for at in (0, 1):
            nodes.servers[at].stop()
        nodes.await_members([2])
        nodes.servers[2].stop()
        nodes.start(0)
        nodes.write(2)
        refresh(nodes.servers[0])
        nodes.servers[0].stop()
        nodes.start(2)
        assert nodes.values(2, FIXED) == {2}


def test_a_standalone_server_only_adds_a_suspend_to_its_ages(tmp_path: pathlib.Path) -> None:
    with warm(1, tmp_path, suspendable_clock(tmp_path)) as nodes:
        with absent(nodes.servers[0], tmp_path, is_suspend=True):
            began = time.monotonic()
            until(lambda: time.monotonic() - began > 2, "the pause is long enough to count as a suspend")
        assert nodes.checked(0) == set()


def test_refresh_and_evict_succeed_during_a_rolling_restart(tmp_path: pathlib.Path) -> None:
    with warm(3, tmp_path) as nodes, ThreadPoolExecutor() as pool:
        value = 1
        for at in (1, 2):
            restart = pool.submit(nodes.restart, at)
            while not restart.done():
                nodes.write(value := value + 1)
                refresh(nodes.servers[0], "fixed/")
                nodes.servers[0].act("evict", {"url": f"s3://lake/{TABLES[0]}"})
            restart.result()
            assert nodes.values(at, [*FIXED, TABLES[0]]) == {value}


@pytest.mark.slow
def test_a_draining_node_that_hangs_fails_a_refresh(tmp_path: pathlib.Path) -> None:
    with warm(3, tmp_path) as nodes:
        members = lambda: {node["uri"]: node for node in nodes.servers[0].act("slot_map")[0]["nodes"]}  # noqa: E731
        [uri] = [uri for uri in members() if uri.endswith(f":{nodes.links[2].port}")]
        nodes.servers[0].act("drain", {"node": members()[uri]["id"]})
        until(lambda: members()[uri]["state"] == "draining", "the node drains")
        nodes.links[2].set("hanging")
        with pytest.raises(ERRORS, match="refreshed, but not on"):
            refresh(nodes.servers[0])


@pytest.mark.slow
def test_nodes_of_the_last_release_send_and_receive_missed_refreshes(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    released = pathlib.Path(os.environ.get("FLIGHTCACHE_TEST_RELEASED_PROGRAMS") or pytest.skip("no release"))
    with warm(3, tmp_path) as nodes:
        # Each step replaces the program of a node while it misses a refresh: two rollbacks, and then two upgrades.
        for value, (at, programs) in enumerate([(2, released), (0, released), (2, conftest.BIN), (0, conftest.BIN)], 2):
            with monkeypatch.context() as patch, nodes.without(at, "restart") as other:
                patch.setattr(conftest, "BIN", programs)
                nodes.write(value)
                refresh(other)
            assert all(nodes.values(node) == {value} for node in (at, *range(3)))


def test_the_recorded_notice_with_an_id_is_applied_once(tmp_path: pathlib.Path) -> None:
    notice = json.loads((conftest.ROOT / "ci/released/changes-1/with-ids/notice.json").read_text())
    with warm(1, tmp_path) as nodes:
        for value, expected in [(1, 1), (2, 2), (3, 2)]:
            nodes.store.objects["t/1.parquet"] = by_pyarrow({"id": [value]})
            if value > 1:
                nodes.servers[0].act("written", notice)
            assert ids(nodes.servers[0], "t/") == [expected]
