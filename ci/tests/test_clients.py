"""What clients send to say who they are: other people's and ours, each with good and with bad credentials, with TLS and without."""

import base64
import datetime
import json
import os
import pathlib
import re
import subprocess
import warnings

import adbc_driver_flightsql.dbapi as adbc
import duckdb
import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from access import Authority, new_token, section
from adbc_driver_flightsql import DatabaseOptions
from conftest import BIN, Server
from jdbc_driver import JAVA, SOURCES, jar

COUNT = "SELECT count(*) AS n FROM lineitem"


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    """TPC-H's line items, and some trips."""
    directory = tmp_path_factory.mktemp("lake")
    generator = pathlib.Path(os.environ["FLIGHTCACHE_VENV"]) / "bin/tpchgen-cli"
    subprocess.run([generator, "parquet", "-s", "0.01", "--tables", "lineitem", "-o", directory], check=True, capture_output=True)
    # Its text is written as string views, which the JDBC driver does not know.
    assert pa.string_view() in pq.read_schema(directory / "lineitem.parquet").types
    (directory / "trips").mkdir()
    pq.write_table(pa.table({"payer": ["card", "cash"] * 100, "fare": [30.0, 110.0] * 100}), directory / "trips/t.parquet")
    return directory


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module", params=["tls", "plain"])
def cache(request, lake, authority, tmp_path_factory):
    """A server, with what there is to know of it in `ca`, `secrets` and `certificates`: good and bad ones."""
    has_tls = request.param == "tls"
    secret, digest = new_token()
    role = {"name": "analysts", "read": [f"file://{lake}/"], "tokens": {"etl": digest}}
    if has_tls:
        role["certificates"] = ["spiffe://corp/etl"]
    config = tmp_path_factory.mktemp("clients") / "server.toml"
    config.write_text(f'[tables]\nlineitem = "file://{lake}/lineitem.parquet"\n' + section([role], authority if has_tls else None))
    server = Server("--source", f"file://{lake}/", "--config", config, env={})
    server.ca = authority.ca if has_tls else None
    server.secrets = {True: secret, False: new_token()[0]}
    server.certificates = {good: authority.sign(f"client-{good}", f"URI:spiffe://corp/{'etl' if good else 'nobody'}") for good in (True, False)}
    yield server
    server.stop()


def test_pyarrow(cache, lake):
    client = flight.connect(cache.uri, tls_root_certs=cache.ca.read_bytes() if cache.ca else None)
    url = f"file://{lake}/trips/t.parquet"

    def rows(*headers):
        options = flight.FlightCallOptions(headers=list(headers), timeout=30)
        info = client.get_flight_info(flight.FlightDescriptor.for_path(url), options)
        assert {location.uri.decode() for endpoint in info.endpoints for location in endpoint.locations[:-1]} <= {cache.uri}
        return client.do_get(flight.Ticket(json.dumps({"url": url}).encode()), options).read_all().num_rows

    header = client.authenticate_basic_token("anybody", cache.secrets[True])
    assert header == (b"authorization", b"Bearer " + cache.secrets[True].encode())
    password = base64.b64encode(f"anybody:{cache.secrets[True]}".encode())
    assert rows(header) == rows((b"authorization", b"Basic " + password)) == 200
    with pytest.raises(flight.FlightUnauthenticatedError):
        client.authenticate_basic_token("anybody", cache.secrets[False])
    for headers in [(), [(b"authorization", b"Bearer " + cache.secrets[False].encode())], [header, header]]:
        with pytest.raises(flight.FlightUnauthenticatedError):
            rows(*headers)


def adbc_options(cache, good):
    secret = cache.secrets[good]
    yield {"username": "anybody", "password": secret}
    yield {DatabaseOptions.AUTHORIZATION_HEADER.value: f"Bearer {secret}"}
    if cache.ca:
        certificate, key = cache.certificates[good]
        yield {DatabaseOptions.MTLS_CERT_CHAIN.value: certificate.read_text(), DatabaseOptions.MTLS_PRIVATE_KEY.value: key.read_text()}


def test_adbc(cache):
    trusted = {DatabaseOptions.TLS_ROOT_CERTS.value: cache.ca.read_text()} if cache.ca else {}

    def count(options):
        with adbc.connect(cache.uri, db_kwargs=trusted | options) as connection, connection.cursor() as cursor:
            cursor.execute(COUNT)
            rows = cursor.fetchall()
            # Of a transaction that did nothing.
            connection.commit()
            return rows

    expected = None
    for options in adbc_options(cache, good=True):
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            counted = count(options)
        expected = expected or counted
        assert counted == expected and counted[0][0] > 50_000, options.keys()
    for options in [*adbc_options(cache, good=False), {}]:
        with pytest.raises(adbc.Error, match="(?i)unauthenticated"):
            count(options)


def our_variables(cache, good, tmp_path):
    """What our own clients take from their environment."""
    secret = tmp_path / "secret"
    secret.write_text(cache.secrets[good] + "\n")
    trusted = {"FLIGHTCACHE_CA": str(cache.ca)} if cache.ca else {}
    yield trusted | {"FLIGHTCACHE_TOKEN": cache.secrets[good]}
    yield trusted | {"FLIGHTCACHE_TOKEN_FILE": str(secret)}
    if cache.ca:
        certificate, key = cache.certificates[good]
        yield trusted | {"FLIGHTCACHE_CERTIFICATE": str(certificate), "FLIGHTCACHE_KEY": str(key)}


def test_the_command_line(cache, lake, tmp_path):
    def run(variables, *arguments):
        command = [BIN / "flightcache", "--server", cache.uri, *arguments, "--format", "csv"]
        return subprocess.run(command, env={**os.environ, **variables}, capture_output=True, text=True, timeout=60)

    scan, query = ("get", f"file://{lake}/trips/", "--columns", "payer", "--limit", "1"), ("sql", COUNT)
    for variables in our_variables(cache, True, tmp_path):
        for arguments, shown in [(scan, "payer\nc"), (query, "n\n")]:
            done = run(variables, *arguments)
            assert done.returncode == 0 and done.stdout.startswith(shown), (variables.keys(), done.stderr)
    for variables in [*our_variables(cache, False, tmp_path), {"FLIGHTCACHE_CA": str(cache.ca)} if cache.ca else {}]:
        for arguments in (scan, query):
            done = run(variables, *arguments)
            assert done.returncode == 1 and done.stderr.startswith("error: ") and not done.stdout, (variables.keys(), done)
            assert "--token-file" in done.stderr and cache.secrets[False] not in done.stderr


def test_rust(cache, lake, tmp_path):
    def run(variables):
        command = [BIN / "tables", cache.uri, f"file://{lake}/trips/"]
        return subprocess.run(command, env={**os.environ, **variables}, capture_output=True, text=True, timeout=120)

    for variables in our_variables(cache, True, tmp_path):
        done = run(variables)
        assert done.returncode == 0 and "110.0" in done.stdout, (variables.keys(), done)
    for variables in our_variables(cache, False, tmp_path):
        assert run(variables).returncode != 0, variables.keys()


@pytest.mark.slow
@pytest.mark.seconds(20)
def test_jdbc(cache, lake):
    place = re.sub(r"^grpc\+\w+", "jdbc:arrow-flight-sql", cache.uri)
    private = f"useEncryption=true&tlsRootCerts={cache.ca}" if cache.ca else "useEncryption=false"
    credentials = [f"{sent}={cache.secrets[good]}" for good in (True, False) for sent in ("user=anybody&password", "token")]
    urls = [f"{place}/?{private}&{credential}" for credential in credentials]
    command = [*JAVA, "-cp", jar("18.3.0"), SOURCES / "Queries.java", *urls]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    answers = [answer.splitlines() for answer in done.stdout.split("connection\n")[1:]]
    assert len(answers) == len(urls) and answers[0] == answers[1], done.stdout
    assert all(len(answer) == 1 and answer[0].startswith("refused ") for answer in answers[2:]), answers[2:]

    shown = {kind: [line.split()[1:] for line in answers[0] if line.split()[0] == kind] for kind in ("table", "column", "row", "refused")}
    assert (shown["table"], shown["refused"]) == ([["lineitem"]], [])
    types = {pa.int64(): "BIGINT", pa.int32(): "INTEGER", pa.decimal128(15, 2): "DECIMAL", pa.string_view(): "VARCHAR", pa.date32(): "DATE"}
    assert shown["column"] == [[field.name, types[field.type]] for field in pq.read_schema(lake / "lineitem.parquet")]
    query = re.search(r'"""\n(.*?)"""', (SOURCES / "Queries.java").read_text(), re.S)[1].replace("lineitem", f"'{lake}/lineitem.parquet'")
    expected = []
    for shipped in ("1998-09-02", "1995-06-17"):
        rows = duckdb.execute(query, [datetime.date.fromisoformat(shipped)]).fetchall()
        expected += [[shipped, *row] for row in rows]
    assert len(expected) == len(shown["row"]) == 7
    for row, known in zip(shown["row"], expected):
        assert row[:3] == known[:3]
        # Averages have six digits behind the point.
        assert [float(value) for value in row[3:]] == pytest.approx([float(value) for value in known[3:]], rel=1e-9, abs=2e-6)
