"""A DuckLake's database: how the server connects to it, what the server requests from it, and what happens when it fails."""

import contextlib
import itertools
import os
import re
import shutil
import sqlite3
import subprocess

import beside_postgres
import conftest
import psycopg
import pyarrow.flight as flight
import pytest
from access import Authority
from conftest import BIN, Server, free_ports
from doors import ERRORS, until
from ducklake.fixtures import ORDERS, PASSWORD, SECRET, Postgres, Tap, catalog, postgres, reader_uri, site, writer  # noqa: F401
from ducklake.writer import orders
from formats.clients import Clients
from formats.compare import assert_rows
from formats.reference import Reference
from test_answers import ask_twice
from test_catalogs import check_listed
from test_discovery import warnings
from test_outages import is_stale

# ruff: noqa: F811

JOIN = "SELECT count(*) FROM lake.main.orders o JOIN lake.main.other p ON o.id = p.id WHERE o.id > 0"


def tapped(site, lake, *flags, **options):
    """Returns a proxy in front of a lake's database, and the clients of a server that connects through it."""
    tap = site.closing(Tap(lake.database))
    return tap, site.serve(catalog(reader_uri(lake, tap.port)), *flags, **options)


def run(program, *arguments):
    """Returns a program's exit code and all of its output."""
    done = subprocess.run([BIN / program, *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)
    return done.returncode, done.stdout


# Statements and transferred rows


@pytest.mark.parametrize(("freshness", "expected"), [("1h", 0), ("always", 1)])
def test_a_warm_statement_sends_at_most_one_check(site, postgres, freshness, expected):
    lake = site.lake("postgres")
    lake.create("orders", (0, 20), (20, 23))
    lake.create("other", (0, 3))
    lake.run("DELETE FROM orders WHERE id = 1")
    clients = site.serve(lake, freshness=freshness)
    connection = site.psycopg(clients)
    with postgres.statements() as cold:
        assert connection.execute(JOIN).fetchall() == [(1,)]
    assert len(cold) > 1 and not re.search(r"(?i)encryption_key|\b(insert|update|delete|create) ", " ".join(cold)), cold
    requests = [(lambda: connection.execute(JOIN), expected), (lambda: connection.execute(JOIN.replace("> 0", "> 1")), expected)]
    # The files are tiny and held whole, so even the first scan of all columns needs neither the store nor a confirmation.
    requests += [(lambda: clients.scan(ORDERS), expected)] * 2
    for request, count in requests:
        with postgres.statements() as sent:
            request()
        assert len(sent) == count, sent


def add_absent_files(lake, count):
    """Adds files that do not exist to the catalog of a lake with one table. Their statistics show ids from a million on."""
    files = f"ducklake_data_file, generate_series(1, {count}) AS n WHERE data_file_id = (SELECT min(data_file_id) FROM ducklake_data_file)"
    statistics = "INSERT INTO ducklake_file_column_stats (data_file_id, table_id, column_id, value_count, null_count, min_value, max_value)"
    lake.in_catalog(
        f"{statistics} SELECT 100 + n, table_id, 1, 1, 0, 1000000 + n, 1000000 + n FROM {files}",
        f"{statistics} SELECT 100 + n, table_id, 2, 1, 0, 'bound of item', 'bound of item' FROM {files}",
        "INSERT INTO ducklake_data_file (data_file_id, table_id, begin_snapshot, path, path_is_relative, file_format, record_count, file_size_bytes, "
        f"footer_size, row_id_start) SELECT 100 + n, table_id, begin_snapshot, 'absent-' || n || '.parquet', true, 'parquet', 1, 500, 90, 20 + n FROM {files}",
        f"UPDATE ducklake_snapshot SET next_file_id = {count + 101} WHERE snapshot_id = {lake.snapshot()}",
    )


@pytest.mark.parametrize("count", [2_000, pytest.param(100_000, marks=[pytest.mark.slow, pytest.mark.seconds(30)])])
def test_only_the_needed_rows_of_a_large_catalog_are_read(site, count):
    """A request fails unless the statistics skip all absent files."""
    lake = site.lake("postgres")
    lake.create("orders", (0, 20))
    add_absent_files(lake, count)
    tap, clients = tapped(site, lake)
    clients.expect(ORDERS, orders(20), filter="id < 1000")
    assert tap.received.count(b"absent-") == count and b"bound of item" not in tap.received
    clients.expect(ORDERS, orders(7, 8), filter="item = 'item 7'")
    assert tap.received.count(b"bound of item") == 2 * count

    # A file, inlined rows, and both between two requests.
    for batches in [[(20, 40)], [(40, 42)], [(42, 60), (60, 61)]]:
        for batch in batches:
            lake.insert("orders", *batch)
        tap.received.clear()
        clients.expect(ORDERS, orders(batches[-1][1]), filter="id < 1000")
        clients.expect(ORDERS, orders(27, 28), filter="item = 'item 27'")
        assert len(tap.received) < 30_000 and b"absent-" not in tap.received, batches


def test_a_commit_keeps_the_answers_of_other_tables(site):
    lake = site.lake("sqlite")
    lake.create("orders", (0, 20), (20, 22))
    lake.create("other")
    clients = site.serve(lake)
    statement = "SELECT sum(id) FROM lake.main.orders"
    assert ask_twice(clients, statement) == 231
    for change in ["INSERT INTO other VALUES (1, 'a')", "INSERT INTO other FROM orders", "TRUNCATE other", "ALTER TABLE other ADD c DATE", "DROP TABLE other"]:
        lake.run(change)
        reused = clients.stat("answers_reused")
        assert clients.sql(statement) == [(231,)] and clients.stat("answers_reused") == reused + 1, change
    lake.run("UPDATE orders SET id = 22 WHERE id = 21")
    assert ask_twice(clients, statement) == 232


def test_an_encrypted_lake_is_refused_without_reading_its_keys(site, postgres):
    lake = site.lake("postgres", "ENCRYPTED")
    lake.create("orders", (0, 20))
    [(key,)] = lake.in_catalog("SELECT encryption_key FROM ducklake_data_file")
    with postgres.statements() as sent:
        tap, clients = tapped(site, lake)
        clients.expect_refusal(ORDERS, "UNIMPLEMENTED", "(?i)encrypted")
    assert sent and "encryption_key" not in " ".join(sent) and key.encode() not in tap.received


def test_inlined_deletes_that_the_role_may_not_read_are_not_ignored(site):
    lake = site.lake("postgres")
    lake.create("orders", (0, 20))
    lake.run("DELETE FROM orders WHERE id = 0")
    lake.in_catalog("REVOKE SELECT ON ducklake_inlined_delete_1 FROM reader")
    assert "ducklake_inlined_delete_1" in site.serve(lake).refusal(ORDERS)[1]


# Settings


@pytest.mark.slow
@pytest.mark.seconds(4)
def test_spellings_and_the_schema_of_the_metadata(site, postgres):
    local = site.lake("sqlite")
    remote = site.lake("postgres")
    in_schema = site.lake("postgres", "METADATA_SCHEMA 'Lake meta'")
    for lake in (local, remote, in_schema):
        lake.create("orders", (0, 20), (20, 22))
        lake.run("DELETE FROM orders WHERE id = 0")
    url = reader_uri(remote)
    words = f"dbname={url.rpartition('/')[2]} host=127.0.0.1 port={postgres.port} user=reader password='{PASSWORD}'"
    uris = [
        *(f"{prefix}{local.database}" for prefix in ("sqlite://", "sqlite:", "ducklake:sqlite:")),
        *(url, url.replace("postgresql:", "postgres:"), f"ducklake:postgres:{url}", words, f"postgres:{words}", f"ducklake:postgres:{words}"),
    ]
    sections = [catalog(uri, f"lake{at}") for at, uri in enumerate(uris)] + [catalog(reader_uri(in_schema), f"lake{len(uris)}", metadata_schema="Lake meta")]
    clients = site.serve("\n".join(sections))
    for at, section in enumerate(sections):
        assert_rows(clients.select(Reference(f"lake{at}.main.orders"), filter="id < 21"), orders(1, 21), section)


@pytest.mark.slow
@pytest.mark.seconds(4)
def test_the_data_path_of_a_lake_that_has_moved(site):
    lake = site.lake("sqlite", data=site.directory / "old")
    lake.create("orders", (0, 20), (20, 22))
    lake.data.rename(site.data / "new")
    uri = reader_uri(lake)
    clients = site.serve(catalog(uri) + catalog(uri, "by_url", data_path=f"file://{site.data}/new/") + catalog(uri, "by_path", data_path=f"{site.data}/new"))
    clients.expect_refusal(ORDERS, "PERMISSION_DENIED")
    for name in ("by_url", "by_path"):
        clients.expect(Reference(f"{name}.main.orders"), orders(22))
    # A relative path starts at the directory of the SQLite file.
    lake.in_catalog("UPDATE ducklake_metadata SET value = 'data/new/' WHERE key = 'data_path'")
    site.serve(lake).expect(ORDERS, orders(22))


@pytest.mark.parametrize("uri", ["ducklake:lake.ducklake", "ducklake:duckdb:lake.db", f"ducklake:mysql:host=127.0.0.1 port=9 password={SECRET}"])
def test_other_databases_are_refused_with_advice(site, uri):
    code, output = run("flightcache-server", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", *site.flags(catalog(uri)))
    assert code and all(word in output for word in ("MySQL" if "mysql" in uri else "DuckDB", "PostgreSQL", "SQLite")) and SECRET not in output, output


def test_passwords_are_used_and_never_shown(site):
    lake = site.lake("postgres")
    lake.create("orders", (0, 20), (20, 22))
    password_file = site.directory / "password"
    password_file.write_text(f"{SECRET} outdated\n")
    closed = free_ports(1)
    failing = {
        "in_file": catalog(reader_uri(lake, password=None), "in_file", password_file=password_file),
        "wrong": catalog(reader_uri(lake, password=SECRET), "wrong"),
        "in_query": catalog(f"{reader_uri(lake, password=None)}?password={SECRET}", "in_query"),
        "down": catalog(f"ducklake:postgres:host=127.0.0.1 port={closed} user=reader password={SECRET}", "down"),
    }
    flags = (*site.flags(catalog(reader_uri(lake)), *failing.values()), "--store-retries", "0")
    shown = [run("flightcache-server", *flags, "--print-config"), run("flightcache", "check", *flags)]
    assert [code for code, _ in shown] == [0, 1] and all(name in output for name in failing for _, output in shown), shown
    for malformed in (f"postgresql://reader:{SECRET}@127.0.0.1:port/lake", f"host=127.0.0.1 password='{SECRET}", f"host=127.0.0.1 password=a {SECRET}"):
        shown.append(run("flightcache", "check", *site.flags(catalog(malformed))))
        assert shown[-1][0], shown[-1]

    with open(site.directory / "log", "w") as log:
        server = Server(*flags, "--freshness", "always", "--log", "trace", env={}, log=log)
    site.stack.callback(server.stop)
    clients = site.closing(Clients([server]))
    clients.expect(ORDERS, orders(22))
    for name in failing:
        shown.append(clients.refusal(Reference(f"{name}.main.orders")))
        assert name in shown[-1][1], shown[-1]
    with pytest.raises(OSError, match="cannot be listed") as refusal:
        clients.sql("SHOW TABLES")
    shown += [str(refusal.value), clients.sql(f"SHOW CREATE TABLE {ORDERS.url}"), server.act("sources"), clients.plan(ORDERS).serialize()]
    password_file.write_text(f"{PASSWORD}\n")
    until(lambda: can_read(clients, "in_file"), "the new password is used")
    assert SECRET not in str(shown) and SECRET not in (site.directory / "log").read_text()


def can_read(clients, name="lake"):
    with contextlib.suppress(*ERRORS):
        return clients.scan(Reference(f"{name}.main.orders")).num_rows > 0
    return False


@pytest.mark.parametrize(("ssl", "rule"), [("on", "host"), ("off", "host"), ("on", "hostssl"), ("on", "hostnossl")])
@pytest.mark.quick("on-host")
@pytest.mark.seconds(5)
def test_each_sslmode_works_as_in_libpq(site, monkeypatch, ssl, rule):
    """The server connects if psycopg does, and with TLS if psycopg uses it. The database's certificate is for `localhost` alone."""
    monkeypatch.setenv("HOME", str(site.directory))
    for name in ("right", "wrong"):
        (site.directory / name).mkdir()
    right = Authority(site.directory / "right")
    roots = [f"sslrootcert={right.ca}", f"sslrootcert={Authority(site.directory / 'wrong').ca}", ""]
    database = Postgres(site.stack.enter_context(beside_postgres.postgres()))
    for path, name in zip(right.sign("database", "DNS:localhost"), ["server.crt", "server.key"], strict=True):
        shutil.chown(shutil.copy(path, database.directory / name), database.directory.owner())
        os.chmod(database.directory / name, 0o600)
    database.run(f"ALTER SYSTEM SET ssl = {ssl}", "ALTER SYSTEM SET log_connections = on")
    database.restart(f"{rule} all all all trust")
    lake = site.lake(database)
    lake.create("orders", (0, 2))

    modes = ["", *(f"sslmode={mode}" for mode in ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"))]
    common = f"port={database.port} dbname={lake.database.rpartition('/')[2]}"
    # A mode that verifies needs a root certificate. Without one, the server does not start.
    cases = [case for case in itertools.product(["host=localhost", "host=127.0.0.1"], modes, roots) if case[2] or "verify" not in case[1]]
    code, output = run("flightcache", "check", *site.flags(catalog(f"host=localhost {common} sslmode=verify-full")))
    assert code == 1 and "sslrootcert" in output, output
    # Each case has a role of its own, which identifies its connections in the log.
    uris = [" ".join([common, f"user=reader{at}", *words]) for at, words in enumerate(cases)]
    database.run(*(f"CREATE ROLE reader{at} LOGIN IN ROLE reader" for at in range(len(uris))))
    clients = site.serve("\n".join(catalog(uri, f"lake{at}") for at, uri in enumerate(uris)), "--store-retries", "0")
    found = {}
    expected = {}
    for at, uri in enumerate(uris):
        found[uri] = can_read(clients, f"lake{at}") and ("TLS" if re.search(f"user=reader{at} .*SSL enabled", database.log.read_text()) else "plain")
        expected[uri] = False
        with contextlib.suppress(psycopg.OperationalError), psycopg.connect(uri) as connection:
            expected[uri] = "TLS" if connection.pgconn.ssl_in_use else "plain"
    assert found == expected and len(set(expected.values())) > 1


def test_check_reports_each_catalog_that_cannot_be_read(site):
    lake = site.lake("sqlite")
    lake.create("orders", (0, 20))
    good = catalog(reader_uri(lake))
    code, output = run("flightcache", "check", *site.flags(good, f'[[warm]]\ntable = "{ORDERS.url}"'))
    assert code == 0 and "catalogs: 1 listed" in output, output

    (site.directory / "empty.sqlite").touch()
    broken = [catalog(f"sqlite://{site.directory}/{name}.sqlite", name) for name in ("missing", "empty")]
    code, output = run("flightcache", "check", *site.flags(good, *broken, '[[warm]]\ntable = "lake.main.nothing"'))
    assert code == 1 and len(output.splitlines()) == 3 and all(word in output for word in ("catalog missing", "catalog empty", "nothing")), output
    assert not (site.directory / "missing.sqlite").exists()


def test_a_catalog_that_is_restored_from_a_backup(site):
    """The restored catalog gives the same ids to other snapshots, files and tables."""
    lake = site.lake("sqlite")
    lake.create("orders", (0, 20))
    backup = lake.database.read_bytes()
    clients = site.serve(lake)

    def restore():
        lake.close()
        lake.database.write_bytes(backup)
        lake.duckdb(f"ATTACH 'ducklake:sqlite:{lake.database}' AS {lake.alias}")

    for first in (100, 500):
        lake.insert("orders", first, first + 20)
        assert clients.sql(f"SELECT count(*) FROM {ORDERS.url} WHERE id >= {first}") == [(20,)]
        restore()
    lake.create("a", (0, 2))
    assert clients.sql("SELECT count(*) FROM lake.main.a") == [(2,)]
    restore()
    lake.create("b", (0, 2), (2, 3))
    assert clients.refusal(Reference("lake.main.a"))[0] == "NOT_FOUND"
    assert clients.sql("SELECT count(*) FROM lake.main.b") == [(3,)]


def test_the_recorded_ticket_reads_its_snapshot(site, s3):
    """The sample's table has only inlined rows, and a later insert."""
    sample = conftest.ROOT / "ci/released/ducklake-1"
    with contextlib.closing(sqlite3.connect(site.directory / "lake.sqlite")) as database:
        database.executescript((sample / "catalog.sql").read_text())
    clients = site.serve(catalog(f"sqlite://{site.directory}/lake.sqlite"), "--source", "s3://lake/", env=s3.env)
    assert_rows(clients.server.client.do_get(flight.Ticket((sample / "share.ticket").read_bytes())).read_all(), orders(3))
    assert clients.sql(f"SELECT count(*) FROM {ORDERS.url}") == [(5,)]


# Outages


@pytest.mark.slow
def test_the_first_request_after_a_restart_of_the_database_succeeds(site, postgres):
    lake = site.lake("postgres")
    lake.create("orders", (0, 20))
    clients = site.serve(lake)
    clients.expect(ORDERS, orders(20))
    lake.insert("orders", 20, 22)
    postgres.restart()
    clients.expect(ORDERS, orders(22))


@pytest.mark.parametrize("outage", ["refused", "closing", "stalling"])
@pytest.mark.quick("refused")
@pytest.mark.seconds(8)
def test_a_table_outlasts_its_database_only_with_stale_if_error(site, outage):
    lake = site.lake("postgres")
    lake.create("orders", (0, 20), (20, 22))
    flags = ("--store-retries", "0", "--store-timeout", "5s")
    taps, (strict, lenient) = zip(tapped(site, lake, *flags), tapped(site, lake, *flags, "--stale-if-error", "1h"), strict=True)
    for clients, tap in zip((strict, lenient), taps, strict=True):
        clients.expect(ORDERS, orders(22))
        tap.set(outage)
    lake.insert("orders", 22, 24)
    status, message = strict.refusal(ORDERS)
    assert status == "UNAVAILABLE" and "lake" in message, message
    lenient.expect(ORDERS, orders(22))
    # The statistics of this column are not cached.
    lenient.expect(ORDERS, orders(5), filter="id < 5")
    assert is_stale(lenient, ORDERS)
    for tap in taps:
        tap.set("up")
    until(lambda: can_read(strict) and not is_stale(lenient, ORDERS), "responses are fresh")
    for clients in (strict, lenient):
        clients.expect(ORDERS, orders(24))


# Names


def test_tables_are_listed_and_described(site):
    lake = site.lake("sqlite")
    lake.run('CREATE SCHEMA "north-east"', "CREATE VIEW a_view AS SELECT 1")
    for table in ("orders", '"north-east"."Shops"', "dropped", "renamed"):
        lake.create(table, (0, 2))
    lake.run("DROP TABLE dropped", "ALTER TABLE renamed RENAME TO moved")
    clients = site.serve(lake)
    tables = {("main", "orders"), ("main", "moved"), ("north-east", "Shops")}
    check_listed(clients, "lake", tables)
    condition = "table_catalog = 'lake' AND table_schema <> 'information_schema'"
    columns = clients.sql(f"SELECT table_schema, table_name, column_name FROM information_schema.columns WHERE {condition}")
    assert set(columns) == {(*table, column) for table in tables for column in ("id", "item")}
    clients.expect(Reference('lake."north-east".shops'), orders(2))
    for name in ("lake.main.dropped", "lake.main.renamed", "lake.nowhere.orders"):
        clients.expect_refusal(Reference(name), "NOT_FOUND")
    clients.sql(clients.sql('SHOW CREATE TABLE lake."north-east"."Shops"')[0][-1])
    assert clients.sql('SELECT count(*) FROM "Shops"') == [(2,)]
    summary = clients.server.act("info", {"url": ORDERS.url})[0]["table"]
    assert (summary["format"], summary["rows"]) == ("ducklake", 2)


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_discovery_says_how_to_declare_the_catalog(site, is_partitioned):
    lake = site.lake("sqlite")
    lake.create("orders")
    if is_partitioned:
        lake.run("ALTER TABLE orders SET PARTITIONED BY (bucket(2, id))")
    lake.insert("orders", 0, 40)
    clients = site.serve("", "--discover")
    until(lambda: "has not ended" not in warnings(clients), "the first search ends")
    assert 'kind = "ducklake"' in warnings(clients)
    assert {row[1] for row in clients.sql("SHOW TABLES")} == {"information_schema"}
    clients.expect_refusal(Reference(f"file://{lake.data}/main/orders/"), "UNIMPLEMENTED", "DuckLake", "catalog")
