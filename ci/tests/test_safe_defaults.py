"""With default settings, nothing is lost or leaked, and names mean the right tables."""

import os
import signal
import socket
import subprocess
import threading
import time

import psycopg
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from conftest import BIN, Server, free_ports
from doors import until, write
from lakes.parts import row
from tenants import User, team
from writers import by_pyarrow


def test_definitions_outlast_a_restart_in_private_files(tmp_path):
    def start(*flags):
        return User(Server("--scratch-capacity", "1MiB", *flags, env={"XDG_STATE_HOME": str(tmp_path)}, listen=listen), "")

    listen = f"127.0.0.1:{free_ports(1)}"
    user = start()
    user.run("CREATE VIEW v AS SELECT 7")
    user.server.process.kill()
    user.server.process.wait()
    user = start()
    assert user.rows("FROM v") == [(7,)]
    user.server.stop()
    assert {path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")} == {0}
    user = start("--data-persistent=false")
    assert "--data-directory" in user.refusal("CREATE VIEW w AS SELECT 8")
    user.server.stop()


def test_an_upload_that_raises_replaces_nothing(tmp_path):
    server = Server("--scratch-capacity", "16MiB")
    user, rows = User(server, ""), pa.table({"id": [1]})
    user.run("COPY (SELECT * FROM range(1000) r(id)) TO 'scratch://t/'")
    with pytest.raises(pa.ArrowException, match="commit"):  # noqa: PT012
        writer, _ = server.client.do_put(flight.FlightDescriptor.for_path("scratch://t/"), rows.schema)
        with writer:
            writer.write_table(rows)
            raise ZeroDivisionError
    assert user.rows("SELECT count(*) FROM 'scratch://t/'") == [(1000,)]
    server.stop()


def test_a_mistake_in_views_does_not_keep_a_revoked_token(tmp_path):
    with team(tmp_path) as lake:
        lake.roles["acme"]["tokens"] = {}
        lake.write_config()
        with (tmp_path / "server.toml").open("a") as file:
            file.write('\n[views]\nv = "SELEC 1"\n')
        lake.nodes[0].process.send_signal(signal.SIGHUP)
        until(lambda: lake.user("acme").http("/api/sql", "SELECT 1")[0] == 401, "the token is revoked")


def test_a_syntax_error_in_views_does_not_keep_a_revoked_right(tmp_path):
    with team(tmp_path) as lake:
        lake.roles["admin"]["read"] = [f"{lake.lake}orders/"]
        lake.write_config()
        with (tmp_path / "server.toml").open("a") as file:
            file.write('\n[views]\nv = "SELECT 1\n')
        lake.nodes[0].process.send_signal(signal.SIGHUP)
        until(lambda: lake.user("admin").command("dump")[0] != 0, "the right is revoked")


def test_a_partial_dump_fails(tmp_path):
    with team(tmp_path) as lake:
        lake.roles["admin"]["read"] = [f"{lake.lake}orders/"]
        lake.reload()
        until(lambda: lake.user("admin").command("dump")[0] != 0, "the dump fails")
        assert lake.user("admin").command("dump")[1] == ""


def test_the_log_has_no_constants(tmp_path):
    write(tmp_path, {"a.parquet": row(1)})
    command = [BIN / "flightcache-server", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--source", f"file://{tmp_path}/"]
    env = {name: value for name, value in os.environ.items() if name != "FLIGHTCACHE_LOG"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env) as server:
        uri = server.stdout.readline().split()[2].removeprefix("flight=")
        for sql in ("SELECT 'hush', 4711471147", "SELECT 'O''Brien hush'::INT", "SELEC 'hush'", "SELECT regexp_matches('a', '(hush')"):
            subprocess.run([BIN / "flightcache", "--server", uri, "sql", sql], capture_output=True)
        subprocess.run([BIN / "flightcache", "--server", uri, "get", f"file://{tmp_path}/", "--filter", "id = 'hush'"], capture_output=True)
        server.terminate()
        log = server.stderr.read()
    assert "SELECT" in log and "hush" not in log and "4711471147" not in log


def test_a_new_table_of_an_earlier_schema_hides_a_later_one(tmp_path):
    write(tmp_path, {"orders/a.parquet": row(1), "other/a.parquet": row(1)})
    server = Server("--source", f"file://{tmp_path}/", "--discover", "--freshness", "always", "--postgres", "127.0.0.1:0")
    with psycopg.connect(server.postgres, autocommit=True) as connection:
        connection.execute("SET search_path = dev, public")
        assert connection.execute("SELECT id FROM orders").fetchall() == [(1,)]
        write(tmp_path, {"dev/orders/a.parquet": row(2), "dev/notes/a.parquet": by_pyarrow({"text": ["a"]})})
        until(lambda: connection.execute("SELECT id FROM orders").fetchall() == [(2,)], "dev.orders is read")
    server.stop()


@pytest.mark.slow
def test_a_stopping_server_sends_its_whole_answer_to_a_slow_client():
    def relay(source, target, pause_s):
        while data := source.recv(10_000):
            target.sendall(data)
            # The pause models a link of 100 kB/s.
            time.sleep(pause_s)

    def accept():
        client, _ = listener.accept()
        upstream = socket.socket()
        upstream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        upstream.connect(("127.0.0.1", int(server.uri.rpartition(":")[2])))
        threading.Thread(target=relay, args=(client, upstream, 0), daemon=True).start()
        relay(upstream, client, 0.1)

    server, listener = Server("--scratch-capacity", "1MiB", "--drain", "60s"), socket.create_server(("127.0.0.1", 0))
    ticket = User(server, "").plan("SELECT random() FROM range(250000)").endpoints[0].ticket
    threading.Thread(target=accept, daemon=True).start()
    reader = flight.connect(f"grpc://127.0.0.1:{listener.getsockname()[1]}").do_get(ticket)
    server.process.send_signal(signal.SIGTERM)
    assert reader.read_all().num_rows == 250_000
    assert server.process.wait(timeout=60) == 0
