"""What `flightcache.open` does over a server's life: restarts, tokens, versions, lists, and paths in SQL. The client is this process."""

import errno
import multiprocessing
import os
import pickle
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor

import adbc_driver_flightsql.dbapi
import datafusion
import duckdb
import flightcache
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, parquet, servers
from test_process import wait_for

NUMBERS = pa.table({"n": [1, 2, 3]})


@pytest.fixture
def lake(tmp_path, monkeypatch):
    """A folder with tables. The path of the cache directory is too long for a socket's address."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ("long" * 30)))
    monkeypatch.setenv("PATH", str(servers.BIN), prepend=os.pathsep)
    folder = tmp_path / "o'läke"
    (folder / "shop/orders").mkdir(parents=True)
    pq.write_table(NUMBERS, folder / "cities.parquet")
    pq.write_table(pa.table({"n": [3, 10]}), folder / "shop/orders/a.parquet")
    yield folder
    for server in flightcache.servers():
        server.stop()


def values(rows):
    return sorted(pa.table(rows).column(0).to_pylist())


def kill():
    [server] = flightcache.servers()
    os.kill(server.pid, signal.SIGKILL)
    server.stop()
    return server


def in_fork(check):
    child = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(not check()))
    child.start()
    child.join()
    return child.exitcode == 0


def install_program(folder, monkeypatch, version, body=f'exec "{servers.BIN}/flightcache" "$@"'):
    (folder / "flightcache").write_text(f'#!/bin/sh\n[ "$1" = --version ] && exec echo flightcache {version}\n{body}\n')
    (folder / "flightcache").chmod(0o700)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)


def test_each_reader_restarts_the_server_and_none_contacts_the_old_port(lake):
    cache = flightcache.open(lake)
    cache.query("SET TimeZone = 'Asia/Tokyo'")
    [shard] = cache.shards("cities", 1)
    scan = cache.scan("cities")
    planned = cache.query("SELECT n FROM cities WHERE n > ?", [0])
    dataset = cache.dataset("cities")
    frame = cache.scan_polars("cities")
    context = datafusion.SessionContext()
    context.register_table("cities", cache.table("cities"))
    pickles = [pickle.dumps(each) for each in (cache, shard, scan, dataset)]
    readers = {
        "query": lambda: cache.query("SELECT n FROM cities WHERE n > ?", [0]),
        "sql": lambda: cache.sql("FROM cities"),
        "planned query": lambda: planned,
        "scan": lambda: scan,
        "shard": lambda: shard,
        "dataset": dataset.to_table,
        "polars": frame.collect,
        "table": lambda: context.sql("SELECT n FROM cities").to_arrow_table(),
        "pickled connection": lambda: pickle.loads(pickles[0]).query("FROM cities"),
        "pickled shard": lambda: pickle.loads(pickles[1]),
        "pickled scan": lambda: pickle.loads(pickles[2]),
        "pickled dataset": lambda: pickle.loads(pickles[3]).to_table(),
        "fork": lambda: in_fork(lambda: values(shard) == [1, 2, 3]) and shard,
        "successor": lambda: flightcache.open(lake) and shard,
    }
    first = kill()
    assert not any(first.token.encode() in each for each in pickles)
    with socket.create_server(("127.0.0.1", int(first.location.rpartition(":")[2]))) as old_port:
        for name, read in readers.items():
            assert values(read()) == [1, 2, 3], name
            server = kill()
            assert cache.location == server.location and server.token != first.token
        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(values, [shard] * 4)) == [[1, 2, 3]] * 4
        assert not select.select([old_port], [], [], 0)[0]
    assert values(cache.query("SELECT hour(TIMESTAMPTZ '2026-01-01 00:00:00+00')")) == [9]
    kill()
    pq.write_table(pa.table({"n": [4]}), lake / "cities.parquet")
    with pytest.raises(flightcache.Changed):
        list(shard)


def test_a_listed_server_serves_adbc_until_it_is_stopped(lake, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as short:
        monkeypatch.setenv("XDG_CACHE_HOME", short)
        assert flightcache.servers() == []
        cache = flightcache.open(lake)
        cache.query("CREATE VIEW mine AS FROM 'cities.parquet'")
        [server] = flightcache.servers()
        assert (server.source, server.version, server.location) == (f"file://{lake}/", flightcache.__version__, cache.location)
        assert server.token not in repr(server)
        options = {"adbc.flight.sql.authorization_header": f"Bearer {server.token}"}
        with adbc_driver_flightsql.dbapi.connect(server.location, db_kwargs=options, autocommit=True) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT sum(n) FROM mine")
            assert cursor.fetchall() == [(6,)]
        server.stop(remove_disk=True)
        assert flightcache.servers() == [] and not (server.directory / "disk").exists()
        assert values(cache.query("FROM mine")) == [1, 2, 3]
        with pytest.raises(flightcache.Unauthenticated):
            flightcache.connect(cache.location, token=server.token)
        server.stop()


def test_a_connection_keeps_its_credentials_and_a_pickle_starts_a_server_with_those_of_its_process(lake, s3, monkeypatch):
    s3.put("restarted/cities.parquet", parquet(NUMBERS))
    for name, value in s3.env.items():
        monkeypatch.setenv(name, value)
    cache = flightcache.open("s3://lake/restarted/")
    first = kill()
    monkeypatch.setenv("AWS_ROLE_SESSION_NAME", "other")
    assert values(cache.query("FROM 'cities.parquet'")) == [1, 2, 3]
    copy = pickle.loads(pickle.dumps(cache))
    assert kill().directory == first.directory
    assert values(copy.query("FROM cities")) == [1, 2, 3]
    assert kill().directory != first.directory


def test_a_pickle_of_the_released_package_starts_a_server(lake):
    cache = flightcache.open(lake)
    server = kill()
    released = server.directory.rename(server.directory.with_name(server.directory.name[:32]))
    connect, arguments, _ = cache.__reduce__()
    assert values(connect(arguments[0], None, released / "token").query("FROM cities")) == [1, 2, 3]
    # The connections of that package would send a new token to their old port.
    assert (released / "token").read_text() == server.token


def test_removing_the_directory_ends_the_server_but_not_the_connection(lake):
    cache = flightcache.open(lake)
    [server] = flightcache.servers()
    with (server.directory / "running").open() as running:
        shutil.rmtree(server.directory.rename(lake.parent / "removed"))
        wait_for(lambda: flightcache._directory.try_lock(running), "the server goes on without its directory")
    with pytest.raises(flightcache.InvalidRequest, match="call flightcache.open again"):
        pickle.loads(pickle.dumps(cache))
    assert values(cache.query("FROM cities")) == [1, 2, 3]


def test_a_newer_program_gets_its_own_server_with_the_views(lake, tmp_path, monkeypatch):
    flightcache.open(lake).query("CREATE VIEW mine AS FROM cities")
    [older] = flightcache.servers()
    install_program(tmp_path, monkeypatch, "0.1.100")
    assert values(flightcache.open(lake).query("FROM mine")) == [1, 2, 3]
    assert {server.version for server in flightcache.servers()} == {older.version, "0.1.100"}
    assert older in flightcache.servers() and (older.directory / "disk").exists()


def test_the_extra_has_the_version_of_the_package():
    project = tomllib.loads((ROOT / "python/pyproject.toml").read_text())["project"]
    assert project["optional-dependencies"]["server"] == [f"flightcache-server=={flightcache.__version__}"]


def test_a_failed_restart_gives_its_cause_and_can_be_repeated(lake, tmp_path, monkeypatch):
    install_program(tmp_path, monkeypatch, "0.1.100")
    cache = flightcache.open(lake)
    kill()
    install_program(tmp_path, monkeypatch, "0.1.100", "echo broken >&2; exit 7")
    with pytest.raises(flightcache.Unavailable, match="cannot be restarted.*broken.*status was 7"):
        cache.query("FROM cities")
    install_program(tmp_path, monkeypatch, "0.1.100")
    assert values(cache.query("FROM cities")) == [1, 2, 3]


@pytest.mark.parametrize(("code", "kind"), [(errno.EROFS, "Denied"), (errno.EACCES, "Denied"), (errno.ENOSPC, "ResourceExhausted")])
def test_an_unusable_cache_directory_is_named(lake, monkeypatch, code, kind):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "mkdir", refuse)
    with pytest.raises(getattr(flightcache, kind), match=f"{os.strerror(code)}.*flightcache/servers.*XDG_CACHE_HOME") as raised:
        flightcache.open(lake)
    assert isinstance(raised.value, OSError) and pickle.loads(pickle.dumps(raised.value)).errno == code


def test_a_lack_of_room_is_named_although_the_server_has_logged_nothing(lake, tmp_path, monkeypatch):
    install_program(tmp_path, monkeypatch, "0.1.100", "exit 1")
    client = "import flightcache, resource; resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096)); flightcache.open('.')"
    assert "DirectoryFull" in subprocess.run([sys.executable, "-Bc", client], cwd=lake, capture_output=True, text=True).stderr


def test_paths_are_relative_to_the_source(lake, monkeypatch):
    monkeypatch.chdir(lake)
    cache = flightcache.open(".")
    statements = [
        "FROM 'cities.parquet'",
        "FROM './cities.parquet'",
        "FROM '{}/cities.parquet'".format(str(lake).replace("'", "''")),
        "SELECT 'ä' || a.n -- 'ö.parquet'\r\n /* ü */ FROM 'cities.parquet' a, 'shop/*/*.parquet' b WHERE a.n = b.n",
        "WITH c AS (FROM 'cities.parquet') FROM c WHERE n IN (SELECT n FROM 'shop/orders/a.parquet')",
        "FROM read_parquet(['cities.parquet', 'shop/orders/a.parquet'], filename = 'a.parquet') WHERE \"a.parquet\" > ''",
        "SELECT 'cities.parquet' FROM 'cities.parquet' WHERE 'a' || '/' IS NOT DISTINCT FROM 'a/'",
        "DESCRIBE 'cities.parquet'",
        "DESCRIBE FROM 'cities.parquet'",
        "SUMMARIZE 'cities.parquet'",
    ]
    expected = {statement: sorted(row[0] for row in duckdb.execute(statement).fetchall()) for statement in statements}
    expected |= {"FROM 'shop/orders/'": [3, 10], "FROM 'shop/orders'": [3, 10], "FROM 'cities'": [1, 2, 3]}
    monkeypatch.chdir("/")
    for run in (cache.query, cache.sql):
        assert {statement: values(run(statement)) for statement in expected} == expected
        with pytest.raises(flightcache.NotFound, match="towns.parquet"):
            run("FROM 'towns.parquet'")
        with pytest.raises((flightcache.InvalidRequest, flightcache.Denied)):
            run("FROM '../cities.parquet'")
    cache.register('"cities.parquet"', pa.table({"n": [7]}))
    assert values(cache.sql("FROM 'cities.parquet'")) == [7]
