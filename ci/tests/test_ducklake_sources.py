"""DuckLakes whose databases and added files differ from the usual ones. The right values are DuckDB's."""

import contextlib
import socketserver
import sqlite3
import subprocess
import threading

import beside_postgres
import pytest
from conftest import free_ports
from ducklake.fixtures import ORDERS, catalog, postgres, reader_uri, site, writer  # noqa: F401
from ducklake.writer import Lake


def test_another_encoding_is_refused(site, postgres):  # noqa: F811
    postgres.run("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    url = f"{postgres.url.rpartition('/')[0]}/latin"
    site.serve(catalog(url)).expect_refusal(ORDERS, "UNIMPLEMENTED", "LATIN1")


def test_a_reader_leaves_no_file_beside_a_database_in_wal_mode(site, writer):  # noqa: F811
    with contextlib.closing(Lake(writer, site.directory / "c.sqlite", site.data, "META_JOURNAL_MODE 'WAL'")) as lake:
        lake.create("orders", (0, 20))
    clients = site.serve(lake)
    clients.expect_ids(ORDERS, range(20))
    assert [path.name for path in site.directory.glob("c.sqlite*")] == ["c.sqlite"]
    with contextlib.closing(sqlite3.connect(lake.database)) as other:
        assert other.execute("PRAGMA journal_mode").fetchall() == [("wal",)]
        site.closing(Lake(writer, lake.database, site.data)).insert("orders", 20, 40)
        clients.expect_ids(ORDERS, range(40))


@pytest.mark.parametrize(("kind", "folders"), [
    ("TIMESTAMPTZ", ["2026-01-02 03:04:05+0530"]),
    ("DATE", ["2026-01-02 00:00:00+01:00", "2026%2F01%2F03", ""]),
    ("TIMESTAMP", ["2026-01-02 03:04:05+02"]),
    ("INTEGER", ["1.0", "1e3", "2.5", ""]),
    ("DECIMAL(9, 2)", ["1E+2"]),
])
def test_folders_of_added_files_are_cast(site, kind, folders):  # noqa: F811
    lake = site.lake("sqlite")
    lake.run(f"CREATE TABLE t (id INTEGER, k {kind})")
    for number, folder in enumerate(folders):
        lake.add_file("t", site.data / f"added/k={folder}/a.parquet", f"SELECT {number} AS id", "hive_partitioning => true")
    clients = site.serve(lake)
    for query in (f"SELECT {'epoch(k)' if 'TIME' in kind else 'k'} FROM {{}} ORDER BY id", "SELECT id FROM {} WHERE k IS NULL"):
        assert clients.sql(query.format("lake.main.t")) == lake.run(query.format("t"))


@pytest.mark.parametrize("kind", ["TIMESTAMP_S", "TIMESTAMP_MS", "TIMESTAMP"])
def test_finer_times_of_added_files_are_rounded(site, kind):  # noqa: F811
    lake = site.lake("sqlite")
    lake.run(f"CREATE TABLE t (ts {kind})")
    lake.add_file("t", site.data / "added.parquet", "SELECT TIMESTAMP '2026-01-02 03:04:05.678901' AS ts")
    [(time,)] = lake.run("SELECT ts FROM t")
    assert site.serve(lake).sql(f"SELECT ts FROM lake.main.t WHERE ts = '{time}'") == [(time,)]


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
def test_a_certificate_of_version_1_is_verified(site, postgres, version):  # noqa: F811
    from cryptography import x509

    def openssl(words):
        subprocess.run(["openssl", *words.split()], cwd=site.directory, check=True, capture_output=True)

    for name in ("root", "other"):
        openssl(f"req -x509 -newkey rsa:2048 -nodes -subj /CN=root -keyout {name}.key -out {name}.crt")
    openssl("req -new -newkey rsa:2048 -nodes -subj /CN=localhost -keyout server.key -out server.csr")
    openssl("x509 -req -in server.csr -CA root.crt -CAkey root.key -CAcreateserial -out server.crt")
    if x509.load_pem_x509_certificate((site.directory / "server.crt").read_bytes()).version != x509.Version.v1:
        pytest.skip("this OpenSSL writes version 3")
    lake = site.lake(postgres)
    lake.create("orders", (0, 20))
    owner = postgres.directory.owner()
    subprocess.run(["install", "-o", owner, "-m", "600", "server.crt", "server.key", postgres.directory], cwd=site.directory, check=True)
    postgres.run("ALTER SYSTEM SET ssl = on", f"ALTER SYSTEM SET ssl_max_protocol_version = '{version}'")
    postgres.restart()
    by_address = f"{reader_uri(lake)}?sslmode=verify-full&sslrootcert={site.directory}/root.crt"
    by_name = by_address.replace("127.0.0.1", "localhost")
    site.serve(catalog(by_name)).expect_ids(ORDERS, range(20))
    for uri in (by_address, by_name.replace("root.crt", "other.crt")):
        site.serve(catalog(uri)).expect_refusal(ORDERS, "PERMISSION_DENIED", "certificate")


def test_a_standby_is_preferred_until_it_stops(site, postgres):  # noqa: F811
    lake = site.lake(postgres)
    lake.create("orders", (0, 20))
    directory, port = postgres.directory.with_name("standby"), free_ports(1)

    def run(name, *arguments):
        command = [beside_postgres.program(name), "-D", directory, *arguments]
        subprocess.run(command, user=postgres.directory.owner(), cwd=postgres.directory, check=True, stdout=subprocess.DEVNULL)

    postgres.restart("host all reader all scram-sha-256\nhost replication analyst all trust")
    run("pg_basebackup", "--dbname", postgres.url, "--checkpoint=fast", "--no-sync")
    # The standby has no connection to the primary, so the rows show which of them was read.
    (directory / "standby.signal").touch()
    lake.insert("orders", 20, 40)
    uri = reader_uri(lake, f"{postgres.port},127.0.0.1:{port}")
    run("pg_ctl", "start", "-l", directory / "log", "-o", f"-p {port} -h 127.0.0.1 -k {directory} -F")
    try:
        site.serve(catalog(uri)).expect_ids(ORDERS, range(40))
        clients = site.serve(catalog(f"{uri}?target_session_attrs=prefer-standby"))
        clients.expect_ids(ORDERS, range(20))
    finally:
        run("pg_ctl", "stop", "-m", "immediate")
    clients.expect_ids(ORDERS, range(40))


@pytest.mark.parametrize(("message", "status"), [
    ("SASL authentication failed", "PERMISSION_DENIED"),
    ("no such database: lake", "INVALID_ARGUMENT"),
    ("no more connections allowed (max_client_conn)", "UNAVAILABLE"),
])
def test_a_poolers_refusal_is_told_from_its_outage(site, message, status):  # noqa: F811
    """The messages are those of PgBouncer 1.18, which gives them all one SQLSTATE."""

    class Pooler(socketserver.StreamRequestHandler):
        def handle(self):
            self.rfile.read(int.from_bytes(self.rfile.read(4)) - 4)
            fields = f"SFATAL\0C08P01\0M{message}\0\0".encode()
            self.wfile.write(b"E" + (len(fields) + 4).to_bytes(4) + fields)

    pooler = site.stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Pooler))
    threading.Thread(target=pooler.serve_forever, args=[0.05], daemon=True).start()
    site.stack.callback(pooler.shutdown)
    clients = site.serve(catalog(f"postgresql://reader@127.0.0.1:{pooler.server_address[1]}/lake?sslmode=disable"), "--store-retries", "0")
    found, text = clients.refusal(ORDERS)
    assert found == status and message in text, text
