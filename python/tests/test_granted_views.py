"""A view that is granted without its table, read by scans and by engines in this process."""

import datafusion
import duckdb
import flightcache
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from conftest import load, parquet, servers

access = load("access", "ci/tests/access.py")
writers = load("writers", "ci/tests/writers.py")


@pytest.fixture(scope="module")
def tenant(tmp_path_factory):
    directory = tmp_path_factory.mktemp("granted")
    orders = pa.table({"id": range(9), "tenant": ["acme", "other", "acme"] * 3, "code": ["1", "secret", "2"] * 3})
    (directory / "orders.parquet").write_bytes(parquet(orders))
    lake = f"file://{directory}/"
    roles = [{"name": name, "tokens": {name: access.digest_of(f"fct_{name}")}} for name in ("admin", "acme")]
    roles[0] |= {"read": [lake], "manage": True}
    (directory / "server.toml").write_text(access.section(roles))
    server = servers.Server("--source", lake, "--config", directory / "server.toml", env={})
    options = flight.FlightCallOptions(headers=[(b"authorization", b"Bearer fct_admin")])
    for statement in (f"CREATE VIEW mine AS SELECT id, code FROM '{lake}orders.parquet' WHERE has_role(tenant)", "GRANT SELECT ON mine TO acme"):
        command = b"type.googleapis.com/arrow.flight.protocol.sql.CommandStatementQuery"
        server.client.do_get(flight.Ticket(field(1, command) + field(2, field(1, statement.encode()))), options).read_all()
    yield flightcache.connect(server.uri, token="fct_acme")
    server.stop()


def field(number, value):
    return bytes([number << 3 | 2]) + writers.varint(len(value)) + value


def test_a_scan_filters_the_views_rows(tenant):
    assert tenant.scan("mine", columns=["id"], filter="code::INT = 2").to_arrow()["id"].to_pylist() == [2, 5, 8]


def test_engines_push_their_filters_into_the_view(tenant):
    query = "SELECT count(*) AS n, max(id) AS id FROM mine WHERE CAST(code AS INT) = 1 AND id > 0"
    context = datafusion.SessionContext()
    context.register_table("mine", tenant.table("mine"))
    assert context.sql(query).to_pylist() == tenant.sql(query).to_arrow().to_pylist() == [{"n": 2, "id": 6}]
    assert context.sql("SELECT count(*) AS n FROM mine").to_pylist() == [{"n": 6}]
    assert context.sql("SELECT id FROM mine ORDER BY id DESC LIMIT 2").to_pydict() == {"id": [8, 6]}
    connection = duckdb.connect()
    connection.register("mine", tenant.dataset("mine"))
    assert connection.sql(query).fetchall() == [(2, 6)]
