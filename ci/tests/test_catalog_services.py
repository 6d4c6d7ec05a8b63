"""The manual's configurations of common catalogs, against a mock with each service's routes, login and refusals."""

import re
import types
import urllib.parse

import conftest
import psycopg
import pyarrow as pa
import pytest
from access import Authority, new_token, section
from adbc_driver_flightsql.dbapi import Error as SqlError
from aws.iam import Iam
from aws.mock import Mock, Refusal, as_json
from aws.s3 import S3, Bucket, is_listing
from clouds import emulators
from doors import cluster
from formats.clients import serving
from formats.iceberg import Iceberg
from formats.reference import Reference
from pyarrow import flight
from test_access import User
from test_stores import source
from writers import by_pyarrow

GENERATED = "63a8e430--table-s3"
# By the path of each service: its warehouse, and the scope of its tokens.
SERVICES = {
    "/api/catalog": ("lake", "PRINCIPAL_ROLE:ALL"),
    "/catalog": ("lake", "lakekeeper"),
    "/api/2.1/unity-catalog/iceberg-rest": ("lake", None),
    "/iceberg": (None, None),
}


class Catalogs(Mock):
    """Each has the tables `sales.orders` and `hr.salaries`. Those of S3 Tables lie in buckets of their own."""

    def __init__(self, iam, tables):
        super().__init__()
        self.iam = iam
        self.tables = tables

    def refuse(self, refusal):
        return as_json(refusal.status, {"error": {"type": refusal.code, "message": refusal.message, "code": refusal.status}})

    def respond(self, request):
        base, _, route = request.path.partition("/v1/")
        if request.method == "POST":
            scope = dict(urllib.parse.parse_qsl(request.body.decode()))["scope"]
            if scope != SERVICES.get(base, SERVICES["/catalog"])[1]:
                return as_json(400, {"error": "invalid_scope", "error_description": "The scope is invalid"})
            return as_json(200, {"access_token": "secret", "token_type": "bearer", "expires_in": 3600})
        is_signed = request.headers.get("authorization") != "Bearer secret"
        if is_signed:
            self.iam.verify(request, ("s3tables",))
        if route == "config":
            assert is_signed or request.query.get("warehouse") == SERVICES[base][0]
            return as_json(200, {"defaults": {}, "overrides": {"prefix": "p"}})
        tables = self.tables[is_signed]
        match route.split("/")[2:]:
            case []:
                return as_json(200, {"namespaces": [] if "parent" in request.query else [[name] for name, _ in tables]})
            case [namespace, "tables"]:
                return as_json(200, {"identifiers": [{"name": name} for of, name in tables if of == namespace]})
            case [namespace, "tables", name] if (namespace, name) in tables:
                return self.load(base, tables[namespace, name], "x-iceberg-access-delegation" in request.headers)
        raise Refusal(404, "NoSuchTableException", "No such table")

    def load(self, base, table, is_delegated):
        if is_delegated and base == "/api/catalog":
            raise Refusal(400, "IllegalArgumentException", "Credential vending was requested, but no credentials are available")
        if is_delegated and "unity" in base:
            raise Refusal(403, "ForbiddenException", "The user may not use this schema externally")
        config = {"s3.remote-signing-enabled": "true"} if is_delegated and base == "/catalog" else {}
        return as_json(200, {"metadata-location": table.metadata_urls[-1], "metadata": table.metadata, "config": config})


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    iam = Iam()
    keys = iam.user("server")
    store = types.SimpleNamespace(objects={f"/{GENERATED}/stray.parquet": by_pyarrow(pa.table({"id": [9]}))})
    locations = {False: ("s3://warehouse/orders", "s3://warehouse/salaries"), True: (f"s3://{GENERATED}", "s3://other--table-s3")}
    tables = {}
    for is_signed, urls in locations.items():
        orders, salaries = (Iceberg(store, url, {"id": "long"}) for url in urls)
        orders.delete(orders.append({"id": [1, 2, 3]}, row_group_size=1), [1])
        salaries.append({"id": [5]})
        tables[is_signed] = {("sales", "orders"): orders, ("hr", "salaries"): salaries}

    def refuse_listings(request):
        if is_listing(request) and "--table-s3" in request.path:
            raise Refusal(405, "MethodNotAllowed", "The specified method is not allowed against this resource")

    with S3(iam) as s3, Catalogs(iam, tables) as catalogs:
        s3.intercept = refuse_listings
        for path, data in store.objects.items():
            bucket, key = path[1:].split("/", 1)
            s3.buckets.setdefault(bucket, Bucket()).objects[key] = data
        directory = tmp_path_factory.mktemp("catalogs")
        (directory / "catalog").write_text("secret")
        [toml] = re.findall(r"## Common catalogs.*?```toml\n(.*?)```", (conftest.ROOT / "docs/reference/catalogs.md").read_text(), re.S)
        toml = re.sub(r"https://[^/]+", catalogs.url, toml).replace("/run/secrets", str(directory))
        env = {"AWS_ENDPOINT_URL": s3.url, "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1"}
        env |= {"AWS_ACCESS_KEY_ID": keys.id, "AWS_SECRET_ACCESS_KEY": keys.secret}
        yield types.SimpleNamespace(toml=toml, env=env)


def flags(directory, toml):
    (directory / "server.toml").write_text(toml)
    return "--source", "s3://warehouse/", "--config", directory / "server.toml"


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)], ids="{}-nodes".format)
def clients(request, lake, tmp_path_factory):
    with serving(request.param, *flags(tmp_path_factory.mktemp("server"), lake.toml), env=lake.env) as clients:
        yield clients


@pytest.mark.parametrize("catalog", ["polaris", "lakekeeper", "nessie", "unity", "s3tables"])
def test_each_configuration_lists_and_reads(clients, catalog):
    clients.expect_ids(Reference(f"{catalog}.sales.orders"), [1, 3])
    assert clients.get(Reference(f"{catalog}.sales.orders")).num_rows == 2
    assert (catalog, "hr", "salaries") in {row[:3] for row in clients.sql("SHOW TABLES")}


class BigLake(Catalogs):
    """In its vending mode. Each load vends a new token, in the table's `config` or as a storage credential."""

    def __init__(self, tables, gcs, prefix):
        super().__init__(None, {False: tables})
        self.gcs, self.prefix = gcs, prefix

    def respond(self, request):
        if "vended-credentials" not in request.headers.get("x-iceberg-access-delegation", "") and not request.path.endswith("/config"):
            raise Refusal(400, "IllegalArgumentException", "This catalog vends credentials, so the request must ask for them")
        return super().respond(request)

    def load(self, base, table, is_delegated):
        token = f"vended-{len(self.gcs.tokens)}"
        self.gcs.tokens.add(token)
        config = {"gcs.oauth2.token": token, "gcs.oauth2.token-expires-at": "4102444800000"}
        vended = {"storage-credentials": [{"prefix": self.prefix, "config": config}]} if self.prefix else {"config": config}
        return as_json(200, {"metadata-location": table.metadata_urls[-1], "metadata": table.metadata, **vended})


@pytest.mark.parametrize("prefix", [None, "gs", "gs://lake/orders"])
@pytest.mark.quick("gs://lake/orders")
def test_tokens_that_are_vended_for_gcs_read_their_table_only(tmp_path, prefix):
    written = types.SimpleNamespace(objects={})
    orders = Iceberg(written, "gs://lake/orders", {"id": "long"})
    orders.append({"id": [1, 2, 3]})
    (tmp_path / "token").write_text("secret")
    with emulators.moto() as moto, emulators.Gcs(moto()) as gcs, BigLake({("sales", "orders"): orders}, gcs, prefix) as catalog:
        for key, data in {**written.objects, "other.parquet": by_pyarrow(pa.table({"id": [9]}))}.items():
            gcs.put(key.rpartition("lake/")[2], data)
        (tmp_path / "server.toml").write_text(
            source("gs://lake/", {"base_url": gcs.endpoint, "skip_signature": "true"})
            + f'[[catalog]]\nname = "big"\nkind = "iceberg-rest"\nuri = "{catalog.url}/iceberg"\ntoken_file = "{tmp_path}/token"\n'
        )
        with serving(1, "--config", tmp_path / "server.toml", env={}) as clients:
            assert ("big", "sales", "orders") in {row[:3] for row in clients.sql("SHOW TABLES")}
            clients.expect_ids(Reference("big.sales.orders"), [1, 2, 3])
            clients.expect_refusal(Reference("gs://lake/other.parquet"), "PERMISSION_DENIED")


class Restricting(Catalogs):
    """Returns `restrictions` with each table."""

    restrictions = None

    def load(self, base, table, is_delegated):
        return as_json(200, {"metadata-location": table.metadata_urls[-1], "metadata": table.metadata, "read-restrictions": self.restrictions})


def test_a_cached_table_is_refused_while_it_has_read_restrictions(tmp_path):
    orders = Iceberg(None, f"file://{tmp_path}/orders", {"id": "long"})
    orders.append({"id": [1, 2, 3]})
    table = Reference("prod.sales.orders")
    with Restricting(None, {False: {("sales", "orders"): orders}}) as catalog:
        (tmp_path / "server.toml").write_text(f'[[catalog]]\nname = "prod"\nkind = "iceberg-rest"\nuri = "{catalog.url}/iceberg"\ntoken = "secret"\n')
        with serving(1, "--source", f"file://{tmp_path}/", "--config", tmp_path / "server.toml", "--freshness", "always", env={}) as clients:
            for restrictions in ({"required-row-filter": {"type": "false"}}, {"required-column-projections": [{"field-id": 1, "action": "mask-alphanum"}]}):
                catalog.restrictions = {"required-column-projections": []}
                clients.expect_ids(table, [1, 2, 3])
                catalog.restrictions = restrictions
                clients.expect_refusal(table, "UNIMPLEMENTED", "read-restrictions")


def test_a_catalog_is_a_database_of_the_postgres_port(lake, tmp_path):
    with cluster(conftest, 1, *flags(tmp_path, lake.toml), "--postgres", "127.0.0.1:0", env=lake.env) as [server]:
        connection = psycopg.connect(server.postgres, dbname="polaris", options="-c search_path=sales", autocommit=True)
        assert connection.execute("SELECT id FROM orders UNION ALL SELECT id FROM hr.salaries ORDER BY 1").fetchall() == [(1,), (3,), (5,)]
        columns = "SELECT table_schema, table_name, column_name, data_type FROM information_schema.columns ORDER BY 1"
        assert connection.execute(columns).fetchall() == [("hr", "salaries", "id", "bigint"), ("sales", "orders", "id", "bigint")]
        with pytest.raises(psycopg.errors.UndefinedTable):
            connection.execute("SELECT * FROM salaries")


def test_no_url_in_a_tables_bucket_becomes_readable(clients):
    clients.expect_ids(Reference("s3tables.sales.orders"), [1, 3])
    for key in ("", "stray.parquet", "data/0.parquet", "metadata/v3.metadata.json"):
        clients.expect_refusal(Reference(f"s3://{GENERATED}/{key}"), "PERMISSION_DENIED")
    assert clients.evict("s3tables.sales.orders")["chunks"] > 0


def test_errors_name_the_setting_that_is_missing(lake, tmp_path):
    toml = lake.toml.replace('scope = "PRINCIPAL_ROLE:ALL"', "").replace("any_location = true", "")
    with serving(1, *flags(tmp_path, toml), env=lake.env) as clients:
        clients.expect_refusal(Reference("polaris.sales.orders"), "PERMISSION_DENIED", "scope = .{1,2}PRINCIPAL_ROLE:ALL")
        clients.expect_refusal(Reference("s3tables.sales.orders"), "PERMISSION_DENIED", "any_location")


@pytest.mark.parametrize(("catalog", "location"), [("s3tables", f"s3://{GENERATED}"), ("nessie", "s3://warehouse/orders")])
def test_a_name_grants_its_table_and_no_url(lake, tmp_path, catalog, location):
    authority = Authority(tmp_path)
    grants = {"one": f"{catalog}.sales.orders", "namespace": f"{catalog.upper()}.sales.*", "all": f"{catalog}.*"}
    tokens = {name: new_token() for name in grants}
    roles = [{"name": name, "tables": [grant], "tokens": {name: tokens[name][1]}} for name, grant in grants.items()]
    roles[-1] |= {"manage": True, "read": ["s3://warehouse/"]}
    with cluster(conftest, 1, *flags(tmp_path, lake.toml + section(roles, authority)), env=lake.env) as [server]:
        one, namespace, everything = (User(server, authority, secret) for secret, _ in tokens.values())
        assert everything.scan(f"{catalog}.hr.salaries") == 1
        [share] = everything.info(f"{catalog}.hr.salaries").endpoints
        for user in (one, namespace):
            assert user.scan(f"{catalog}.sales.orders") == 2 and user.sql(f"SELECT sum(id) FROM {catalog}.sales.ORDERS") == [(4,)]
            assert [row[:3] for row in user.sql("SHOW TABLES") if row[1] != "information_schema"] == [(catalog, "sales", "orders")]
            with pytest.raises(SqlError, match="no such table|not found"):
                user.sql(f"SELECT * FROM {catalog}.hr.salaries")
            with pytest.raises(pa.ArrowKeyError):
                user.client.do_get(share.ticket, user.options).read_all()
            with pytest.raises(flight.FlightUnauthorizedError):
                user.scan(f"{location}/data/0.parquet")
        for table in ("sales.orders", "hr.salaries"):
            everything.sql(f"CREATE VIEW {table.partition('.')[2]} AS SELECT id FROM {catalog}.{table}")
        assert one.sql("SELECT sum(id) FROM orders") == [(4,)] and [row[2] for row in one.sql("SHOW VIEWS")] == ["orders"]
