"""Mistakes in a configuration are found: by `flightcache check`, and in the sources when a server starts."""

import contextlib
import http.server
import json
import os
import re
import subprocess
import threading
import types

import bucket
import pyarrow as pa
import pytest
from access import KEY, Authority, new_token, section
from conftest import BIN, Server, free_ports
from doors import until
from source_states import admin_get, source_states, wait_until_checked
from test_scans import parquet

TRIPS = parquet(pa.table({"id": [1, 2, 3]}))
SMALL = ("--capacity", "64MiB", "--reserve", "64MiB", "--sql-memory", "64MiB")
NO_BUCKET = b"<Error><Code>NoSuchBucket</Code><Message>The specified bucket does not exist</Message></Error>"
DENIED = b"<Error><Code>AccessDenied</Code><Message>first&#10;second &lt;b&gt;</Message></Error>"


class Store(bucket.Handler):
    """Has the bucket `lake`. Listings wait at `gate`, and those below a prefix in `denied` are refused."""

    def do_GET(self):
        if not re.match(r"/lake[/?]", self.path):
            return self.respond(404, body=NO_BUCKET)
        return super().do_GET()

    do_HEAD = do_GET

    def list(self, prefix, after, has_delimiter):
        self.server.listings.append(prefix)
        self.server.gate.wait()
        if prefix.startswith(tuple(self.server.denied)):
            return self.respond(403, body=DENIED)
        return super().list(prefix, after, has_delimiter)


class Documents(bucket.Handler):
    """A login service and a REST catalog: JSON by path."""

    def do_GET(self):
        document = self.server.documents.get(self.path.partition("?")[0])
        self.respond(404 if document is None else 200, {"Content-Type": "application/json"}, json.dumps(document or {}).encode())


@pytest.fixture
def store():
    with bucket.bucket() as store:
        store.RequestHandlerClass = Store
        store.objects.update({"open/trips/0.parquet": TRIPS, "open/broken/0.parquet": b"no Parquet at all", "closed/t.parquet": TRIPS})
        store.listings, store.denied, store.gate = [], ["closed/"], threading.Event()
        store.gate.set()
        yield store
        store.gate.set()


@pytest.fixture(scope="module")
def services():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Documents) as services:
        url = f"http://127.0.0.1:{services.server_port}"
        services.documents = {
            "/.well-known/openid-configuration": {"issuer": url, "jwks_uri": f"{url}/keys"},
            "/keys": {"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "A" * 43}]},
            "/v1/config": {"defaults": {}, "overrides": {}},
            "/v1/namespaces": {"namespaces": [["sales"]]},
        }
        threading.Thread(target=services.serve_forever, args=[0.05], daemon=True).start()
        yield url
        services.shutdown()


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture
def check(store, tmp_path):
    """Runs the command with a configuration file. Returns its exit code and lines."""

    def run(toml, *flags, **variables):
        (tmp_path / "server.toml").write_text(toml)
        command = [BIN / "flightcache", "check", "--config", tmp_path / "server.toml", *flags]
        done = subprocess.run(command, capture_output=True, text=True, env=os.environ | store.env | variables, timeout=120)
        assert done.stderr == ""
        return types.SimpleNamespace(code=done.returncode, lines=done.stdout.splitlines())

    return run


def assert_problems(result, *patterns):
    """Each pattern matches one line, and there is no other line."""
    assert result.code == 1 and len(result.lines) == len(patterns), "\n".join(result.lines)
    for pattern in patterns:
        assert sum(bool(re.search(pattern, line)) for line in result.lines) == 1, (pattern, result.lines)


def sources(*urls):
    return "".join(f'[[source]]\nurl = "{url}"\n' for url in urls)


def catalog(name, uri):
    return f'[[catalog]]\nname = "{name}"\nkind = "iceberg-rest"\nuri = "{uri}"\n'


def files_below(directory):
    return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in directory.rglob("*") if path.name != "server.toml"}


@contextlib.contextmanager
def running(*flags, **options):
    server = Server(*flags, **options)
    try:
        yield server
    finally:
        server.stop()


def test_a_good_configuration_gets_a_summary_and_nothing_is_created(check, authority, services, tmp_path):
    role = {"name": "all", "read": ["s3://lake/", "s3://lake/open/trips"], "groups": ["analysts"]}
    toml = sources("s3://lake/open/") + '[tables]\ntrips = "s3://lake/open/trips/"\n' + catalog("prod", services)
    toml += section([role], authority, issuer=services, audience="cache")
    paths = ("--disk", tmp_path / "new/disk", "--disk-capacity", "64MiB", "--data-directory", tmp_path / "new/data", "--record", tmp_path / "trace")
    result = check(toml, *SMALL, *paths, "--sql-spill-directory", tmp_path / "spill", "--listen-unix", tmp_path / "socket")
    assert result.code == 0 and result.lines[-1] == "no problems found", result.lines
    assert [line.split()[0].rstrip(":") for line in result.lines[:-1]] == ["sources", "catalogs", "tables", "certificate", "issuer", "roles", "disk", "memory"]
    assert files_below(tmp_path) == {}


def test_it_runs_beside_a_server_with_the_same_settings(check, store, tmp_path):
    port = free_ports(3)
    toml = f'disk = ["{tmp_path}/disk"]\ndisk_capacity = "64MiB"\ndata_directory = "{tmp_path}/data"\nlisten_unix = "{tmp_path}/socket"\n'
    toml += f'cluster = "c"\ngossip = "127.0.0.1:{port}"\nrecord = "{tmp_path}/trace"\n' + sources("s3://lake/open/") + '[tables]\ntrips = "s3://lake/open/trips/"\n'
    (tmp_path / "server.toml").write_text(toml)
    with running("--config", tmp_path / "server.toml", *SMALL, env=store.env) as server:
        ports = ("--listen", server.uri.partition("//")[2], "--admin", server.admin.partition("//")[2])
        result = check(toml, *SMALL, *ports)
        assert result.code == 0, result.lines
        assert server.scan("s3://lake/open/trips/").num_rows == 3


def test_each_problem_has_one_line_and_hides_no_other(check, authority, services, tmp_path):
    nobody = f"http://127.0.0.1:{free_ports(1)}"
    (tmp_path / "file").write_text("")
    toml = sources("s3://lake/open/", "s3://lake/closed/", "s3://laek/", f"file://{tmp_path}/missing/")
    toml += '[[source]]\nurl = "s3://lake/odd/"\noptions = { regoin = "eu-west-1" }\n' + catalog("good", services) + catalog("gone", nobody)
    toml += f"""
        [tables]
        trips = "s3://lake/open/trips/"
        typo = "s3://lake/open/tirps/"
        broken = "s3://lake/open/broken/"
        outside = "s3://sea/trips/"
        unknown = "good.sales.orders"
        # Their causes have lines of their own.
        of_closed = "s3://lake/closed"
        of_missing = "file://{tmp_path}/missing/t/"
        of_gone = "gone.sales.orders"
    """
    role = {"name": "risk", "read": ["s3://lake/open/trips/", "s3://lake/opne/", "s3://lake/closed/a/"]}
    other_key = authority.sign("other", "DNS:other")[1]
    toml += section([role], certificate=authority.certificate, key=other_key, cluster_secret=tmp_path / "secret", issuer=nobody, audience="cache")
    flags = ("--capacity", "900TiB", "--disk", tmp_path / "file", "--disk", tmp_path / "a", "--disk-capacity", "900TiB")
    flags += ("--data-directory", tmp_path / "file/data")
    assert_problems(
        check(toml, *flags, "--sql-spill-directory", tmp_path / "no/spill", "--log", "a=b=c"),
        "^source s3://lake/closed/.*AccessDenied.*first.*second",
        "^source s3://laek/.*NoSuchBucket",
        "^source file://.*/missing/",
        "^source s3://lake/odd/.*regoin",
        "^catalog gone: .*refused",
        "^table typo: .*tirps",
        "^table broken: .*0.parquet",
        "^table outside: .*outside",
        "^table unknown: .*no such table",
        "certificate and its key",
        "/secret: ",
        f"^issuer: .*{nobody}",
        '^role "risk": s3://lake/opne/ lies in no source',
        "^disk .*/file: .*not a directory",
        "^disk .*/a: the cache would take 450.0 TiB.*lower disk_capacity",
        "^data_directory .*not a directory",
        "^sql_spill_directory .*no such directory",
        r"^memory: capacity 900.0 TiB \+ reserve 225.0 TiB \+ sql_memory 512.0 MiB",
        "^log: ",
    )


@pytest.mark.parametrize(
    "toml, flags, variables, cause",
    [
        ("capacity = \n", [], {}, "line 1"),
        ('capcity = "1GiB"\n', [], {}, "capcity"),
        ("", [], {}, "no source"),
        (sources("s3://lake/open/"), ["--capacity", "much"], {}, "--capacity"),
        (sources("s3://lake/open/"), [], {"FLIGHTCACHE_LOG_FORMAT": "xml"}, "xml.*json"),
        (sources("s3://lake/open/"), ["--capacity", "4096"], {}, "unit"),
    ],
)
def test_settings_that_do_not_parse_are_a_problem(check, toml, flags, variables, cause):
    assert_problems(check(toml, *flags, **variables), cause)


def test_damaged_files_in_the_data_directory(check, store, tmp_path):
    data = tmp_path / "data"
    with running("--source", "s3://lake/open/", "--data-directory", data, env=store.env) as server:
        statement = "CREATE EXTERNAL TABLE trips STORED AS PARQUET LOCATION 's3://lake/open/trips/'"
        subprocess.run([BIN / "flightcache", "--server", server.uri, "sql", statement], check=True, capture_output=True)
    assert check(sources("s3://lake/open/"), *SMALL, "--data-directory", data).code == 0
    for file in (data / "tables.jsonl", data / "node.json"):
        file.write_bytes(file.read_bytes()[:-10])
    before = files_below(data)
    assert_problems(check(sources("s3://lake/open/"), *SMALL, "--data-directory", data), "tables.jsonl: .*damaged", "node.json: .*identity")
    assert files_below(data) == before


def test_two_names_of_one_disk(check, tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "b").symlink_to("a")
    result = check(sources("s3://lake/open/"), *SMALL, "--disk", tmp_path / "a", "--disk", tmp_path / "b", "--disk-capacity", "128MiB")
    assert_problems(result, "/b: another disk is the same directory")


def test_an_expired_certificate(check, tmp_path):
    # `openssl ca` sets both dates in all versions.
    (tmp_path / "index").write_text("")
    (tmp_path / "ca.conf").write_text(
        "[ca]\ndefault_ca = a\n[a]\ndatabase = index\nserial = serial\nnew_certs_dir = .\ndefault_md = sha256\npolicy = p\nx509_extensions = x\n"
        "[p]\ncommonName = supplied\n[x]\nsubjectAltName = DNS:old\n"
    )
    dates = ("-startdate", "20200101000000Z", "-enddate", "20200102030405Z")
    for command in [
        ("req", "-new", *KEY, "-subj", "/CN=old", "-out", "old.csr", "-keyout", "old.key"),
        ("ca", "-config", "ca.conf", "-batch", "-notext", "-selfsign", "-rand_serial", *dates, "-keyfile", "old.key", "-in", "old.csr", "-out", "old.crt"),
    ]:
        subprocess.run(["openssl", *command], cwd=tmp_path, check=True, capture_output=True)
    toml = sources("s3://lake/open/") + section([], certificate=tmp_path / "old.crt", key=tmp_path / "old.key")
    assert_problems(check(toml, *SMALL), "old.crt: it expired at 2020-01-02T03:04:05Z")


def test_a_certificate_that_other_nodes_would_refuse(check, authority, tmp_path):
    (tmp_path / "secret").write_text("s" * 64)
    files = {"certificate": authority.certificate, "key": authority.key, "cluster_secret": tmp_path / "secret"}

    def run(ca, *flags):
        return check(sources("s3://lake/open/") + section([], ca=ca, **files), *SMALL, *flags)

    other_ca = Authority(tmp_path).ca
    assert run(authority.ca, "--cluster", "c").code == 0
    assert run(other_ca).code == 0, "a server that is alone has a ca for its clients only"
    assert_problems(run(other_ca, "--cluster", "c", "--advertise", "grpc+tls://cache-0:50051"), "other nodes .* would refuse it", "not for cache-0")


def test_an_issuer_that_differs_by_a_slash(check, services):
    assert_problems(check(sources("s3://lake/open/") + section([], issuer=f"{services}/", audience="cache"), *SMALL), "^issuer: .*slash")


def failing(server, **credentials):
    return int(re.search(r"^flightcache_sources_failing (\d+)$", admin_get(server, "/metrics", **credentials), re.MULTILINE)[1])


def test_a_server_is_ready_before_its_sources_respond_and_warns_of_those_that_fail(store, tmp_path):
    store.gate.clear()
    flags = ("--source", "s3://lake/open/", "--source", "s3://lake/closed/")
    with (tmp_path / "log").open("w") as log, running(*flags, env=store.env, log=log) as server:
        until(lambda: len(store.listings) == 2, "both sources are listed at the same time")
        assert admin_get(server, "/readyz") == "ready\n" and failing(server) == 0
        assert [source["state"] for source in source_states(server).values()] == ["unchecked"] * 2
        store.gate.set()
        states = wait_until_checked(server)
        assert states["s3://lake/open/"] == {"state": "up", "cause": None, "is_stale": False, "freshness": "ttl=1m"}
        assert states["s3://lake/closed/"]["state"] == "failing" and "AccessDenied" in states["s3://lake/closed/"]["cause"]
        assert failing(server) == 1 and sorted(store.listings) == ["closed/", "open/"]
        until(lambda: "AccessDenied" in (tmp_path / "log").read_text(), "the warning is written")

        store.denied.clear()
        assert server.scan("s3://lake/closed/").num_rows == 3
        assert failing(server) == 0 and source_states(server)["s3://lake/closed/"]["state"] == "up"
    [warning] = [line for line in (tmp_path / "log").read_text().splitlines() if "s3://" in line]
    assert "WARN" in warning and "s3://lake/closed/" in warning


def test_a_viewer_sees_the_sources_that_they_may_read(store, authority, tmp_path):
    reads = {"ops": ["s3://lake/"], "team": ["s3://lake/closed/team/"], "guest": []}
    tokens = {name: new_token() for name in reads}
    (tmp_path / "server.toml").write_text(section([{"name": name, "read": read, "tokens": {name: tokens[name][1]}} for name, read in reads.items()], authority))
    with running("--source", "s3://lake/", "--source", "s3://lake/closed/", "--config", tmp_path / "server.toml", env=store.env) as server:
        seen = {name: wait_until_checked(server, tokens[name][0], authority.ca) for name in reads}
    assert {url: source["state"] for url, source in seen["ops"].items()} == {"s3://lake/": "up", "s3://lake/closed/": "failing"}
    assert "AccessDenied" in seen["ops"]["s3://lake/closed/"]["cause"]
    assert {url: (source["state"], source["cause"]) for url, source in seen["team"].items()} == {"s3://lake/closed/team/": ("failing", None)}
    assert seen["guest"] == {}
