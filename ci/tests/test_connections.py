"""The life of connections: who sees and ends them, their timeouts, keepalive, drains, and cursors that nobody reads."""

import contextlib
import pathlib
import signal
import socket
import struct
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import conftest
import psycopg
import pytest
from conftest import Server
from doors import cluster, until
from guarded import descriptor
from psycopg import errors
from test_postgres_port import ENDLESS, Raw, message, query
from test_sharing import Member, configure, write_lake

BUSY = f"{ENDLESS} WHERE n < 0"
POSTGRES = ("--postgres", "127.0.0.1:0")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("connections")
    write_lake(directory)
    (directory / "secret").write_text("a secret of the cluster, long enough to be accepted\n")
    roles = {"root": {"manage": True}, "etl": {}, "bi": {}, "pair": {"sql_statements": 2}}
    flags = configure(directory, roles, cluster_secret=directory / "secret")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FLIGHTCACHE_TOKEN", "root")
        with cluster(conftest, 2, *flags, *POSTGRES, env={}) as servers:
            yield servers


@contextlib.contextmanager
def serving(directory, *flags):
    server = Server("--source", f"file://{directory}/", *POSTGRES, *flags, env={})
    try:
        yield server
    finally:
        server.process.kill()
        server.process.wait()


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("alone"), "--sql-statements", "1", "--memory-wait", "1s") as server:
        yield server


def connect(server, user="anybody", **options):
    return contextlib.closing(psycopg.connect(server.postgres, password=user, autocommit=True, **options))


def one(connection, sql, *values):
    return connection.execute(sql, values or None).fetchone()[0]


def states(connection):
    return dict(connection.execute("SELECT pid, state FROM pg_stat_activity").fetchall())


def test_connections_of_all_nodes_are_listed_for_their_users_and_for_managers(nodes):
    with connect(nodes[0], "root") as root, connect(nodes[0], "etl") as etl, connect(nodes[1], "etl", application_name="loader") as other:
        root_pid, etl_pid, pid = (one(each, "SELECT pg_backend_pid()") for each in (root, etl, other))
        assert pid == other.info.backend_pid
        assert states(root) == {root_pid: "active", etl_pid: "idle", pid: "idle"}
        other.execute("BEGIN")
        assert states(etl) == {etl_pid: "active", pid: "idle in transaction"}
        columns = "datname, usename, application_name, client_addr, query, backend_start <= xact_start AND xact_start <= state_change"
        row = root.execute(f"SELECT {columns} FROM pg_catalog.pg_stat_activity WHERE pid = %s", [pid]).fetchone()
        assert row == ("flightcache", "token:etl", "loader", "127.0.0.1", "BEGIN", True)
        with pytest.raises(errors.DivisionByZero):
            other.execute("SELECT 1 / 0")
        assert states(etl)[pid] == "idle in transaction (aborted)"
        # An active connection has the row of its statement, and no other.
        listing = "SELECT pid, state, statement, running_seconds IS NULL FROM system.statements"
        assert set(etl.execute(listing)) == {(etl_pid, "active", listing, False), (pid, "idle in transaction (aborted)", None, True)}
        assert Member(nodes[0], "bi").sql("SELECT count(pid) AS n FROM system.statements") == [{"n": 0}]
        until(lambda: Member(nodes[0], "root").act("statements") == [[]], "the action lists only statements")


@pytest.mark.parametrize("user", ["root", "etl"])
def test_a_manager_or_its_user_cancels_and_ends_a_connection(nodes, user):
    with connect(nodes[0], user) as actor, connect(nodes[0], "bi") as stranger, connect(nodes[1], "etl") as target, ThreadPoolExecutor() as pool:
        pid = target.info.backend_pid
        for function in ("pg_cancel_backend", "pg_terminate_backend"):
            with pytest.raises(errors.InsufficientPrivilege):
                stranger.execute(f"SELECT {function}({pid})")
        busy = pool.submit(target.execute, BUSY)
        until(lambda: states(actor)[pid] == "active", "it runs")
        assert one(actor, "SELECT pg_cancel_backend(%s)", pid) is True
        assert isinstance(busy.exception(60), errors.QueryCanceled) and one(target, "SELECT 1") == 1
        ended = actor.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = {pid}")
        assert (ended.description[0].name, ended.fetchall()) == ("pg_terminate_backend", [(True,)])
        with pytest.raises(errors.AdminShutdown):
            target.execute(BUSY)
        until(lambda: pid not in states(actor), "it is gone")
        assert actor.execute(f"SELECT pg_terminate_backend({pid}), pg_cancel_backend(NULL)").fetchall() == [(False, None)]


def test_the_cancel_action_ends_a_connection_by_its_id(nodes):
    with connect(nodes[1], "etl") as target:
        root = Member(nodes[0], "root")
        [row] = root.sql(f"SELECT id, connection_id FROM system.statements WHERE pid = {target.info.backend_pid}")
        assert row["id"] == row["connection_id"]
        with pytest.raises(Exception, match="no statement"):
            Member(nodes[0], "bi").act("statements", cancel=row["id"])
        assert [ended["id"] for ended in root.act("statements", cancel=row["id"][:13])[0]] == [row["id"]]
        with pytest.raises(errors.AdminShutdown):
            target.execute(BUSY)


def test_a_cancel_request_reaches_the_node_of_its_connection(nodes):
    client = Raw(nodes[1].postgres, startup=None)
    client.socket.sendall(message("", struct.pack("!i", 3 << 16) + b"user\0etl\0\0"))
    assert client.read() == "R" and client.ask(message("p", b"etl\0"))[-1] == "Z I"
    client.socket.sendall(query(BUSY))
    etl = Member(nodes[0], "etl")
    until(lambda: etl.act("statements")[0], "it runs")
    for key in (client.key[:7] + bytes([client.key[7] ^ 1]), client.key):
        assert etl.act("statements")[0] and Raw(nodes[0].postgres, message("", struct.pack("!i", 80877102) + key)).greeting == []
    assert client.ask()[-2:] == ["E 57014", "Z I"]
    client.socket.shutdown(socket.SHUT_RDWR)


def test_a_table_of_a_user_hides_pg_stat_activity(alone):
    with connect(alone) as connection:
        connection.execute("CREATE VIEW pg_stat_activity AS SELECT 7 AS mine")
        assert one(connection, "SELECT mine FROM pg_stat_activity") == 7
        assert one(connection, "SELECT count(*) FROM pg_catalog.pg_stat_activity WHERE pid = pg_backend_pid()") == 1
        connection.execute("DROP VIEW pg_stat_activity")


@pytest.mark.parametrize(("sql", "code"), [
    ("SET idle_session_timeout = 50", "57P05"),
    ("SET idle_in_transaction_session_timeout = '50ms'; BEGIN", "25P03"),
    ("SET idle_in_transaction_session_timeout = 50; SET idle_session_timeout = 1; BEGIN; SELECT 1 / 0", "25P03"),
    ("BEGIN; SET LOCAL transaction_timeout = 50", "25P04"),
    (f"SET transaction_timeout = 50; {BUSY}", "25P04"),
    (f"SET idle_session_timeout = 1; SET statement_timeout = 50; BEGIN; SET LOCAL transaction_timeout = 200; {BUSY}", "25P04"),
])
def test_timeouts_end_a_connection(alone, sql, code):
    client = Raw(alone.postgres)
    client.socket.sendall(query(sql))
    assert list(iter(client.read, None))[-1] == f"E {code}"


def test_a_transaction_timeout_ends_with_its_transaction(alone):
    client = Raw(alone.postgres)
    assert client.ask(query("SET idle_session_timeout = 'soon'")) == ["E 22023", "Z I"]
    assert client.ask(query("SET transaction_timeout = 200; SET idle_in_transaction_session_timeout = 1; SET idle_session_timeout = 400"))[-1] == "Z I"
    assert client.read() == "E 57P05"


def test_sockets_have_keepalive(alone):
    def has_keepalive_timer(port, client):
        sockets = [line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()]
        return any(row[1].endswith(f":{port:04X}") and row[2].endswith(f":{client:04X}") and row[5].startswith("02:") for row in sockets)

    for url in (alone.uri, alone.admin, alone.postgres):
        port = urllib.parse.urlsplit(url).port
        with socket.create_connection(("127.0.0.1", port)) as client:
            until(lambda port=port: has_keepalive_timer(port, client.getsockname()[1]), url)


def test_a_drain_lets_a_cursor_finish(tmp_path):
    with serving(tmp_path) as server, connect(server) as reader:
        idle = Raw(server.postgres)
        with reader.transaction(), reader.cursor("rows") as cursor:
            cursor.execute("SELECT n FROM generate_series(1, 50000) AS n")
            rows = cursor.fetchmany(10)
            server.process.send_signal(signal.SIGTERM)
            assert idle.read() == "E 57P01"
            while more := cursor.fetchmany(7_000):
                rows += more
        assert sorted(rows) == [(n,) for n in range(1, 50_001)]
        assert server.process.wait(5) == 0


def test_ports_stay_open_after_readiness_fails(tmp_path):
    def is_unready():
        try:
            urllib.request.urlopen(f"{server.admin}/readyz").close()
        except urllib.error.HTTPError as error:
            return error.code == 503

    with serving(tmp_path, "--drain-delay", "25s") as server:
        server.process.send_signal(signal.SIGTERM)
        until(is_unready, "it is not ready")
        with connect(server) as connection:
            assert one(connection, "SELECT 1") == Member(server).sql("SELECT 1 AS n")[0]["n"] == 1


def test_idle_cursors_leave_a_role_its_statements(nodes):
    with connect(nodes[0], "pair") as pair, pair.transaction():
        for name in "abc":
            pair.execute(f"DECLARE {name} CURSOR FOR {ENDLESS}")
            assert one(pair, f"FETCH {name}") == 1
        assert one(pair, "SELECT random() < 1")
        for name in "abc":
            pair.execute(f"MOVE 99998 IN {name}")
            assert one(pair, f"FETCH {name}") == 100_000


def test_an_idle_stream_gives_up_its_turn_and_needs_one_to_go_on(alone):
    def stream(sql):
        return alone.client.do_get(alone.client.get_flight_info(descriptor(sql)).endpoints[0].ticket)

    paused = stream("SELECT value FROM generate_series(1, 1000000000000)")
    paused.read_chunk()
    with connect(alone) as reader:
        reader.execute(f"DECLARE c CURSOR WITH HOLD FOR {ENDLESS}")
        busy = stream("SELECT max(value % 7) FROM generate_series(1, 1000000000000)")
        with pytest.raises(errors.InsufficientResources):
            reader.execute("SELECT random()")
        reader.execute("SET statement_timeout = 300")
        with pytest.raises(errors.QueryCanceled):
            reader.execute("MOVE 10000 IN c")
    busy.cancel()
    assert sum(paused.read_chunk().data.num_rows for _ in range(300)) > 0
    paused.cancel()
