"""The Helm chart declares tables as the server's configuration does."""

import time
import tomllib

import pyarrow as pa
import pyarrow.parquet as pq
from adbc_driver_flightsql import dbapi
from conftest import Server
from test_deploy import OPEN, helm, printed_config, render

SALES = {"url": "s3://lake/sales/", "columns": ["id BIGINT", "net DECIMAL(12, 2)"], "partitioned_by": ["day DATE"]}


def test_the_server_takes_declared_tables(tmp_path):
    toml = render({**OPEN, "tables": {"trips": "s3://lake/trips/", "sales": SALES}})["Secret", "flightcache"]["stringData"]["flightcache.toml"]
    config = printed_config(toml, tmp_path, FLIGHTCACHE_GOSSIP="127.0.0.1:50053", FLIGHTCACHE_ADVERTISE="grpc+tcp://node:50051")
    assert config["tables"] == {"trips": "s3://lake/trips/", "sales": SALES}


def test_the_server_takes_declared_views(tmp_path):
    zones = {"query": 'SELECT "Zone"\nFROM long WHERE miles < 500', "owner": "steward", "grants": ["red"]}
    values = {**OPEN, "tables": {"trips": "s3://lake/trips/"}, "views": {"long": "FROM trips WHERE miles > 100", "zones": zones}}
    toml = render(values)["Secret", "flightcache"]["stringData"]["flightcache.toml"]
    config = printed_config(toml, tmp_path, FLIGHTCACHE_GOSSIP="127.0.0.1:50053", FLIGHTCACHE_ADVERTISE="grpc+tcp://node:50051")
    assert config["views"] == {"long": {"query": "FROM trips WHERE miles > 100"}, "zones": zones}
    assert render(values)["StatefulSet", "flightcache"] == render(OPEN)["StatefulSet", "flightcache"]


def test_the_chart_refuses_a_table_without_a_url_or_with_an_unknown_key():
    for table in [{"columns": ["id BIGINT"]}, {**SALES, "partitions": []}, 7]:
        refused = helm({"tables": {"sales": table}})
        assert refused.returncode != 0 and "sales" in refused.stderr


def test_changed_tables_reach_a_running_pod(tmp_path):
    """The kubelet writes a Secret's new files to a new directory, and swaps the link `..data`. It sends no signal."""
    pq.write_table(pa.table({"fare": [12.5]}), tmp_path / "trips.parquet")
    values = {**OPEN, "sources": [{"url": f"file://{tmp_path}/"}]}
    before, after = render(values), render({**values, "tables": {"trips": f"file://{tmp_path}/trips.parquet"}})
    assert before["StatefulSet", "flightcache"] == after["StatefulSet", "flightcache"]

    def project(manifests, name):
        toml = manifests["Secret", "flightcache"]["stringData"]["flightcache.toml"]
        assert tomllib.loads(toml)["open"]
        alone = [line for line in toml.splitlines() if not line.startswith(("cluster", "seed", "data_directory"))]
        (tmp_path / name).mkdir()
        (tmp_path / name / "flightcache.toml").write_text("\n".join(alone))
        (tmp_path / "..data_tmp").symlink_to(name)
        (tmp_path / "..data_tmp").replace(tmp_path / "..data")

    project(before, "..first")
    (tmp_path / "flightcache.toml").symlink_to("..data/flightcache.toml")
    server = Server("--config", tmp_path / "flightcache.toml", env={})
    try:
        with dbapi.connect(server.uri, autocommit=True) as connection, connection.cursor() as cursor:
            listed = "SELECT table_name FROM information_schema.tables WHERE table_name = 'trips'"
            cursor.execute(listed)
            assert cursor.fetchall() == []
            project(after, "..second")
            deadline = time.monotonic() + 60
            while not (cursor.execute(listed), cursor.fetchall())[1]:
                assert time.monotonic() < deadline
                time.sleep(0.1)
            cursor.execute("SELECT fare FROM trips")
            assert cursor.fetchall() == [(12.5,)]
    finally:
        server.stop()
