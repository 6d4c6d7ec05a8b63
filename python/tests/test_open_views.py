"""The views of `flightcache.open` belong to the source, and its servers belong to a set of credentials. The client is this process."""

import hashlib
import json
import os
import pathlib
import pickle
import signal

import flightcache
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, servers
from test_open_servers import install_program, kill, values
from test_process import wait_for
from test_released import bucket, released_files

SOURCE = "s3://lake/"
SAMPLE = ROOT / "ci/released/a40b1722"
ORDERS = pq.read_table(SAMPLE / "lake/orders").to_pylist()


@pytest.fixture
def store(tmp_path, monkeypatch):
    """The bucket of the sample of 0.1.5, and an empty cache directory."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / 'a "cäche" 100%'))
    monkeypatch.setenv("PATH", str(servers.BIN), prepend=os.pathsep)
    with bucket.bucket() as store:
        store.objects.update(released_files.unpacked(SAMPLE / "lake"))
        for name, value in store.env.items():
            monkeypatch.setenv(name, value)
        yield store
        stop_all()


@pytest.fixture
def open_as(store, monkeypatch):
    def open_as(session, source=SOURCE):
        monkeypatch.setenv("AWS_SESSION_TOKEN", session)
        return flightcache.open(source)

    return open_as


def stop_all():
    for server in flightcache.servers():
        server.stop()


def views(cache):
    """Returns the first value of each view."""
    names = values(cache.query("SELECT table_name FROM information_schema.tables WHERE table_type = 'VIEW' AND table_schema = 'public'"))
    return {name: values(cache.query(f"FROM {name}"))[0] for name in names}


def install_sample(sample, suffix):
    """Copies a release's directory to where that release keeps it for this environment."""
    variables = sorted(item for item in os.environ.items() if item[0].startswith(("AWS_", "AZURE_", "GOOGLE_", "GCS_", "CLOUDSDK_")))
    key = hashlib.sha256(json.dumps([SOURCE, variables]).encode()).hexdigest()[:32]
    directory = released_files.unpack(sample / "opened", flightcache._directory.root() / f"{key}{suffix}")
    for folder in (directory.parent, directory):
        folder.chmod(0o700)
    return directory


def test_a_variable_that_chooses_no_credentials_starts_no_server(store, monkeypatch):
    location = flightcache.open(SOURCE).location
    for name in ("AWS_CREDENTIAL_EXPIRATION", "AWS_PAGER", "GOOGLE_API_KEY", "AZURE_STORAGE_KEY"):
        monkeypatch.setenv(name, "other")
        assert flightcache.open(SOURCE).location == location, name
    monkeypatch.setenv("AWS_UNHEARD_OF", "other")
    assert flightcache.open(SOURCE).location != location


def test_only_the_definitions_pass_to_other_credentials(store, open_as):
    first = open_as("first")
    first.query("CREATE EXTERNAL TABLE b STORED AS PARQUET LOCATION 's3://lake/fixed/b.parquet'")
    first.query("CREATE VIEW mine AS FROM b")
    first.warm("s3://lake/orders/", follow=True)
    rows = values(first.query("FROM mine"))
    [server] = flightcache.servers()
    server.stop()
    store.reads.clear()
    second = open_as("second")
    assert values(second.query("FROM mine")) == rows and second.warm_rules() == []
    assert "fixed/b.parquet" in store.reads and (server.directory / "disk").exists()
    assert views(open_as("second", "s3://lake/fixed/")) == {}


@pytest.mark.parametrize("between", [lambda: None, stop_all], ids=["running", "stopped"])
def test_the_latest_change_of_each_view_wins(open_as, between):
    first = open_as("first")
    for name in ("dropped", "replaced", "reborn"):
        first.query(f"CREATE VIEW {name} AS SELECT 1")
    first.query("DROP VIEW reborn")
    second = open_as("second")
    assert views(second) == {"dropped": 1, "replaced": 1}
    second.query("DROP VIEW dropped")
    second.query("CREATE OR REPLACE VIEW replaced AS SELECT 2")
    second.query("CREATE VIEW reborn AS SELECT 2")
    first.query("CREATE VIEW concurrent AS SELECT 1")
    for session in ("third", "first", "second"):
        between()
        assert views(open_as(session)) == {"replaced": 2, "reborn": 2, "concurrent": 1}, session


def test_a_restart_and_an_older_version_get_the_views(open_as, tmp_path, monkeypatch):
    older = open_as("first")
    kill()
    install_program(tmp_path, monkeypatch, "0.1.100")
    open_as("second").query("CREATE VIEW mine AS SELECT 7")
    assert views(older) == {"mine": 7}


def test_more_definitions_than_fit_a_request(open_as, monkeypatch):
    first = open_as("first")
    expected = {f"v{number}": f"é\n{number}" for number in range(5)}
    for name, text in expected.items():
        first.query(f"CREATE VIEW {name} AS SELECT '{text}'")
    monkeypatch.setattr(flightcache._definitions, "MESSAGE_BYTES", 250)
    assert views(open_as("second")) == expected


def test_a_damaged_file_is_named_and_left_alone(open_as, caplog):
    open_as("first").query("CREATE VIEW mine AS SELECT 7")
    path = kill().directory / "data/tables.jsonl"
    damaged = path.read_bytes().replace(b"SELECT 7", b"SELECT 8")
    path.write_bytes(damaged)
    (path.parents[2] / "stray").touch()
    assert views(open_as("second")) == {}
    assert str(path) in caplog.text and path.read_bytes() == damaged


def test_the_views_of_released_directories_are_found_by_their_source(store, open_as):
    older = ROOT / "ci/released/2da644c6"
    store.objects.update(released_files.unpacked(older / "lake"))
    install_sample(older, "")
    assert values(open_as("first").query("FROM mine")) == [0, 1, 2]
    # This sample has a later view of the same name.
    directory = install_sample(SAMPLE, "-0.1.5")
    for session in ("second", "first"):
        cache = open_as(session)
        assert values(cache.query("FROM mine")) == sorted(row["id"] for row in ORDERS if row["id"] < 4)
        assert values(cache.query("FROM named")) == sorted(row["id"] for row in ORDERS if row["cents"] < 3)
    assert (directory / "disk").exists()


def test_the_disk_of_the_last_release_is_taken_over(store):
    install_sample(SAMPLE, "-0.1.5")
    cache = flightcache.open(SOURCE)
    # An eviction waits until the disk's index is restored.
    cache.evict("s3://lake/none.parquet")
    assert cache.scan("s3://lake/fixed/b.parquet").to_arrow().to_pylist() == pq.read_table(SAMPLE / "lake/fixed/b.parquet").to_pylist()
    assert "fixed/b.parquet" not in store.reads


def test_the_pickles_of_the_last_release_start_a_server(store):
    directory = str(install_sample(SAMPLE, "-0.1.5")).encode("raw-unicode-escape")
    connection, scan, dataset, shard = (
        pickle.loads((SAMPLE / f"pickles/opened_{name}.pickle").read_bytes().replace(b"<DIRECTORY>", directory))
        for name in ("connection", "scan", "dataset", "shard")
    )
    assert values(connection.query("FROM mine")) == [0, 1, 2, 3]
    assert values(connection.sql("FROM bills")) == values(dataset.to_table()) == sorted(row["id"] for row in ORDERS)
    assert scan.to_arrow().to_pylist() == [{"id": row["id"], "cents": row["cents"]} for row in ORDERS if row["id"] < 4]
    assert values(shard) == sorted(id for path in (SAMPLE / "lake/logs").rglob("*.parquet") for id in pq.read_table(path)["id"].to_pylist())


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_a_server_without_its_supervisor_is_listed_and_stopped(store, ending):
    cache = flightcache.open(SOURCE)
    [server] = flightcache.servers()

    def parent():
        return int(pathlib.Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[1])

    keeper = parent()
    os.kill(keeper, ending)
    wait_for(lambda: parent() != keeper, "the supervisor goes on")
    # A failed `stop` of the package 0.1.5 leaves the directory without this file.
    (server.directory / "pid").unlink()
    assert flightcache.servers() == [server]
    server.stop(remove_disk=True)
    assert flightcache.servers() == [] and not (server.directory / "disk").exists()
    assert values(cache.query("SELECT 1")) == [1]


def test_a_server_that_hangs_is_killed(store, monkeypatch):
    flightcache.open(SOURCE)
    [server] = flightcache.servers()
    monkeypatch.setattr(flightcache._servers, "DRAIN_S", 0)
    os.kill(server.pid, signal.SIGSTOP)
    server.stop()
    assert flightcache.servers() == []


def test_stop_waits_for_a_socket_that_outlives_the_lock(store, monkeypatch):
    flightcache.open(SOURCE)
    [server] = flightcache.servers()
    server.stop()
    probes = iter([True, True])
    monkeypatch.setattr(flightcache._directory, "is_ready", lambda directory: next(probes, False))
    server.stop()
    assert flightcache.servers() == [] and next(probes, None) is None
