"""A statement that only scans is read from all nodes by the clients that ask for that, and all partitions read one state of its table."""

import itertools
import subprocess

import adbc_driver_flightsql.dbapi as adbc
import conftest
import pyarrow as pa
import pytest
from doors import cluster
from formats.delta import Delta
from formats.iceberg import Iceberg
from formats.store import recording_bucket
from guarded import descriptor, field
from putting import metric
from pyarrow import flight
from writers import by_pyarrow

ROWS = 2_000
ASKS = flight.FlightCallOptions(headers=[(b"flightcache-accept", b"partitions")])
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module")
def nodes(store):
    with cluster(conftest, 3, "--source", "s3://lake/", "--freshness", "always", env=store.env) as nodes:
        yield nodes


def put_file(store, key, first):
    """So many row groups that each node is sure to own some."""
    store.objects[key] = by_pyarrow({"id": pa.array(range(first, first + ROWS))}, row_group_size=25)


@pytest.fixture
def name(store):
    """Of a directory with the ids from 0, in two files."""
    name = f"t{next(NUMBERS)}"
    for part in range(2):
        put_file(store, f"{name}/{part}.parquet", part * ROWS)
    return name


def plan(node, sql):
    return node.client.get_flight_info(descriptor(sql), ASKS)


def ids(node, endpoints):
    return sorted(id for endpoint in endpoints for id in node.client.do_get(endpoint.ticket).read_all()["id"].to_pylist())


def test_each_row_comes_once_from_its_owner(nodes, name):
    info = plan(nodes[0], f"SELECT id * 2 AS id, now() AS at FROM 's3://lake/{name}/' WHERE id % 3 = 0")
    owners = [endpoint.locations[0].uri.decode() for endpoint in info.endpoints]
    assert sorted(owners) == sorted(node.uri for node in nodes) and not info.ordered
    parts = [flight.connect(owner).do_get(endpoint.ticket).read_all() for owner, endpoint in zip(owners, info.endpoints, strict=True)]
    rows = pa.concat_tables(parts)
    assert sorted(rows["id"].to_pylist()) == list(range(0, 4 * ROWS, 6))
    assert all(len(part) > 0 for part in parts) and len(rows["at"].unique()) == 1
    # Behind a load balancer, any node gets any ticket.
    assert ids(nodes[1], info.endpoints) == list(range(0, 4 * ROWS, 6))


def test_a_client_that_does_not_ask_gets_one_endpoint(nodes, name):
    [endpoint] = nodes[0].client.get_flight_info(descriptor(f"SELECT id FROM 's3://lake/{name}/'")).endpoints
    assert not endpoint.locations


@pytest.mark.parametrize("sql", [
    "SELECT id FROM {t} ORDER BY id",
    "SELECT id FROM {t} LIMIT 3000",
    "SELECT DISTINCT id FROM {t}",
    "SELECT id FROM {t} WHERE id > (SELECT avg(id) FROM {t})",
    "SELECT row_number() OVER () FROM {t}",
    "EXPLAIN SELECT id FROM {t}",
    "SELECT 1",
])
def test_other_statements_stay_whole(nodes, name, sql):
    info = plan(nodes[0], sql.format(t=f"'s3://lake/{name}/'"))
    assert len(info.endpoints) == 1 and info.ordered


def test_adbc_reads_partitions(nodes, name):
    options = {"adbc.flight.sql.rpc.call_header.flightcache-accept": "partitions"}
    with adbc.connect(nodes[0].uri, db_kwargs=options, autocommit=True) as connection, connection.cursor() as cursor:
        partitions, _ = cursor.adbc_execute_partitions(f"SELECT id FROM 's3://lake/{name}/' WHERE id >= $1", (10,))
        found = []
        for partition in partitions:
            cursor.adbc_read_partition(partition)
            found += cursor.fetch_arrow_table()["id"].to_pylist()
    assert len(partitions) == 3 and sorted(found) == list(range(10, 2 * ROWS))


def test_our_client_reads_from_all_nodes(nodes, name):
    def served():
        return [metric(node, "served_rows_total") for node in nodes]

    before = served()
    command = [conftest.BIN / "flightcache", "--server", nodes[0].uri, "sql", f"SELECT id FROM 's3://lake/{name}/'", "--format", "arrow"]
    rows = pa.ipc.open_stream(subprocess.run(command, check=True, capture_output=True).stdout).read_all()
    assert sorted(rows["id"].to_pylist()) == list(range(2 * ROWS))
    # No row has passed through two nodes.
    shares = [after - earlier for after, earlier in zip(served(), before, strict=True)]
    assert sum(shares) == 2 * ROWS and min(shares) > 0


def test_a_file_that_came_later_is_left_out(store, nodes, name):
    info = plan(nodes[0], f"SELECT id FROM 's3://lake/{name}/'")
    put_file(store, f"{name}/2.parquet", 2 * ROWS)
    assert ids(nodes[1], info.endpoints) == list(range(2 * ROWS))


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_file_that_has_changed_fails_its_partitions(store, nodes, name, is_deleted):
    info = plan(nodes[0], f"SELECT id FROM 's3://lake/{name}/'")
    put_file(store, f"{name}/1.parquet", 5 * ROWS)
    if is_deleted:
        del store.objects[f"{name}/1.parquet"]
    for endpoint in info.endpoints:
        with pytest.raises(pa.ArrowException, match="overwritten or deleted since the statement was planned"):
            ids(nodes[1], [endpoint])


def test_a_file_with_another_column_fails_partitions_that_would_have_it(store, nodes, name):
    info = plan(nodes[0], f"SELECT * FROM 's3://lake/{name}/'")
    store.objects[f"{name}/2.parquet"] = by_pyarrow({"id": pa.array([-1]), "extra": pa.array([1])})
    with pytest.raises(pa.ArrowException, match="columns have changed"):
        ids(nodes[1], info.endpoints)


def test_running_partitions_are_listed_and_cancelled_as_one(nodes, name):
    info = plan(nodes[0], f"SELECT repeat('x', 100000) || id AS wide FROM 's3://lake/{name}/'")
    readers = [node.client.do_get(endpoint.ticket) for node, endpoint in zip(nodes, info.endpoints, strict=True)]
    for reader in readers:
        reader.read_chunk()
    [listed] = nodes[0].act("statements")
    [id] = {statement["id"] for statement in listed if f"/{name}/" in statement["sql"]}
    assert len(nodes[0].act("statements", {"cancel": id})[0]) == 3
    for reader in readers:
        with pytest.raises(flight.FlightCancelledError):
            list(reader)


def test_cancelling_a_flight_stops_its_partitions_on_all_nodes(nodes, name):
    info = plan(nodes[0], f"SELECT repeat('x', 100000) || id AS wide FROM 's3://lake/{name}/'")
    readers = [node.client.do_get(endpoint.ticket) for node, endpoint in zip(nodes[1:], info.endpoints[1:], strict=True)]
    for reader in readers:
        reader.read_chunk()
    list(nodes[0].client.do_action(flight.Action("CancelFlightInfo", field(1, info.serialize()))))
    for reader in readers:
        with pytest.raises(flight.FlightCancelledError):
            list(reader)


def test_a_driver_may_poll_for_partitions_and_ask_for_a_schema_without_values(nodes, name):
    with adbc.connect(nodes[0].uri, autocommit=True) as connection, connection.cursor() as cursor, connection.cursor() as reader:
        statement = cursor.adbc_statement
        statement.set_sql_query(f"SELECT id FROM 's3://lake/{name}/' WHERE id < $1")
        statement.prepare()
        assert pa.schema(statement.execute_schema()).names == ["id"]
        statement.set_options(**{"adbc.statement.exec.incremental": "true"})
        statement.set_sql_query(f"SELECT count(*) FROM 's3://lake/{name}/'")
        [partition], _, _ = statement.execute_partitions()
        assert statement.execute_partitions()[0] == []
        reader.adbc_read_partition(partition)
        assert reader.fetchall() == [(2 * ROWS,)]


@pytest.mark.parametrize("kind", [Delta, Iceberg])
def test_partitions_read_the_snapshot_of_their_flight(store, nodes, kind):
    url = f"s3://lake/{kind.__name__}"
    table = kind(store, url, {"id": "long"})
    file = table.append({"id": list(range(ROWS))}, row_group_size=25)
    info = plan(nodes[0], f"SELECT id FROM '{url}/'")
    table.delete(file, [0, 700, 1_400])
    table.append({"id": [-1]})
    assert len(info.endpoints) == 3 and ids(nodes[1], info.endpoints) == list(range(ROWS))
    assert len(ids(nodes[1], plan(nodes[0], f"SELECT id FROM '{url}/'").endpoints)) == ROWS - 2


def test_a_partition_of_another_statement_is_refused(nodes, name):
    sql = f"SELECT      id  FROM 's3://lake/{name}/'"
    ticket = plan(nodes[0], sql).endpoints[0].ticket.ticket.replace(b"SELECT      id ", b"SELECT count(*)")
    with pytest.raises(pa.ArrowInvalid, match="has no partitions"):
        nodes[0].client.do_get(flight.Ticket(ticket)).read_all()
