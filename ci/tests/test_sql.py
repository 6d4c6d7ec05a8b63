"""SQL as ADBC sends it, and the command line."""

import contextlib
import json
import os
import pathlib
import pty
import select
import signal
import subprocess
import termios
import time
import urllib.request

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from conftest import BIN, Server

ROWS = 30_000


@pytest.fixture(scope="module")
def trips():
    return pa.table({"id": range(ROWS), "zone": [row % 7 for row in range(ROWS)], "note": [None if row % 5 == 0 else f"n{row % 11}" for row in range(ROWS)]})


@pytest.fixture(scope="module")
def url(s3, trips):
    sink = pa.BufferOutputStream()
    pq.write_table(trips, sink, row_group_size=5_000)
    return s3.put("sql/trips.parquet", sink.getvalue().to_pybytes())


@pytest.fixture(scope="module")
def servers(s3, url, tmp_path_factory):
    config = tmp_path_factory.mktemp("sql") / "server.toml"
    config.write_text(f'[tables]\ntrips = "{url}"\n')
    servers = [Server("--source", "s3://lake/", "--config", str(config), env=s3.env) for _ in range(2)]
    yield servers
    for server in servers:
        server.stop()


@pytest.fixture(scope="module")
def connection(servers):
    with adbc.connect(servers[0].uri, autocommit=True) as connection:
        yield connection


def ask(connection, sql, parameters=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.fetch_arrow_table()


@pytest.mark.parametrize("name", ["trips", "'{url}'", '"{url}"', "'s3://lake/sql/'", "'s3://lake/sql/*.parquet'"])
def test_rows_are_those_of_the_file(connection, url, trips, name):
    assert ask(connection, f"SELECT * FROM {name.format(url=url)} ORDER BY id").equals(trips)


def test_parameters(connection, trips):
    sql = "SELECT id, note FROM trips WHERE id >= ? AND note = ? ORDER BY id"
    for low, note in [(100, "n3"), (29_000, "n1")]:
        expected = [row["id"] for row in trips.to_pylist() if row["id"] >= low and row["note"] == note]
        assert ask(connection, sql, (low, note))["id"].to_pylist() == expected
    with connection.cursor() as cursor:
        for zone in range(3):
            cursor.execute("SELECT count(*) FROM trips WHERE zone = $1", (zone,))
            assert cursor.fetchone() == (trips["zone"].to_pylist().count(zone),)


def test_catalog(connection):
    assert connection.adbc_get_info()["vendor_name"] == "Flightcache"
    assert connection.adbc_get_table_types() == ["TABLE", "VIEW"]
    objects = connection.adbc_get_objects(depth="tables", table_name_filter="trips").read_all().to_pylist()
    assert [object["catalog_name"] for object in objects] == ["flightcache"]
    assert connection.adbc_get_table_schema("trips").names == ["id", "zone", "note"]


def test_refusals_are_typed(connection):
    for sql, said in [("DELETE FROM trips", "read only"), ("SELECT * FROM 's3://other/x'", "outside the declared sources"), ("SELECT nosuch FROM trips", "nosuch")]:
        with pytest.raises(adbc.Error, match=said):
            ask(connection, sql)


def wait_for_statements(server, count):
    """Returns once so many run."""
    deadline = time.monotonic() + 60
    while f"\nflightcache_active_statements {count}\n" not in urllib.request.urlopen(server.admin + "/metrics", timeout=10).read().decode():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_reader_that_leaves_stops_the_work(servers):
    with adbc.connect(servers[0].uri, autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT value FROM generate_series(1, 1000000000000)")
        assert cursor.fetchone() == (1,)
        wait_for_statements(servers[0], 1)
        cursor.adbc_cancel()
    wait_for_statements(servers[0], 0)


def test_a_statement_prepared_on_one_server_is_answered_by_another(servers):
    import pyarrow.flight as flight

    client, other = (flight.connect(server.uri) for server in servers)
    # `Any` of `CommandStatementQuery`, by hand.
    query = b"SELECT count(*) AS n FROM trips"
    kind = b"type.googleapis.com/arrow.flight.protocol.sql.CommandStatementQuery"
    value = b"\x0a" + bytes([len(query)]) + query
    info = client.get_flight_info(flight.FlightDescriptor.for_command(b"\x0a" + bytes([len(kind)]) + kind + b"\x12" + bytes([len(value)]) + value))
    table = other.do_get(info.endpoints[0].ticket).read_all()
    assert table.schema == info.schema and table.to_pylist() == [{"n": ROWS}]


def run(server, *args):
    return subprocess.run([BIN / "flightcache", "--server", server.uri, "sql", *args], capture_output=True, text=True)


def test_the_command_line(servers, url):
    answer = run(servers[1], "SELECT zone, count(*) AS n FROM trips WHERE id < 70 GROUP BY zone ORDER BY zone", "--format", "csv")
    assert answer.stdout.split() == ["zone,n", *(f"{zone},10" for zone in range(7))], answer.stderr
    explained = run(servers[1], f"EXPLAIN ANALYZE SELECT sum(zone) FROM '{url}' WHERE id < 5000").stdout
    assert "file_type=flightcache" in explained and "row_groups_pruned=5" in explained and "chunks_hit=" in explained, explained
    assert run(servers[1], f"CREATE EXTERNAL TABLE t STORED AS PARQUET LOCATION '{url}'").stdout == "done\n"
    assert "30000" in run(servers[1], "SELECT count(*) FROM t").stdout
    refused = run(servers[1], "DROP TABLE trips")
    assert refused.returncode == 1 and "settings" in refused.stderr


def test_scripts_and_files(servers, url, tmp_path):
    script = tmp_path / "script.sql"
    script.write_text(f"-- two; statements\nSELECT 'a;b' AS text;\nSELECT count(*) AS n\nFROM '{url}'")
    answers = run(servers[1], "--file", str(script), "--format", "csv")
    assert answers.stdout.split() == ["text", "a;b", "n", str(ROWS)], answers.stderr
    assert run(servers[1], "SELECT 1 AS one; SELECT 2 AS two", "--format", "csv").stdout.split() == ["one", "1", "two", "2"]
    piped = subprocess.run([BIN / "flightcache", "--server", servers[1].uri, "sql", "--format", "json"], input="SELECT 1 AS one;", capture_output=True, text=True)
    assert piped.stdout == '{"one":1}\n', piped.stderr
    query = f"SELECT id, avg(zone) FROM '{url}' GROUP BY id ORDER BY id LIMIT 3"
    for name, read in [("a.parquet", pq.read_table), ("a.csv", pyarrow.csv.read_csv), ("a.arrow", lambda path: pa.ipc.open_file(path).read_all())]:
        assert run(servers[1], query, "-o", str(tmp_path / name)).returncode == 0
        table = read(tmp_path / name)
        assert table.column_names == ["id", "avg(zone)"] and table["id"].to_pylist() == [0, 1, 2]
    (tmp_path / "usual").touch()
    assert (tmp_path / "a.csv").stat().st_mode == (tmp_path / "usual").stat().st_mode
    # What is there already keeps its mode, and links stay links.
    (tmp_path / "link.csv").symlink_to("a.csv")
    (tmp_path / "a.csv").write_text("old")
    (tmp_path / "a.csv").chmod(0o620)
    assert run(servers[1], query, "-o", str(tmp_path / "link.csv")).returncode == 0
    assert (tmp_path / "link.csv").is_symlink() and (tmp_path / "a.csv").read_text().startswith("id,")
    assert (tmp_path / "a.csv").stat().st_mode & 0o777 == 0o620
    refused = run(servers[1], query, "-o", str(tmp_path / "a.unknown"))
    assert refused.returncode == 1 and "--format" in refused.stderr and not (tmp_path / "a.unknown").exists()
    assert run(servers[1], query, "-o", "/dev/null").returncode == 0 and not pathlib.Path("/dev/null").is_file()


def test_statements_are_listed_and_cancelled(servers):
    program = [BIN / "flightcache", "--server", servers[1].uri]
    statements = lambda *options: subprocess.run([*program, "statements", *options], capture_output=True, text=True, check=True).stdout
    wait_for_statements(servers[1], 0)
    endless = subprocess.Popen([*program, "sql", "SELECT sum(value % 7) FROM generate_series(1, 1000000000000)"], stderr=subprocess.PIPE, text=True)
    wait_for_statements(servers[1], 1)
    assert "generate_series" in statements()
    [running] = json.loads(statements("--json"))
    statements("--cancel", running["id"][:6])
    assert "cancelled" in endless.communicate(timeout=60)[1] and endless.returncode == 1


def run_at_a_terminal(server, statement):
    """The lines that a terminal of 80 columns shows, and standard error."""
    terminal, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, 80))
    # In our session, it would ask our own terminal how wide it is.
    process = subprocess.Popen([BIN / "flightcache", "--server", server.uri, "sql", statement], stdout=theirs, stderr=subprocess.PIPE, text=True, start_new_session=True)
    os.close(theirs)
    shown = b""
    # Reading fails once the program has ended.
    with contextlib.suppress(OSError):
        while part := os.read(terminal, 65536):
            shown += part
    os.close(terminal)
    return [line.rstrip() for line in shown.decode().splitlines()], process.communicate(timeout=60)[1]


def test_tables_fit_the_terminal(servers):
    lines, errors = run_at_a_terminal(servers[1], "SELECT id, zone, note FROM trips WHERE id IN (5, 12346) ORDER BY id")
    assert lines == [
        "──────────────────────",
        "    id    zone   note",
        " Int64   Int64   Utf8",
        "══════════════════════",
        "     5       5   NULL",
        " 12346       5   n4",
        "──────────────────────",
    ], errors
    lines, errors = run_at_a_terminal(servers[1], "SELECT " + ", ".join(f"1e0 / 3 AS c{n}" for n in range(5)))
    assert lines[-2].split() == [str(1 / 3)] * 3 and errors.startswith("3 of 5 columns"), "numbers stay whole"
    assert "x" * 70 in run_at_a_terminal(servers[1], "SELECT repeat('x', 70) AS x")[0][-2]
    texts = ", ".join(f"'{'long ' * 7}' AS c{n}" for n in range(6))
    lines, errors = run_at_a_terminal(servers[1], f"SELECT *, {texts} FROM trips LIMIT 500")
    assert 60 < max(map(len, lines)) <= 80
    assert errors == "7 of 9 columns shown: --format vertical has all\nthe first 100 rows shown: --format csv has all\n"


class Shell:
    """`flightcache sql` at a terminal."""

    PROMPT = "flightcache> "

    def __init__(self, server, home):
        self.terminal, theirs = pty.openpty()
        environment = {**os.environ, "HOME": str(home), "TERM": "xterm"}
        self.process = subprocess.Popen([BIN / "flightcache", "--server", server.uri, "sql"], stdin=theirs, stdout=theirs, stderr=theirs, env=environment)
        os.close(theirs)
        self.seen = ""

    def type(self, text):
        os.write(self.terminal, text.encode())

    def until(self, *texts):
        """Reads up to one of these, and returns it."""
        deadline = time.monotonic() + 60
        while not (text := next((text for text in texts if text in self.seen), None)):
            assert time.monotonic() < deadline and select.select([self.terminal], [], [], 60)[0], self.seen
            self.seen += os.read(self.terminal, 65536).decode(errors="replace")
            # Before each prompt, a terminal is asked where its cursor is.
            if "\x1b[6n" in self.seen:
                self.seen = self.seen.replace("\x1b[6n", "")
                self.type("\x1b[1;1R")
        self.seen = self.seen.split(text, 1)[1]
        return text

    def ask(self, typed, *answers):
        self.until(self.PROMPT)
        self.type(typed)
        return self.until(*answers)


@pytest.fixture
def shell(servers, tmp_path):
    shell = Shell(servers[1], tmp_path)
    yield shell
    shell.process.kill()
    shell.process.wait()
    os.close(shell.terminal)


def test_a_shell(shell, url, tmp_path):
    shell.ask("SELECT nonsense;\r", "error")
    # Keywords complete.
    shell.ask("SHO\t;\r", "trips")
    shell.ask(f"SELECT count(*) + 4710\rFROM '{url}' WHERE id = 1;\r", "4711")
    # What took several lines comes back as one.
    shell.ask("\x1b[A\r", "4711")
    # So do the server's columns and tables, once the shell has learnt them in the background.
    assert any(shell.ask("FROM tri\t SELECT max(zon\t) + 4706;\r", "4712", "error") == "4712" for _ in range(100))
    shell.until(shell.PROMPT)
    shell.type("\\q\r")
    assert shell.process.wait(timeout=30) == 0
    history = tmp_path / ".flightcache_history"
    assert history.stat().st_mode & 0o777 == 0o600 and "SHOW TABLES;\n" in history.read_text()


def test_keys_that_end_something(shell, servers):
    """Ctrl-C ends what is typed, or the statement that runs; Ctrl-D the shell."""
    shell.ask("SELECT", "> SELECT")
    shell.type("\x03")
    shell.ask("SELECT 4000 + 711;\r", "4711")
    # Each prompt is read at once: the shell ends if the terminal says nothing for two seconds.
    shell.until(shell.PROMPT)
    shell.type("SELECT sum(value % 7) FROM generate_series(1, 1000000000000);\r")
    # A count would not do: the shell also runs statements in the background, to learn names.
    deadline = time.monotonic() + 60
    while not any("generate_series" in statement["sql"] for statement in servers[1].act("statements")[0]):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    shell.process.send_signal(signal.SIGINT)
    shell.until("cancelled")
    shell.until(shell.PROMPT)
    wait_for_statements(servers[1], 0)
    shell.type("\x04")
    assert shell.process.wait(timeout=30) == 0


def test_what_to_do_next(servers, tmp_path):
    nobody = subprocess.run([BIN / "flightcache", "--server", "grpc://127.0.0.1:9", "stats"], capture_output=True, text=True)
    assert nobody.returncode == 1 and "flightcache serve" in nobody.stderr
    completions = subprocess.run([BIN / "flightcache", "completions", "bash"], capture_output=True, text=True).stdout
    assert "statements" in completions and "--peer-bandwidth" in completions
    reader, writer = os.pipe()
    os.close(reader)
    unread = subprocess.run([BIN / "flightcache", "completions", "bash"], stdout=writer, stderr=subprocess.PIPE, text=True)
    os.close(writer)
    assert (unread.returncode, unread.stderr) == (0, "")
    assert subprocess.run([BIN / "flightcache", "man", tmp_path]).returncode == 0
    assert "--file" in (tmp_path / "flightcache-sql.1").read_text().replace("\\-", "-")
