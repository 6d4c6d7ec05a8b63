"""A table's metadata leads no request outside the sources, and no caller outside their prefixes."""

import itertools
import json
import socketserver
import threading
import types

import conftest
import pyarrow.flight as flight
import pytest
from access import Authority, new_token, section
from adbc_driver_flightsql.dbapi import Error as SqlError
from adbc_driver_manager import AdbcStatusCode
from bucket import put as put_files
from doors import cluster
from formats import spark
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from formats.store import key_of, put, recording_bucket
from source_states import wait_until_checked
from test_access import User

NUMBERS = itertools.count()
COLUMNS = {"id": "long"}
SIGNATURE = "?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Expires=3600&X-Amz-Signature=00"


@pytest.fixture(scope="module")
def store():
    with recording_bucket() as store:
        yield store


@pytest.fixture(scope="module")
def bystander():
    """A port on loopback that counts its connections, and closes them."""
    with socketserver.TCPServer(("127.0.0.1", 0), lambda *_: server.connections.append(1)) as server:
        server.connections = []
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def users(store, tmp_path_factory):
    """The sources are `risk/` and `hr/`. `etl` may read the first, and `ops` both."""
    directory = tmp_path_factory.mktemp("rights")
    authority, tokens = Authority(directory), {name: new_token() for name in ("etl", "ops")}
    sources = ["s3://lake/risk/", "s3://lake/hr/"]
    roles = [{"name": name, "read": read, "tokens": {name: tokens[name][1]}} for name, read in [("etl", sources[:1]), ("ops", sources)]]
    (directory / "server.toml").write_text(section(roles, authority))
    with cluster(conftest, 1, "--source", *sources, "--config", directory / "server.toml", "--freshness", "ttl=1h", env=store.env) as [server]:
        wait_until_checked(server, token=tokens["ops"][0], ca=authority.ca)
        yield types.SimpleNamespace(**{name: User(server, authority, secret) for name, (secret, _) in tokens.items()})


# Each function writes a table at `url` of which one file is at `target`, and returns the number of its rows.


def iceberg_data_file(store, url, target):
    writer = Iceberg(store, url, COLUMNS)
    writer.commit(writer.data_file({"id": [1]}), writer.data_file({"id": [2]}, url=target))
    return 2


def iceberg_manifest(store, url, target):
    writer = Iceberg(store, url, COLUMNS)
    writer.commit(writer.data_file({"id": [1]}), manifest_url=target)
    return 1


def iceberg_manifest_list(store, url, target):
    writer = Iceberg(store, url, COLUMNS)
    writer.commit(writer.data_file({"id": [1]}), list_url=target)
    return 1


def iceberg_equality_deletes(store, url, target):
    writer = Iceberg(store, url, COLUMNS)
    writer.append({"id": [1, 2]})
    writer.commit(writer.equality_deletes({"id": [1]}, url=target))
    return 1


def with_deletes(writer, target):
    writer.delete(writer.append({"id": [1, 2]}), [0], url=target)
    return 1


def iceberg_position_deletes(store, url, target):
    return with_deletes(Iceberg(store, url, COLUMNS), target)


def iceberg_deletion_vector(store, url, target):
    return with_deletes(IcebergV3(store, url, COLUMNS), target)


def delta_deletion_vector(store, url, target):
    return with_deletes(Delta(store, url, COLUMNS), target)


def delta_data_file(store, url, target):
    writer = Delta(store, url, COLUMNS)
    writer.commit(writer.data_file({"id": [1]}), writer.data_file({"id": [2]}, url=target))
    return 2


def delta_sidecar(store, url, target):
    files = spark.files_of("delta/checkpoint_v2")
    [sidecar] = [path for path in files if "_sidecars/" in path]
    put(store, target, files.pop(sidecar))
    name = json.dumps(sidecar.rpartition("/")[2]).encode()
    put_files(store, key_of(url), {path: data.replace(name, json.dumps(target).encode()) for path, data in files.items()})
    return 30


every_kind_of_file = pytest.mark.parametrize(
    "write",
    [
        iceberg_data_file,
        iceberg_manifest,
        iceberg_manifest_list,
        iceberg_equality_deletes,
        iceberg_position_deletes,
        iceberg_deletion_vector,
        delta_data_file,
        delta_deletion_vector,
        delta_sidecar,
    ],
)


def read_shares(user, endpoints):
    return sum(user.client.do_get(endpoint.ticket, user.options).read_all().num_rows for endpoint in endpoints)


def check_denied(user, url, with_sql=True):
    for request in (user.scan, user.info, *(lambda url, action=action: user.act(action, url=url) for action in ("info", "table", "warm"))):
        with pytest.raises(flight.FlightUnauthorizedError):
            request(url)
    # A count needs no chunk.
    for columns in ["id", "count(*)"] if with_sql else []:
        with pytest.raises(SqlError) as error:
            user.sql(f"SELECT {columns} FROM '{url}'")
        assert error.value.status_code == AdbcStatusCode.UNAUTHORIZED, error.value


def requests_outside(store, url):
    return [request for request in store.requests if not request.partition(" ")[2].startswith(key_of(url)) or "stray" in request]


@pytest.mark.parametrize("kind", [Iceberg, Delta])
def test_a_caller_needs_the_tables_location(store, users, kind):
    """The caller may read all data files, but not the metadata."""
    number = next(NUMBERS)
    writer = kind(store, f"s3://lake/hr/{number}", COLUMNS)
    writer.append({"id": [1]}, url=f"s3://lake/risk/{number}/a.parquet")
    urls = [writer.url, writer.table.url, json.dumps({"url": writer.url, "version": str(writer.version)}), *getattr(writer, "metadata_urls", [])[-1:]]
    # First cold, and then cached for another caller.
    for _ in range(2):
        store.requests.clear()
        for url in urls:
            check_denied(users.etl, url, with_sql=url == writer.table.url)
        assert store.requests == []
        assert [users.ops.scan(url) for url in urls] == [1] * len(urls)


@every_kind_of_file
@pytest.mark.quick(every=2)
def test_a_file_outside_the_callers_prefixes(store, users, write):
    number = next(NUMBERS)
    url = f"s3://lake/risk/{number}"
    rows = write(store, url, f"s3://lake/hr/{number}/stray.parquet")
    store.requests.clear()
    check_denied(users.etl, f"{url}/")
    assert requests_outside(store, url) == []
    if write is delta_sidecar:
        # A sidecar has to lie in the log, whoever asks.
        check_denied(users.ops, f"{url}/")
        return

    # Everything is cached for another caller, plans included.
    for _ in range(2):
        assert users.ops.scan(f"{url}/") == len(users.ops.sql(f"SELECT id FROM '{url}/'")) == rows
        assert users.ops.sql(f"SELECT count(*) FROM '{url}/'") == [(rows,)]
    endpoints = users.ops.info(f"{url}/").endpoints
    assert read_shares(users.ops, endpoints) == rows
    check_denied(users.etl, f"{url}/")
    with pytest.raises(flight.FlightUnauthorizedError):
        read_shares(users.etl, endpoints)


@every_kind_of_file
@pytest.mark.parametrize(
    "place",
    [
        "s3://lake/private/{number}/stray.parquet",
        "s3://lake/risky/{number}/stray.parquet",
        "s3://lake/risk/{number}/../../private/stray.parquet",
        "s3://other/risk/{number}/stray.parquet",
        "file://{directory}/stray.parquet",
        "http://127.0.0.1:{port}/risk/{number}/stray.parquet" + SIGNATURE,
        "https://127.0.0.1:{port}/risk/{number}/stray.parquet" + SIGNATURE,
    ],
    ids=["other-prefix", "longer-prefix", "dot-segments", "other-bucket", "local-file", "presigned-http", "presigned-https"],
)
@pytest.mark.quick(every=4)
def test_a_file_outside_the_sources(store, users, bystander, tmp_path, write, place):
    number = next(NUMBERS)
    url = f"s3://lake/risk/{number}"
    # A reader that ignores the bucket or the host would find this file.
    write(store, url, f"{url}/stray.parquet")
    write(store, url, place.format(number=number, directory=tmp_path, port=bystander.server_address[1]))
    store.requests.clear()
    bystander.connections.clear()
    check_denied(users.ops, f"{url}/", with_sql=False)
    assert requests_outside(store, url) == [] and bystander.connections == []


@pytest.mark.parametrize("path", ["../../hr/stray.parquet", "%2E%2E/%2e%2e/hr/stray.parquet", "/hr/stray.parquet"])
def test_a_relative_path_that_leaves_a_delta_table(store, users, path):
    writer = Delta(store, f"s3://lake/risk/{next(NUMBERS)}", COLUMNS)
    writer.commit(writer.data_file({"id": [1]}, url="s3://lake/hr/stray.parquet") | {"path": path})
    store.requests.clear()
    check_denied(users.etl, writer.table.url)
    assert requests_outside(store, writer.url) == []


def test_a_forged_location_confers_no_rights(store, users):
    """The metadata in `hr/` claims to be that of a table in `risk/`."""
    number = next(NUMBERS)
    writer = Iceberg(store, f"s3://lake/risk/{number}", COLUMNS)
    writer.append({"id": [1]})
    copy = f"s3://lake/hr/{number}/metadata/v2.metadata.json"
    put(store, copy, store.objects[key_of(writer.metadata_urls[-1])])
    assert users.ops.scan(copy) == users.etl.scan(writer.url) == 1
    check_denied(users.etl, copy)
