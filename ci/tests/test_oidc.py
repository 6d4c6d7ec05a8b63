"""Tokens in the shapes that identity providers issue, sent by the clients that people use."""

import base64
import json
import os
import subprocess
import urllib.request
import uuid

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
import pytest
from access import section
from conftest import BIN, Server, free_ports
from issuer import Issuer
from jdbc_driver import JAVA, SOURCES, jar

GROUPS = [str(uuid.UUID(int=number)) for number in range(310)]


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    directory = tmp_path_factory.mktemp("lake")
    pq.write_table(pa.table({"a": range(3)}), directory / "t.parquet")
    return f"file://{directory}/"


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    issuer = Issuer(tmp_path_factory.mktemp("issuer"))
    yield issuer
    issuer.stop()


def start(directory, lake, issuer_url):
    claims = [{"cognito:groups": ["risk"]}, {"roles": "risk"}, {"realm_access": {"roles": ["risk"]}}, {"sub": ["robot"]}, {"email": ["bob@corp.example"]}]
    roles = [{"read": [lake], "groups": GROUPS[-1:]}, *({"read": [lake], "claims": claim} for claim in claims)]
    config = directory / "server.toml"
    config.write_text(f'[tables]\ntrips = "{lake}"\n' + section(roles, issuer=issuer_url, audience="flightcache"))
    return Server("--source", lake, "--config", config, env={})


@pytest.fixture(scope="module")
def server(lake, issuer, tmp_path_factory):
    server = start(tmp_path_factory.mktemp("oidc"), lake, issuer.url)
    yield server
    server.stop()


@pytest.fixture(scope="module")
def long_token(issuer):
    token = issuer.token({"groups": GROUPS})
    assert len(token) > 16 << 10
    return token


def bearer(token):
    return b"authorization", f"Bearer {token}".encode()


def rows(server, lake, header):
    options = flight.FlightCallOptions(headers=[header])
    return server.client.do_get(flight.Ticket(json.dumps({"url": lake}).encode()), options).read_all().num_rows


COGNITO = {"aud": None, "token_use": "access", "client_id": "flightcache", "cognito:groups": ["risk"]}


@pytest.mark.parametrize("claims", [
    COGNITO, {"token_use": "id", "cognito:groups": ["risk"]}, {"roles": ["risk"]}, {"realm_access": {"roles": ["offline_access", "risk"]}},
    {"sub": "robot"}, {"email": "bob@corp.example", "email_verified": True},
])  # fmt: skip
def test_claims_give_roles(server, issuer, lake, claims):
    assert rows(server, lake, bearer(issuer.token(claims))) == 3


@pytest.mark.parametrize(("claims", "reason"), [
    (COGNITO | {"client_id": "other"}, "client_id"), ({"groups": ["risk"]}, "no role"), ({"email": "bob@corp.example"}, "no role"),
])  # fmt: skip
def test_other_claims_give_none(server, issuer, lake, claims, reason):
    with pytest.raises(flight.FlightUnauthenticatedError, match=reason):
        rows(server, lake, bearer(issuer.token(claims)))


def test_a_long_token_with_pyarrow(server, lake, long_token):
    assert rows(server, lake, bearer(long_token)) == 3
    assert rows(server, lake, server.client.authenticate_basic_token("ann", long_token)) == 3


def test_a_long_token_with_adbc(server, long_token):
    for options in ({"username": "ann", "password": long_token}, {"adbc.flight.sql.authorization_header": f"Bearer {long_token}"}):
        with adbc.connect(server.uri, db_kwargs=options) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT sum(a) FROM trips")
            assert cursor.fetchall() == [(3,)]


@pytest.mark.slow
@pytest.mark.seconds(30)
def test_a_long_token_with_jdbc(server, long_token):
    place = server.uri.replace("grpc+tcp", "jdbc:arrow-flight-sql")
    urls = [f"{place}/?useEncryption=false&{sent}={long_token}" for sent in ("user=ann&password", "token")]
    command = [*JAVA, "-cp", jar("18.3.0"), SOURCES / "Queries.java", *urls]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.stdout.splitlines().count("table trips") == 2, done.stdout


def test_a_long_token_with_the_command_line(server, long_token):
    command = [BIN / "flightcache", "--server", server.uri, "sql", "SELECT sum(a) AS s FROM trips", "--format", "csv"]
    done = subprocess.run(command, env={**os.environ, "FLIGHTCACHE_TOKEN": long_token}, capture_output=True, text=True, timeout=60)
    assert done.stdout == "s\n3\n", done.stderr


def test_a_long_token_on_the_page(server, long_token):
    password = base64.b64encode(f"ann:{long_token}".encode()).decode()
    with urllib.request.urlopen(urllib.request.Request(server.admin, headers={"authorization": f"Basic {password}"})) as response:
        assert response.status == 200


def test_an_issuer_that_differs_by_a_slash(issuer, lake, tmp_path):
    server = start(tmp_path, lake, f"{issuer.url}/")
    with pytest.raises(flight.FlightUnauthenticatedError, match="trailing slash"):
        rows(server, lake, bearer(issuer.token(COGNITO)))
    server.stop()


def test_an_issuer_that_cannot_be_reached(issuer, lake, tmp_path):
    port = free_ports(1)
    server = start(tmp_path, lake, f"http://127.0.0.1:{port}/pool")
    with pytest.raises(flight.FlightUnavailableError, match=f"the issuer http://127.0.0.1:{port}/pool cannot be reached"):
        rows(server, lake, bearer(issuer.token(COGNITO)))
    server.stop()
