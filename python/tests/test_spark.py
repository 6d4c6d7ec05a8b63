"""The data source for Spark, against Spark's own reader of the same files."""

import importlib.util
import os
import shutil
import subprocess
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, servers

PROGRAM = """
import sys
from flightcache.spark import FlightcacheDataSource
from pyspark.sql import SparkSession

server, url = sys.argv[1:]
settings = {"spark.driver.host": "127.0.0.1", "spark.driver.bindAddress": "127.0.0.1", "spark.ui.enabled": "false"}
spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
spark.dataSource.register(FlightcacheDataSource)
load = lambda **options: spark.read.format("flightcache").options(server=server, **options).load(url)
rows = lambda frame: sorted(map(repr, frame.collect()))

ours, plain = load(), spark.read.parquet(url)
assert ours.dtypes == plain.dtypes, ours.dtypes
# A filter leaves nothing behind for the next query.
assert rows(ours.filter("id = 7")) == rows(plain.filter("id = 7"))
assert rows(ours) == rows(plain)
assert [ours.rdd.getNumPartitions(), load(partitions=4).rdd.getNumPartitions()] == [6, 4]
assert rows(load(columns="word,id", filter="small > 50")) == rows(plain.filter("small > 50").select("word", "id"))
assert load(filter="id < 0").collect() == []
"""


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("java"), reason="Spark needs Java")
@pytest.mark.long
def test_spark_reads_a_partition_for_each_shard(table, tmp_path):
    environment = {**os.environ, "PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    if not importlib.util.find_spec("pyspark"):
        requirements = ROOT / "ci/requirements-spark.txt"
        subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", tmp_path / "packages", "-r", requirements], check=True)
        environment["PYTHONPATH"] = str(tmp_path / "packages")
    (tmp_path / "t").mkdir()
    for part in range(2):
        rows = table.slice(300 * part, 300)
        rows = rows.append_column("u", pa.array([2**64 - 1] * 300, pa.uint64())).append_column("coded", rows["word"].dictionary_encode())
        pq.write_table(rows, tmp_path / f"t/{part}.parquet", row_group_size=100)
    url = f"file://{tmp_path}/t/"
    server = servers.Server("--source", url, env={})
    try:
        done = subprocess.run([sys.executable, "-c", PROGRAM, server.uri, url], env=environment, cwd=tmp_path, capture_output=True, text=True)
    finally:
        server.stop()
    assert done.returncode == 0, done.stderr[-4_000:]
