"""Puts and deletes through to S3, Google Cloud Storage, Azure and files, on two nodes that would otherwise cache for an hour."""

import base64
import contextlib
import hashlib
import uuid
from concurrent.futures import ThreadPoolExecutor

import adbc_driver_flightsql.dbapi as adbc
import conftest
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from access import Authority, new_token, section
from clouds import emulators
from clouds.gateway import Response, xml_error
from doors import cluster, until
from putting import Put, delete, ids, ids_at, metric, noise, put
from pyarrow import ArrowInvalid as Invalid
from pyarrow import ArrowKeyError as NotFound
from pyarrow.flight import FlightUnauthorizedError as Denied
from test_access import User
from test_stores import needs_azurite, source

AZURE = pytest.param("az", marks=needs_azurite)
SIZES = pytest.mark.parametrize("mib", [1, 9], ids=["small", "larger than a part"])


def on(*kinds):
    return pytest.mark.parametrize("out", kinds, indirect=True)


class Files:
    env = {}

    def __init__(self, directory):
        self.directory = directory
        self.root = f"file://{directory}"
        (directory / "puts/outer/frozen").mkdir(parents=True)

    def put(self, key, data):
        (self.directory / key).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / key).write_bytes(data)

    def get(self, key):
        return (self.directory / key).read_bytes()

    def keys(self, prefix):
        return [str(path.relative_to(self.directory)) for path in (self.directory / prefix).rglob("*") if path.is_file()]

    def unfinished(self, prefix):
        return list(self.directory.rglob(".flightcache-*"))


class Directory:
    """A test's own directory, as its store has it. `directory / name` is a URL."""

    def __init__(self, store):
        self.store = store
        self.prefix = f"puts/{uuid.uuid4().hex}/"

    def __truediv__(self, name):
        return f"{self.store.root}/{self.prefix}{name}"

    def read(self, name):
        return pq.read_table(pa.BufferReader(self.store.get(self.prefix + name)))

    def names(self):
        return sorted(key.removeprefix(self.prefix) for key in self.store.keys(self.prefix))

    def unfinished(self):
        return self.store.unfinished(self.prefix)


@pytest.fixture(scope="module")
def stores(s3, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        moto = stack.enter_context(emulators.moto())
        azurite = emulators.HAS_AZURITE and stack.enter_context(emulators.azurite())
        remote = {"s3": emulators.S3(s3), "gs": emulators.Gcs(moto())} | ({"az": emulators.Azure(azurite())} if azurite else {})
        yield {name: stack.enter_context(store) for name, store in remote.items()} | {"file": Files(tmp_path_factory.mktemp("lake"))}


@pytest.fixture(scope="module")
def nodes(stores, tmp_path_factory):
    path = tmp_path_factory.mktemp("puts") / "server.toml"
    roots = [store.root for store in stores.values()]
    path.write_text("".join(source(f"{root}/", {}, freshness="ttl=1h") + source(f"{root}/puts/outer/frozen/", {}, freshness="immutable") for root in roots))
    env = {name: value for store in stores.values() for name, value in store.env.items()}
    with cluster(conftest, 2, "--config", path, "--capacity=512MiB", *(f"--writable={root}/puts/" for root in roots), env=env) as nodes:
        yield nodes


@pytest.fixture
def node(nodes):
    return nodes[0]


@pytest.fixture(params=["s3", "gs", AZURE, "file"])
def out(request, stores):
    store = stores[request.param]
    yield Directory(store)
    store.intercept = lambda request: None
    store.requests = []


def store_bytes(nodes):
    return sum(metric(node, "store_bytes_total") for node in nodes)


def sum_by_sql(node, url):
    with adbc.connect(node.uri, autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute(f"SELECT sum(id) FROM '{url}'")
        return cursor.fetchone()[0]


def commit_together(puts):
    """The result of each put; `None` if it was refused."""

    def commit(put):
        with contextlib.suppress(Invalid):
            return put.commit()

    with ThreadPoolExecutor(len(puts)) as pool:
        return list(pool.map(commit, puts))


@pytest.mark.parametrize("mib", [1, 25])
@pytest.mark.quick("*-1", "s3-25")
@pytest.mark.seconds(2)
def test_one_put_makes_one_object_whose_first_read_needs_no_data(nodes, out, mib):
    table, name = noise(mib), "größe 100% a+b&c.parquet"
    before = store_bytes(nodes)
    written = put(nodes[0], out / name, table)
    assert (written["url"], written["rows"], written["bytes"]) == (out / name, len(table), len(out.store.get(out.prefix + name)))
    assert (out.names(), out.unfinished()) == ([name], [])
    assert out.read(name) == nodes[1].scan(out / name) == nodes[0].scan(out / "") == table
    assert store_bytes(nodes) == before


@on("s3", "file")
def test_every_node_serves_each_change_at_once(nodes, out):
    def expect(values, *names):
        for node in nodes:
            for name in names:
                assert ids_at(node, out / name) == values
            # Repeats reuse the answer.
            assert [sum_by_sql(node, out / names[0]) for _ in range(3)] == [sum(values)] * 3

    directory = ["t/", "t", "*/*.parquet"]
    for value, node in enumerate(nodes, 1):
        put(node, out / "t/a.parquet", ids(value))
        expect([value], "t/a.parquet", *directory)
    put(nodes[0], out / "t", ids(5), mode="append")
    expect([2, 5], *directory)
    delete(nodes[1], out / "t/a.parquet")
    expect([5], *directory)
    [last] = out.names()
    delete(nodes[0], out / "t", recursive=True)
    for node in nodes:
        for name in [last, "t/a.parquet", *directory]:
            with pytest.raises(NotFound):
                node.scan(out / name)


@on("s3", "file")
def test_after_racing_replaces_all_nodes_serve_what_the_store_has(nodes, out):
    for base in range(0, 20, 4):
        commit_together([Put(nodes[at % 2], out / "t", ids().schema).write(ids(base + at)) for at in range(4)])
        assert nodes[0].scan(out / "t") == nodes[1].scan(out / "t") == out.read("t")


@SIZES
@on("s3", "gs", "file")
@pytest.mark.quick("*-small")
@pytest.mark.seconds(2)
def test_one_of_racing_creates_wins(nodes, out, mib):
    tables = [noise(mib, seed) for seed in range(4)]
    results = commit_together([Put(nodes[at % 2], out / "t", table.schema, mode="create").write(table) for at, table in enumerate(tables)])
    [winner] = [table for table, result in zip(tables, results, strict=True) if result]
    assert out.read("t") == winner
    assert not out.unfinished()


def is_commit(request):
    if request.method == "POST":
        return "uploadId" in request.query
    return request.method == "PUT" and "partNumber" not in request.query and request.query.get("comp") != "block"


@SIZES
@on("s3", "gs", AZURE)
@pytest.mark.quick("*-small", "s3-larger*")
@pytest.mark.seconds(1)
def test_create_loses_to_an_object_that_appears_after_its_last_check(node, out, mib):
    def overtake(request):
        if is_commit(request):
            out.store.put(f"{out.prefix}t", b"the other writer's")

    out.store.intercept = overtake
    with pytest.raises(Invalid, match="already exists"):
        put(node, out / "t", noise(mib), mode="create")
    assert (out.store.get(f"{out.prefix}t"), out.unfinished()) == (b"the other writer's", [])


@SIZES
@on("s3", "gs", AZURE)
@pytest.mark.quick("s3-small", "gs-small", "az-larger*")
@pytest.mark.seconds(2)
def test_create_survives_lost_responses(node, out, mib):
    seen = set()

    def lose_first_response(request):
        if (request.method == "PUT" or is_commit(request)) and request.target not in seen:
            seen.add(request.target)
            out.store.forward(request)
            return xml_error(503, "SlowDown", "Lost.")
        return None

    out.store.intercept = lose_first_response
    assert put(node, out / "t", noise(mib), mode="create")["rows"] == mib << 17
    assert seen
    assert out.read("t") == noise(mib)


@on("s3")
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_a_conditional_completion_tells_its_own_object_from_another(node, out, is_overtaken):
    completions = []

    def interfere(request):
        if is_commit(request) and not completions:
            completions.append(request)
            if not is_overtaken:
                out.store.forward(request)
                return xml_error(503, "SlowDown", "Lost.")
            out.store.put(request.path.removeprefix("/lake/"), b"the other writer's")
        return None

    out.store.intercept = interfere
    assert put(node, out / "t/", noise(9), mode="append", token="a")["duplicate"] == is_overtaken
    assert (completions[0].method, len(out.names()), out.unfinished()) == ("POST", 1, [])


@on("s3", "gs")
@pytest.mark.quick("s3")
@pytest.mark.seconds(4)
def test_a_large_create_is_refused_where_it_would_be_unsound(node, out):
    with pytest.raises(pa.ArrowNotImplementedError, match="64 MiB"):
        put(node, out / "t", noise(65), mode="create")
    assert out.names() == out.unfinished() == []


@pytest.mark.quick("s3", "file")
@pytest.mark.seconds(2)
def test_a_token_adds_one_object(nodes, out):
    results = [put(nodes[at % 2], out / "t/", ids(at), mode="append", token=token) for at, token in enumerate(["../a", "../a", "b", None, None])]
    assert [(result["rows"], result["duplicate"]) for result in results] == [(1, False), (0, True), *[(1, False)] * 3]
    racing = commit_together([Put(nodes[0], out / "t/", ids().schema, mode="append", token="c").write(ids(9)) for _ in range(3)])
    assert sum(result["rows"] for result in racing) == 1
    assert (len(out.names()), ids_at(nodes[1], out / "t/")) == (5, [0, 2, 3, 4, 9])


@on("s3", "gs", "file")
@pytest.mark.quick("s3", "file")
@pytest.mark.seconds(2)
def test_a_writer_that_leaves_changes_nothing(node, out):
    put(node, out / "t", ids(1))
    unfinished = Put(node, out / "t", ids().schema).write(noise(20))
    until(out.unfinished, "the upload begins")
    assert ids_at(node, out / "") == [1]
    with pytest.raises((pa.ArrowException, pa.flight.FlightError)):
        unfinished.writer.close()
    until(lambda: not out.unfinished(), "the upload is aborted")
    assert (out.names(), out.read("t")) == (["t"], ids(1))


@on("s3")
def test_a_server_that_stops_aborts_its_uploads(out):
    with cluster(conftest, 1, "--source", out / "", "--writable", out / "", "--drain=100ms", env=out.store.env) as [server]:
        _open = Put(server, out / "t", ids().schema).write(noise(20))
        until(out.unfinished, "the upload begins")
        server.stop()
    assert out.names() == out.unfinished() == []


@on("s3")
def test_a_refused_part_is_explained_without_secrets_and_aborts(node, out):
    signatures = []

    def refuse(request):
        if request.query.get("partNumber") == "2":
            signatures.append(request.headers["Authorization"].rpartition("=")[2])
            return xml_error(403, "AccessDenied", request.headers["Authorization"])
        return None

    out.store.intercept = refuse
    with pytest.raises(Denied, match="s3:PutObject") as refused:
        put(node, out / "t", noise(17))
    assert signatures[0] not in str(refused.value)
    assert out.names() == out.unfinished() == []


def test_deletes(node, out):
    sizes = [put(node, out / name, ids(1))["bytes"] for name in ["t/a", "t/b", "t/k=1/_c", "t2/a"]]
    for name in ["t", "t/"]:
        with pytest.raises(Invalid, match="recursive"):
            delete(node, out / name)
    assert delete(node, out / "t/a") == {"objects": 1, "bytes": sizes[0]}
    assert delete(node, out / "t", recursive=True) == {"objects": 2, "bytes": sizes[1] + sizes[2]}
    with pytest.raises(NotFound):
        delete(node, out / "t/a")
    assert out.names() == ["t2/a"]


@on("s3", "file")
def test_refused_requests(node, out):
    put(node, out / "t/", ids(1), mode="create")
    for url, options, error, cause in [
        (out / "a", {"ttl": "1h"}, Invalid, "ttl"),
        (out / "a", {"redundancy": "2+1"}, Invalid, "redundancy"),
        (out / "a", {"token": "a"}, Invalid, "token"),
        (out / "new/", {}, Invalid, "prefix"),
        (out / "t", {}, Invalid, "prefix"),
        (out / "t/", {"mode": "create"}, Invalid, "already exists"),
        (out / "t/part-0.parquet", {"mode": "append"}, Invalid, "prefix"),
        (out / "t/part-0.parquet/", {"mode": "append"}, Invalid, "already exists"),
        (out / "a.CSV", {}, Invalid, "only Parquet"),
        (out / "t/*.parquet", {}, Invalid, "glob"),
        (out / "../../a", {}, Denied, "relative"),
        (out / "t/_delta_log/0.json", {}, Denied, "Delta"),
        (f"{out.store.root}/puts2/a", {}, Denied, "--writable"),
        ("scratch://a", {}, Denied, "--scratch-capacity"),
    ]:
        with pytest.raises(error, match=cause):
            put(node, url, ids(2), **options)
    assert (out.names(), ids_at(node, out / "t")) == (["t/part-0.parquet"], [1])


@pytest.mark.parametrize(("kind", "key"), [("Delta", "_delta_log/00000000000000000007.json"), ("Iceberg", "metadata/v3.metadata.json")])
@pytest.mark.quick("s3-Delta-*", "file-Iceberg-*")
def test_tables_that_were_never_read_are_protected(node, out, kind, key):
    for name in [key, "data/k=1/a.parquet"]:
        out.store.put(f"{out.prefix}t/{name}", b"{}")
    put(node, out / "beside", ids(1))
    before = out.names()
    for name, mode in [("t/", "append"), ("t", "append"), ("t/data/k=1/a.parquet", "replace"), ("t/data/k=2/b.parquet", "create")]:
        with pytest.raises(Denied, match=kind):
            put(node, out / name, ids(1), mode=mode)
    for name in ["", "t", "t/data/", "t/data/k=1/a.parquet"]:
        with pytest.raises(Denied, match=kind):
            delete(node, out / name, recursive=True)
    assert out.names() == before


def test_an_immutable_source_only_gains_objects(node, out):
    outer = f"{out.store.root}/puts/outer"
    put(node, f"{outer}/frozen/a", ids(1))
    put(node, f"{outer}/frozen/", ids(2), mode="append")
    with pytest.raises(Denied, match="immutable"):
        put(node, f"{outer}/frozen/a", ids(3))
    for url in [f"{outer}/frozen/a", f"{outer}/frozen", outer]:
        with pytest.raises(Denied, match="immutable"):
            delete(node, url, recursive=True)
    assert ids_at(node, f"{outer}/frozen/") == [1, 2]


@on("file")
def test_symbolic_links_are_not_written_through(node, out, tmp_path):
    put(node, out / "a", ids(1))
    for name, target in [("outside", tmp_path), ("unwritable", out.store.directory / "unwritable")]:
        target.mkdir(exist_ok=True)
        (target / "kept").write_text("kept")
        (out.store.directory / out.prefix / name).symlink_to(target)
        for key in ["kept", "new/a"]:
            with pytest.raises(Denied, match="symbolic link"):
                put(node, out / f"{name}/{key}", ids(1))
        for key in ["kept", ""]:
            with pytest.raises((Denied, NotFound)):
                delete(node, out / f"{name}/{key}", recursive=True)
        assert [path.read_text() for path in target.iterdir()] == ["kept"]


@on("s3", "file")
def test_appends_to_partitions(node, out):
    put(node, out / "t/year=2030/", ids(1), mode="append")
    put(node, out / "t/year=2031/", pa.table({"year": [2031], "id": [2]}), mode="append")
    for name, columns, cause in [
        ("t/", {"id": [3], "year": [2031]}, "year=VALUE"),
        ("t/year=2031/", {"id": [3], "year": [2030]}, "year.*other values"),
        ("t/day=2/", {"id": [3]}, "year=VALUE"),
        ("t/year=2031/day=2/", {"id": [3]}, "year=VALUE"),
        ("t/year=2032/", {"id": ["3"]}, "id.*Utf8"),
    ]:
        with pytest.raises(Invalid, match=cause):
            put(node, out / name, pa.table(columns), mode="append")
    assert node.scan(out / "t/").to_pydict() == {"id": [1, 2], "year": [2030, 2031]}
    assert [out.read(name) for name in out.names()] == [ids(1), ids(2)]


@on("file")
def test_the_first_of_two_appends_decides_the_schema(node, out):
    texts = pa.table({"id": ["a"]})
    late = Put(node, out / "t/", texts.schema, mode="append").write(texts)
    until(out.unfinished, "it has found no table")
    put(node, out / "t/", ids(1), mode="append")
    with pytest.raises(Invalid, match="id.*Utf8"):
        late.commit()
    assert ids_at(node, out / "t/") == [1]


@on("file")
def test_a_writer_needs_no_right_to_read(out, tmp_path):
    authority, (secret, digest) = Authority(tmp_path), new_token()
    (tmp_path / "server.toml").write_text(section([{"name": "etl", "write": [out / "t/"], "tokens": {"etl": digest}}], authority))
    with cluster(conftest, 1, "--config", tmp_path / "server.toml", "--source", out.store.root, "--writable", out / "", env={}) as [server]:
        user = User(server, authority, secret)
        put(user, out / "t", ids(1), mode="append")
        with pytest.raises(Invalid, match="id.*Utf8"):
            put(user, out / "t/", pa.table({"id": ["a"]}), mode="append")
        for refused in [lambda: user.scan(out / "t/"), lambda: put(user, out / "t2", ids(1)), lambda: user.act("delete", url=out / "", recursive=True)]:
            with pytest.raises(Denied):
                refused()
    assert len(out.names()) == 1


@SIZES
@on("s3")
def test_a_bucket_with_object_lock_gets_checksums(out, mib):
    def lock(request):
        if request.method == "PUT" and request.headers["Content-MD5"] != base64.b64encode(hashlib.md5(request.body).digest()).decode():
            return xml_error(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required for requests with Object Lock parameters")
        if request.headers["Content-MD5"] and "content-md5" not in request.headers["Authorization"]:
            return xml_error(403, "AccessDenied", "A header of the request is not signed")
        return None

    out.store.intercept = lock
    with cluster(conftest, 1, "--source", f"{out.store.root}/", "--writable", out / "", env=out.store.env) as [node]:
        put(node, out / "t", noise(mib))
    assert out.read("t") == noise(mib)


@on(AZURE)
def test_a_store_without_blob_batch_gets_single_deletes(node, out):
    """OneLake refuses batches so."""
    names = ["t/a", "t/k=1 %/ü", "t/denied", "u"]
    for name in names:
        put(node, out / name, ids(1))

    def one_lake(request):
        if request.query.get("comp") == "batch":
            return Response(400, b'{"error":{"code":"BadRequest","message":"The request names no item"}}')
        return xml_error(403, "AuthorizationPermissionMismatch", "Denied") if request.method == "DELETE" and request.path.endswith("denied") else None

    out.store.intercept = one_lake
    assert delete(node, out / "t/a")["objects"] == delete(node, out / "t/k=1 %", recursive=True)["objects"] == 1
    with pytest.raises(Denied):
        delete(node, out / "t/denied")
    assert out.names() == names[2:]


@on("s3")
def test_a_store_without_conditional_writes_is_named(node, out):
    out.store.intercept = lambda request: xml_error(501, "NotImplemented", "A header is not implemented") if request.headers["If-None-Match"] else None
    with pytest.raises(NotImplementedError, match="If-None-Match.*conditional_put"):
        put(node, out / "t", ids(1), mode="create")


@on("s3")
@pytest.mark.parametrize(("code", "times", "error"), [("AccessDenied", 99, Denied), ("InvalidPart", 99, Invalid), ("InternalError", 1, None)])
@pytest.mark.seconds(1)
def test_an_error_within_a_completion_of_status_200(node, out, code, times, error):
    body = f"  <Error><Code>{code}</Code><Message>It failed</Message><HostId>internal-detail</HostId></Error>".encode()
    failures = iter(range(times, 0, -1))
    out.store.intercept = lambda request: Response(200, body) if request.method == "POST" and is_commit(request) and next(failures, 0) else None
    if error:
        with pytest.raises(error, match=f"{code}.*It failed") as refused:
            put(node, out / "t", noise(9))
        assert "internal-detail" not in str(refused.value) and out.store.host not in str(refused.value)
    else:
        put(node, out / "t", noise(9))
    assert (out.names(), out.unfinished()) == ([] if error else ["t"], [])


def execute(node, statement):
    with adbc.connect(node.uri, autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall()


@on("file")
def test_writes_keep_the_spelling_of_a_padded_key(nodes, out):
    execute(nodes[0], f"COPY (SELECT 7 AS id, '01' AS month) TO '{out / 'source'}' (PARTITION_BY month)")
    execute(nodes[0], f"COPY (FROM '{out / 'source/'}') TO '{out / 'copy'}' (PARTITION_BY month)")
    execute(nodes[0], f"COPY (SELECT 8 AS id, 2 AS month) TO '{out / 'copy'}' (PARTITION_BY month, APPEND)")
    assert sorted(name.split("/")[1] for name in out.names() if name.startswith("copy/")) == ["month=01", "month=02"]
    execute(nodes[0], f"COPY (SELECT 'none' AS month) TO '{out / 'texts/'}' (APPEND)")
    execute(nodes[0], f"INSERT INTO '{out / 'texts/'}' SELECT month FROM '{out / 'source/'}'")
    execute(nodes[0], f"COPY (SELECT month FROM '{out / 'copy/'}' WHERE id = 8) TO '{out / 'texts/'}' (APPEND)")
    assert sorted(nodes[1].scan(out / "texts/")["month"].to_pylist()) == ["01", "02", "none"]


@on("s3", "file")
def test_copy_writes_partitions(nodes, out):
    keys = ["a", "x/y=z %", "NULL", "", "ü*", None]
    table = pa.table({"id": range(600), "Key": keys * 100, "year": [2030, 2031, 2031, 2032] * 150})
    put(nodes[0], out / "source", table)
    rows = f"(SELECT * FROM '{out / 'source'}')"
    execute(nodes[0], f"COPY {rows} TO '{out / 't'}' (FORMAT parquet, PARTITION_BY (year, key))")
    assert nodes[1].scan(out / "t/").select(table.column_names).sort_by("id").to_pylist() == table.to_pylist()
    names = [name for name in out.names() if name != "source"]
    assert len(names) == table.group_by(["year", "Key"]).aggregate([]).num_rows and all(out.read(name).column_names == ["id"] for name in names)
    assert any(name.startswith("t/year=2031/Key=x%2Fy%3Dz%20%25/") for name in names)
    for clause, cause in [
        ("PARTITIONED BY (year, key)", "already exists"),
        ("(PARTITION_BY year, APPEND)", "partitioned by .year, Key"),
        ("(PARTITION_BY (year, key, id), APPEND)", "leave a column"),
        ("(PARTITION_BY (other))", "other"),
    ]:
        with pytest.raises(adbc.Error, match=cause):
            execute(nodes[0], f"COPY {rows} TO '{out / 't/'}' {clause}")
    row = "SELECT 'a' AS key, 7::INT AS id, 2033 AS year"
    execute(nodes[0], f"COPY ({row}) TO '{out / 't/'}' STORED AS PARQUET PARTITIONED BY (year, key) OPTIONS (MODE append)")
    assert nodes[1].scan(out / "t/", filter="year = 2033").to_pylist() == [{"id": 7, "year": 2033, "Key": "a"}]
    for row, target, keys, cause in [
        ("'oops' AS id, 'a' AS key", "t/year=2034/", "key", "oops"),
        ("[8] AS id, 'a' AS key", "t/year=2034/", "key", "schema differs"),
        ("8 AS id, 'a' AS key, 2035 AS year", "t/year=2034/", "key", "2034"),
        ("8 AS id, 'a' AS key, 'x' AS year", "t/", "year, key", "x does not fit"),
    ]:
        with pytest.raises(adbc.Error, match=cause):
            execute(nodes[0], f"COPY (SELECT {row}) TO '{out / target}' (PARTITION_BY ({keys}), APPEND)")
    execute(nodes[0], f"COPY (SELECT 8 AS id, 'a' AS key, 2034::DECIMAL(6, 1) AS year) TO '{out / 't/'}' (PARTITION_BY (year, key), APPEND)")
    execute(nodes[0], f"COPY (SELECT 9 AS id, 'b' AS key, 2034 AS year) TO '{out / 't/year=2034/'}' (PARTITION_BY key, APPEND)")
    assert nodes[1].scan(out / "t/", filter="year = 2034").sort_by("id").to_pydict() == {"id": [8, 9], "year": [2034, 2034], "Key": ["a", "b"]}


@on("s3")
def test_a_partitioned_copy_that_fails_says_what_stays(node, out):
    copy = f"COPY (SELECT value AS k, {{}} AS id FROM range(40)) TO '{out / 't/'}' (PARTITION_BY k)"
    with pytest.raises(adbc.Error, match="zero"):
        execute(node, copy.format("1 % (39 - value)"))
    assert out.names() == []
    out.store.intercept = lambda request: xml_error(403, "AccessDenied", "No") if request.method == "PUT" and "k=12/" in request.path else None
    with pytest.raises(adbc.Error, match="stay visible") as failed:
        execute(node, copy.format("value"))
    assert f"{len(out.names())} objects named {out.names()[0].rpartition('/')[2]}" in str(failed.value)
    assert set(range(12)) <= set(ids_at(node, out / "t/")) < set(range(30)) - {12}


@on("file")
@pytest.mark.parametrize(("kind", "fitting", "misfit"), [
    (pa.int32(), pa.array([2**31 - 1, None]), pa.array([2**31])),
    (pa.int64(), pa.array([-0.0, 2.0**53, None]), pa.array([0.5])),
    (pa.int64(), pa.array([1], pa.uint64()), pa.array([float("nan")])),
    (pa.float64(), pa.array([2**53]), pa.array([2**53 + 1])),
    (pa.float32(), pa.array([0.5, float("inf")]), pa.array([0.1])),
    (pa.decimal128(38, 20), pa.array([0.5, 3.0]), pa.array([1e-30])),
    (pa.int8(), pa.array([3], pa.decimal128(9, 0)).cast(pa.decimal128(12, 2)), pa.array([0.25]).cast(pa.decimal128(12, 2))),
    (pa.timestamp("us"), pa.array([1000], pa.timestamp("ns")), pa.array([1001], pa.timestamp("ns"))),
    (pa.list_(pa.int16()), pa.array([[1, None]]), pa.array([[1 << 20]])),
    (pa.struct({"x": pa.int8(), "y": pa.string()}), pa.array([{"x": 1}]), pa.array([{"x": 1000}])),
], ids=str)
@pytest.mark.quick(every=2)
def test_an_append_takes_other_types_whose_values_fit(node, out, kind, fitting, misfit):
    schema = pa.schema({"a": kind, "left_out": pa.string()})
    put(node, out / "t/", schema.empty_table(), mode="create")
    with pytest.raises(Invalid, match='"a".*exactly'):
        put(node, out / "t/", pa.table({"a": misfit}), mode="append")
    written = put(node, out / "t/", pa.table({"A": fitting}), mode="append")
    assert out.read(written["url"].removeprefix(out / "")) == pa.table([fitting.cast(kind), pa.nulls(len(fitting), pa.string())], schema)
