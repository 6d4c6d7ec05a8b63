"""One suite for every store: S3, Google Cloud Storage, and Azure with a flat and a hierarchical namespace. One server has them all as sources."""

import contextlib
import functools
import json
import types

import conftest
import numpy as np
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from access import Authority, new_token, section, toml
from clouds import emulators
from clouds.gateway import Response
from doors import Doors, cluster, rows_of, until
from formats.delta import Delta
from formats.iceberg import Iceberg, IcebergV3
from source_states import source_states, wait_until_checked
from test_access import User
from writers import by_pyarrow

needs_azurite = pytest.mark.skipif(not emulators.HAS_AZURITE, reason="Azurite is not installed")
AZURE = [pytest.param(name, marks=needs_azurite) for name in ("az", "abfss")]
# Directories that are sources of their own. The rest of a bucket has the freshness `always`.
FRESHNESS = {"always": "always", "expired": "ttl=1ms", "hour": "ttl=1h", "immutable": "immutable"}
ODD_NAMES = ["a b", "größe 表", "100%", "a%20b", "a+b", "a&b=c", "a#b", "a?b", "[x]", "it's <so>", "a@b:c;d,e"]


def ids(*values):
    return by_pyarrow({"id": values})


def ids_of(table):
    return sorted(table["id"].to_pylist())


def root_of(store):
    """The tests' directory. Other files share SeaweedFS's bucket."""
    return f"{store.root}/stores"


def put(store, directory, files):
    return store.put_all(f"stores/{directory}", files)


def missing_bucket(store):
    return store.root.replace("//lake", "//no-such-bucket")


def requests_to(store):
    """A store's requests, without the listing of one key that a server sends to each failing source every 30 s."""

    def is_recheck(request):
        is_of_failing_source = request.query.get("prefix") == "stores/locked/" or "no-such-bucket" in request.path
        return is_of_failing_source and "1" in (request.query.get("max-keys"), request.query.get("maxresults"))

    return [request for request in store.requests if not is_recheck(request)]


def source(url, options, **settings):
    return "[[source]]\n" + "".join(f"{key} = {toml(value)}\n" for key, value in {"url": url, "options": options, **settings}.items())


@pytest.fixture(scope="module")
def stores(s3):
    with contextlib.ExitStack() as stack:
        moto = stack.enter_context(emulators.moto())
        azurite = emulators.HAS_AZURITE and stack.enter_context(emulators.azurite())
        stores = {"s3": emulators.S3(s3), "gs": emulators.Gcs(moto())}
        if azurite:
            stores |= {"az": emulators.Azure(azurite()), "abfss": emulators.DataLake(azurite())}
        yield {name: stack.enter_context(store) for name, store in stores.items()}


@pytest.fixture(params=["s3", "gs", *AZURE])
def store(request, stores):
    store = stores[request.param]
    yield store
    store.intercept = lambda request: None


@pytest.fixture(scope="module")
def serving(stores, tmp_path_factory):
    """Starts servers with a configuration and the variables of all clouds."""

    def serving(configuration, *flags, size=1):
        path = tmp_path_factory.mktemp("stores") / "server.toml"
        path.write_text(configuration)
        return cluster(conftest, size, "--config", path, *flags, env={name: value for store in stores.values() for name, value in store.env.items()})

    return serving


@pytest.fixture(scope="module")
def server(stores, serving):
    sources, tables = [], ["[tables]\n"]
    for name, store in stores.items():
        sources += [source(f"{store.root}/", store.options, freshness="always"), source(f"{missing_bucket(store)}/", store.options)]
        sources += [source(f"{root_of(store)}/{key}/", store.options, freshness=value) for key, value in FRESHNESS.items()]
        sources += [source(f"{root_of(store)}/locked/", store.options | store.wrong_key)]
        sources += [source(f"{store.spellings[0]}/stores/declared", store.options, freshness="immutable")]
        tables += [f'named_{name} = "{store.spellings[-1]}/stores/named/"\n']
    with serving("".join(sources + tables)) as [server]:
        wait_until_checked(server)
        yield server


@pytest.fixture(scope="module")
def doors(server):
    doors = Doors(server, conftest.BIN / "flightcache")
    yield doors
    doors.connection.close()


@functools.cache
def large_table():
    random = np.random.default_rng(1)
    return pa.table({"id": np.arange(150_000), "a": random.random(150_000), "b": random.random(150_000)})


def test_an_object_is_read_by_ranges_of_one_version(store, server):
    table = large_table()
    url = store.put("stores/large.parquet", by_pyarrow(table, row_group_size=50_000, use_dictionary=False, compression="none"))
    store.requests.clear()
    assert server.scan(url, columns=["a"], filter="id < 1000").equals(table.select(["a"]).slice(0, 1000))
    assert server.scan(url).equals(table)
    reads = [request for request in requests_to(store) if request.method == "GET"]
    assert len(reads) > 1 and all(request.headers["Range"] for request in reads)
    # Only the first read, of the footer, may find any version.
    assert all(request.headers["If-Match"] or request.headers["If-None-Match"] for request in reads[1:])


@pytest.mark.parametrize("rows", [0, 1], ids=["no rows", "one row"])
def test_an_object_smaller_than_the_first_read(store, server, rows):
    table = pa.table({"id": pa.array(range(rows), pa.int64())})
    assert server.scan(store.put(f"stores/small/{rows}.parquet", by_pyarrow(table))).equals(table)


def test_a_footer_larger_than_the_first_read(store, server):
    table = pa.table({"id": [1, 2]}).replace_schema_metadata({"note": "x" * 300_000})
    assert ids_of(server.scan(store.put("stores/footer.parquet", by_pyarrow(table)))) == [1, 2]


@pytest.mark.parametrize("data", [b"", b"PAR1"], ids=["empty", "four bytes"])
def test_an_object_without_a_footer_is_named(store, server, data):
    url = store.put(f"stores/damaged/{len(data)}.parquet", data)
    with pytest.raises(pa.ArrowException if data else (pa.ArrowException, flight.FlightError), match="Parquet") as raised:
        server.scan(url)
    assert url in str(raised.value)


def test_prefixes_and_globs(store, server):
    files = {f"part-{number}.parquet": ids(number) for number in range(7)} | {"sub/part-7.parquet": ids(7), "_SUCCESS": b"", "notes.txt": b"text"}
    url = put(store, "trips", files)
    put(store, "trips2", {"part-0.parquet": ids(100)})
    expected = {
        "/": range(8),
        "": range(8),
        "/*.parquet": range(7),
        "/**/*.parquet": range(8),
        "/part-[1-3].parquet": [1, 2, 3],
        "/part-{0,6}.parquet": [0, 6],
        "/part-2.parquet*": [2],
        "/s?b/": [7],
    }
    assert {end: ids_of(server.scan(url + end)) for end in expected} == {end: list(values) for end, values in expected.items()}


def test_hive_partitions_become_columns_and_prune(store, server):
    url = put(store, "hive", {"year=2025/zone=Asia%2FTokyo/a.parquet": ids(1), "year=2026/zone=UTC/a.parquet": ids(2), "year=2026/zone=CET/a.parquet": ids(3)})
    store.requests.clear()
    assert server.scan(f"{url}/", filter="year = 2025").to_pylist() == [{"id": 1, "year": 2025, "zone": "Asia/Tokyo"}]
    assert ids_of(server.scan(f"{url}/year=2026/*/")) == [2, 3]


def test_keys_with_odd_characters(store, server):
    url = put(store, "odd", {f"{name}/{name}.parquet": ids(number) for number, name in enumerate(ODD_NAMES) if "=" not in name})
    put(store, "odd", {f"{name}.parquet": ids(number) for number, name in enumerate(ODD_NAMES) if "=" in name})
    assert ids_of(server.scan(f"{url}/")) == list(range(len(ODD_NAMES)))
    for number, name in enumerate(ODD_NAMES):
        key = f"{name}.parquet" if "=" in name else f"{name}/{name}.parquet"
        assert ids_of(server.scan(f"{url}/{key}")) == [number], name
    assert [ids_of(server.scan(f"{url}/{name}/")) for name in ODD_NAMES[:5]] == [[number] for number in range(5)]


# SeaweedFS and hierarchical namespaces cannot hold such keys.
@pytest.mark.parametrize("store", ["gs", AZURE[0]], indirect=True)
def test_a_key_with_an_empty_segment_fails_only_its_own_table(store, server):
    url = put(store, "segments", {"good/a.parquet": ids(1), "good/logs//run.txt": b"text", "bad/a.parquet": ids(2), "bad/k//b.parquet": ids(3)})
    assert ids_of(server.scan(f"{url}/good/")) == [1]
    with pytest.raises(pa.ArrowException, match="k//b.parquet.*cannot be read"):
        server.scan(f"{url}/bad/")


@pytest.mark.parametrize("store", AZURE[1:], indirect=True)
def test_the_blob_of_a_directory_is_no_file(store, server):
    url = put(store, "spark.parquet", {"k=1/part-0.parquet": ids(1), "k=2/part-0.parquet": ids(2)})
    assert "stores/spark.parquet/k=1" in store.directories
    for named in [url, f"{url}/", f"{url}/*", f"{url}/k=*/", f"{root_of(store)}/spark*.parquet"]:
        assert ids_of(server.scan(named)) == [1, 2], named
    assert ids_of(server.scan(f"{url}/k=2")) == [2]


@pytest.mark.parametrize("freshness", ["always", "expired"])
@pytest.mark.parametrize("end", ["/a.parquet", "/"], ids=["object", "prefix"])
@pytest.mark.quick("*-object-always", "*-prefix-expired")
def test_an_overwrite_and_a_deletion_are_seen(store, server, freshness, end):
    directory = f"{freshness}/changes{len(end)}"
    url = put(store, directory, {"a.parquet": ids(1)}) + end
    assert ids_of(server.scan(url)) == [1]
    # The same size, and the same second.
    put(store, directory, {"a.parquet": ids(2)})
    assert ids_of(server.scan(url)) == [2]
    store.delete(f"stores/{directory}/a.parquet")
    with pytest.raises(pa.ArrowKeyError):
        server.scan(url)


@pytest.mark.parametrize("freshness", ["hour", "immutable"])
def test_within_the_freshness_bound_the_store_is_not_asked(store, server, freshness):
    url = put(store, f"{freshness}/t", {"a.parquet": ids(1), "b.parquet": ids(2)})
    expected = {f"{url}/": [1, 2], f"{url}/a.parquet": [1], f"{url}/b.parquet": [2]}
    assert {named: ids_of(server.scan(named)) for named in expected} == expected
    put(store, f"{freshness}/t", {"a.parquet": ids(3)})
    store.delete(f"stores/{freshness}/t/b.parquet")
    store.requests.clear()
    assert {named: ids_of(server.scan(named)) for named in expected} == expected
    assert requests_to(store) == []
    server.act("evict", {"url": f"{url}/"})
    assert ids_of(server.scan(f"{url}/")) == [3]


@pytest.mark.parametrize("end", ["/a.parquet", "/"], ids=["object", "prefix"])
def test_a_revalidation_is_one_request_and_reads_no_data(store, server, end):
    """A listing and a header state the same version, though Azure quotes only the header's."""
    url = put(store, f"always/same{len(end)}", {"a.parquet": ids(1)})
    for named in [f"{url}/a.parquet", f"{url}/"]:
        server.scan(named)
    before = server.act("stats")[0]["store_bytes"]
    store.requests.clear()
    assert ids_of(server.scan(url + end)) == [1]
    assert len(requests_to(store)) == 1, [request.target for request in store.requests]
    assert server.act("stats")[0]["store_bytes"] == before


def test_an_overwrite_between_footer_and_chunks_mixes_no_versions(store, server):
    old, new = large_table(), large_table().slice(1)
    url = store.put("stores/race.parquet", by_pyarrow(old, use_dictionary=False, compression="none"))
    pending = [by_pyarrow(new, use_dictionary=False, compression="none")]

    def overwrite(request):
        if request.headers.get("Range", "").startswith("bytes=4-") and pending:
            store.put("stores/race.parquet", pending.pop())

    store.intercept = overwrite
    assert server.scan(url).equals(new)


def test_a_missing_object_prefix_or_bucket_is_not_found(store, server):
    for url in [f"{root_of(store)}/none.parquet", f"{root_of(store)}/none/", f"{missing_bucket(store)}/t.parquet"]:
        with pytest.raises(pa.ArrowKeyError) as raised:
            server.scan(url)
        assert url in str(raised.value)
    with pytest.raises(pa.ArrowKeyError, match=f"no-such-bucket.*{store.cloud} says (NoSuchBucket|ContainerNotFound)"):
        server.scan(f"{missing_bucket(store)}/t/")


def test_a_sources_own_key_wins_and_a_wrong_one_is_denied_at_once(store, server):
    url = put(store, "locked", {"a.parquet": ids(1)})
    for named in [f"{url}/a.parquet", f"{url}/"]:
        store.requests.clear()
        with pytest.raises(flight.FlightUnauthorizedError, match=f"{store.cloud} says") as raised:
            server.scan(named)
        assert len(requests_to(store)) == 1 and "<" not in str(raised.value)


def test_the_check_at_the_start_finds_the_wrong_key_and_the_missing_bucket(store, server):
    states = {url: state["state"] for url, state in source_states(server).items()}
    assert [states[f"{url}/"] for url in (store.root, f"{root_of(store)}/locked", missing_bucket(store))] == ["up", "failing", "failing"]


def test_every_spelling_is_one_object_in_the_cache(store, server):
    url = put(store, "declared/t", {"a.parquet": ids(1)})
    for end in ["/", "/a.parquet"]:
        server.scan(url + end)
    store.requests.clear()
    for root in store.spellings:
        assert [ids_of(server.scan(f"{root}/stores/declared/t{end}")) for end in ["/", "/a.parquet"]] == [[1], [1]], root
    assert requests_to(store) == []


@pytest.mark.parametrize(
    "url",
    [
        "gs://other/t.parquet",
        "az://other/t.parquet",
        "abfss://other@partner.dfs.core.windows.net/t.parquet",
        "abfss://lake@other.dfs.core.windows.net/t.parquet",
        "abfss://lake@partner.dfs.core.windows.net.invalid/t.parquet",
        "gs://lake/stores/../t.parquet",
    ],
)
def test_a_url_outside_the_sources_reaches_no_store(stores, server, url):
    counts = [len(requests_to(store)) for store in stores.values()]
    with pytest.raises((flight.FlightUnauthorizedError, pa.ArrowInvalid)):
        server.scan(url)
    assert [len(requests_to(store)) for store in stores.values()] == counts


def test_sql_over_urls_and_names(request, store, doors):
    name = request.node.callspec.params["store"]
    url = put(store, "named", {"k=a/0.parquet": ids(1, 2), "k=b/0.parquet": ids(4)})
    doors.execute(f"CREATE EXTERNAL TABLE created_{name} STORED AS PARQUET LOCATION '{url}/'")
    for table in [f"'{url}/'", f"'{store.spellings[0]}/stores/named/*/*.parquet'", f"named_{name}", f"created_{name}"]:
        result = doors.execute(f"SELECT k, sum(id) FROM {table} GROUP BY k ORDER BY k")
        assert rows_of(result) == [("a", 3), ("b", 4)] and result.column_names == ["k", "sum(id)"], table
    assert ids_of(pa.ipc.open_stream(doors.run("get", f"{url}/", "--format", "arrow")).read_all()) == [1, 2, 4]


def test_one_statement_joins_all_stores(stores, doors):
    urls = [store.put("stores/join.parquet", ids(0, number + 1)) for number, store in enumerate(stores.values())]
    joins = "".join(f" JOIN '{url}' t{number} ON t{number}.id = t.id" for number, url in enumerate(urls[1:]))
    assert rows_of(doors.execute(f"SELECT t.id FROM '{urls[0]}' t{joins}")) == [(0,)]


@pytest.mark.parametrize("kind", [Iceberg, IcebergV3, Delta])
@pytest.mark.quick("s3-Iceberg", "gs-Delta", "az-IcebergV3", "abfss-Delta")
def test_a_table_whose_metadata_names_the_clouds_urls(store, server, kind):
    directory = f"always/{kind.__name__}"
    written = types.SimpleNamespace(objects={})

    def upload():
        # The writers key an object of S3 by its key, and others by their URLs.
        put(store, directory, {name.partition(f"{directory}/")[2]: data for name, data in written.objects.items()})
        written.objects.clear()

    url = f"{root_of(store)}/{directory}"
    writer = kind(written, url, {"id": "long"})
    first = writer.append({"id": [1, 2, 3]})
    first_version = writer.version
    upload()
    assert ids_of(server.scan(url)) == [1, 2, 3]
    # Absolute paths, as another engine spells them.
    respelled = f"{store.spellings[-1]}/stores/{directory}"
    second = writer.append({"id": [4, 5]}, url=f"{respelled}/data/second.parquet")
    writer.delete(first, [0])
    writer.delete(second, [1], url=f"{respelled}/data/deletes")
    upload()
    assert ids_of(server.scan(f"{url}/")) == ids_of(server.scan(respelled)) == [2, 3, 4]
    assert ids_of(server.scan(url, version=first_version)) == [1, 2, 3]


@pytest.mark.parametrize("store", AZURE[:1], indirect=True)
def test_a_delta_table_where_a_listing_from_a_name_is_empty(store, server):
    """OneLake responds so."""
    written = types.SimpleNamespace(objects={})
    writer = Delta(written, "s3://lake/stores/onelake", {"id": "long"})
    writer.append({"id": [1]})
    for key, data in written.objects.items():
        store.put(key, data)
    empty = Response(200, b"<EnumerationResults><Blobs/><NextMarker/></EnumerationResults>")
    store.intercept = lambda request: empty if "startFrom" in request.query else None
    assert server.scan(f"{store.root}/stores/onelake/").to_pydict() == {"id": [1]}
    assert any("startFrom" in request.query for request in store.requests)


@pytest.fixture(scope="module")
def analyst(stores, serving, tmp_path_factory):
    """May read `risk/` of each store, and `audit/`, which the role names in another spelling."""
    authority, (secret, digest) = Authority(tmp_path_factory.mktemp("authority")), new_token()
    read = [url for store in stores.values() for url in (f"{root_of(store)}/risk/", f"{store.spellings[-1]}/stores/audit/")]
    sources = "".join(source(f"{store.root}/", store.options) for store in stores.values())
    with serving(sources + section([{"name": "risk", "read": read, "tokens": {"analyst": digest}}], authority)) as [server]:
        yield User(server, authority, secret)


def test_a_role_reads_only_its_prefix(store, analyst):
    for directory in ["risk", "audit", "risky"]:
        put(store, directory, {"a.parquet": ids(1)})
    for root in [store.root, *store.spellings]:
        assert [analyst.scan(f"{root}/stores/{key}") for key in ["risk/", "risk/a.parquet", "audit/"]] == [1, 1, 1], root
        for key in ["risky/a.parquet", "risk*/", "", "risk/../risky/a.parquet"]:
            with pytest.raises(flight.FlightUnauthorizedError):
                analyst.scan(f"{root}/stores/{key}")
    assert not [request.target for request in store.requests if "risky" in request.target]


def test_a_restarted_server_reads_from_its_disk(stores, serving, tmp_path):
    urls = [store.put("stores/disk.parquet", ids(number)) for number, store in enumerate(stores.values())]
    sources = "".join(source(f"{store.root}/", store.options, freshness="always") for store in stores.values())
    flags = ["--disk", tmp_path, "--disk-capacity", "64MiB"]
    with serving(sources, *flags) as [server]:
        for url in urls * 2:
            server.scan(url)
        server.stop()
    with serving(sources, *flags) as [server]:
        # A footer and a chunk of each object.
        until(lambda: server.act("stats")[0]["disk_records"] == 2 * len(urls), "the disk is read")
        assert [ids_of(server.scan(url)) for url in urls] == [[number] for number in range(len(urls))]
        stats = server.act("stats")[0]
        assert (stats["store_bytes"], stats["chunks_from_disk"]) == (0, len(urls)), json.dumps(stats)


@pytest.mark.slow
@pytest.mark.seconds(15)
def test_a_cluster_shares_the_objects_of_all_stores(stores, serving):
    urls = [put(store, "cluster", {f"{number}.parquet": ids(number) for number in range(12)}) for store in stores.values()]
    with serving("".join(source(f"{store.root}/", store.options) for store in stores.values()), size=3) as nodes:
        doors = Doors(nodes[0], conftest.BIN / "flightcache")
        for url in urls:
            assert rows_of(doors.execute(f"SELECT sum(id) FROM '{url}/'")) == [(66,)]
            assert ids_of(pa.ipc.open_stream(doors.run("get", f"{url}/", "--format", "arrow")).read_all()) == list(range(12))
        doors.connection.close()
