"""Runs each Python example of the package's README and of the reference of `open`, as written, in a new interpreter. Only addresses are replaced."""

import datetime
import os
import re
import shutil
import subprocess
import sys

import deltalake
import flightcache
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT, servers
from test_loaders import FARES, START_RAY, run  # noqa: F401

PAGES = ("python/README.md", "docs/reference/open.md")
EXAMPLES = [block for page in PAGES for block in re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)]
# The examples for data loaders continue the example that cuts the shards.
[SHARDS] = [block for block in EXAMPLES if "cache.shards(" in block]
LOADERS = {module: block for block in EXAMPLES for module in FARES if block.startswith(f"import {module}")}
[SPARK] = [block for block in EXAMPLES if "pyspark" in block]
OTHERS = [block for block in EXAMPLES if block not in (*LOADERS.values(), SPARK)]
ROWS = 2_000


@pytest.fixture(scope="module")
def localised(tmp_path_factory):
    """Starts a server with the examples' tables, and returns a function that points an example at it."""
    lake = tmp_path_factory.mktemp("lake")
    (lake / "trips").mkdir()
    trips = pa.table({"payer": ["card", "cash"] * (ROWS // 2), "fare": pa.array(range(ROWS), pa.float64()), "tip": [1.5] * ROWS})
    pq.write_table(trips, lake / "trips/0.parquet", row_group_size=300)
    deltalake.write_deltalake(lake / "orders", pa.table({"id": [1]}))
    for version in range(42):
        commit = lake / f"orders/_delta_log/{version:020}.json"
        if version:
            commit.write_text('{"commitInfo": {}}\n')
        at = (datetime.datetime(2026, 11, 1) + datetime.timedelta(days=version)).timestamp()
        os.utime(commit, (at, at))
    url = f"file://{lake}/"
    server = servers.Server("--source", url, "--discover", "--writable", f"{url}out/", "--scratch-capacity", "16MiB", env={})
    yield lambda block: re.sub(r"s3://(lake|my-bucket)/", url, re.sub(r"grpc://[\w.]+:50051", server.uri, block))
    server.stop()


def run_alone(program, folder, **env):
    done = subprocess.run([sys.executable, "-c", program], env=os.environ | env, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4_000:]
    # A result that cannot be read prints its error in place of its rows.
    assert not re.search(rf"^({'|'.join(flightcache.__all__)}): ", done.stdout, re.MULTILINE), done.stdout


@pytest.mark.parametrize("number", range(len(OTHERS)))
def test_an_example(localised, tmp_path, monkeypatch, number):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(servers.BIN), prepend=os.pathsep)
    try:
        run_alone(localised(OTHERS[number]), tmp_path)
    finally:
        for server in flightcache.servers():
            server.stop()


@pytest.mark.parametrize("name", [*FARES, "spark"])
def test_an_example_for_a_large_package_defines_its_names(name):
    """Only the long tests below install these packages."""
    program = SPARK if name == "spark" else SHARDS + LOADERS[name]
    command = [sys.executable, "-m", "ruff", "check", "--isolated", "--no-cache", "--select", "F821", "-"]
    done = subprocess.run(command, input=program, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("module", FARES)
def test_an_example_for_a_data_loader(localised, run, module):  # noqa: F811
    start = START_RAY if module == "ray" else ""
    check = f"{'import torch' if module == 'datasets' else ''}\nassert sorted({FARES[module]}) == list(range({ROWS}))"
    run("\n".join([start, localised(SHARDS), LOADERS[module], check]))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(not shutil.which("java"), reason="Spark needs Java")
def test_the_example_for_spark(localised, tmp_path):
    packages = tmp_path / "packages"
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", packages, "-r", ROOT / "ci/requirements-spark.txt"], check=True)
    options = "--master local[1] --conf spark.driver.host=127.0.0.1 --conf spark.ui.enabled=false pyspark-shell"
    path = os.pathsep.join([str(packages), *sys.path])
    run_alone(localised(SPARK), tmp_path, PYTHONPATH=path, PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1", PYSPARK_SUBMIT_ARGS=options)
