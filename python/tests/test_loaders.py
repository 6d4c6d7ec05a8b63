"""The examples for data loaders, as they stand in the package's README."""

import hashlib
import os
import pathlib
import re
import subprocess
import sys

import flightcache
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.long]

ROWS = 5_000
# Each example, by the module that it imports, and how its fares are had.
FARES = {
    "torch": "torch.cat(list(loader)).tolist()",
    "datasets": "[row['fare'] for row in torch.utils.data.DataLoader(trips, batch_size=None, num_workers=2, multiprocessing_context='fork')]",
    "dask.dataframe": "trips['fare'].compute(scheduler='processes').tolist()",
    "ray": "[row['fare'] for row in trips.take_all()]",
}
# Ray stays on loopback, and tells nobody.
START_RAY = "import ray; ray.init(num_cpus=2, include_dashboard=False, _node_ip_address='127.0.0.1', object_store_memory=200 << 20)"
OFFLINE = {"HF_HUB_OFFLINE": "1", "RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
OFFLINE |= {"http_proxy": "http://127.0.0.1:9", "https_proxy": "http://127.0.0.1:9", "no_proxy": "127.0.0.1,localhost"}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Runs a program in an environment that has the loaders, and this build of the package."""
    requirements = ROOT / "ci/requirements-loaders.txt"
    prefix = pathlib.Path(os.environ["FLIGHTCACHE_VENV"]).parent / f"tools/loaders-{hashlib.sha256(requirements.read_bytes()).hexdigest()[:12]}"
    if not (prefix / "complete").exists():
        subprocess.run([sys.executable, "-m", "venv", prefix], check=True)
        subprocess.run([prefix / "bin/python", "-m", "pip", "install", "--quiet", "-r", requirements], check=True)
        (prefix / "complete").touch()
    folder = tmp_path_factory.mktemp("loaders")
    (folder / "flightcache").symlink_to(pathlib.Path(flightcache.__file__).parent)
    # Without this file in its home, Ray asks the clouds' metadata services, even if it reports nothing.
    (folder / "ray_bootstrap_config.yaml").write_text("provider: {type: local}")

    def run(program):
        env = os.environ | OFFLINE | {"PYTHONPATH": str(folder), "HOME": str(folder), "HF_HOME": str(folder / "hf")}
        done = subprocess.run([prefix / "bin/python", "-c", program], env=env, cwd=folder, capture_output=True, text=True, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, done.stderr[-4_000:]

    return run


@pytest.fixture
def example(server, files):
    """The README's example for a module, after the lines that give it its shards."""
    pq.write_table(pa.table({"fare": pa.array(range(ROWS), pa.float64())}), files / "fares.parquet", row_group_size=700)
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "python/README.md").read_text(), re.DOTALL)
    return lambda module: f"""
import flightcache, pyarrow, torch
{START_RAY if module == "ray" else ""}
shards = flightcache.connect("{server.uri}").shards("file://{files}/fares.parquet", 4, columns=["fare"], seed=1, batch_rows=256)
{next(block for block in blocks if block.startswith(f"import {module}"))}
"""


@pytest.mark.parametrize("module", FARES)
def test_an_example_has_each_row_once(run, example, module):
    run(f"{example(module)}assert sorted({FARES[module]}) == list(range({ROWS}))")


def test_a_stateful_loader_resumes(run, example):
    run(f"""{example("torch")}
from torchdata.stateful_dataloader import StatefulDataLoader
first, second = (StatefulDataLoader(Fares(), batch_size=None, num_workers=4, multiprocessing_context="fork") for _ in range(2))
seen = [batch for _, batch in zip(range(7), first)]
second.load_state_dict(first.state_dict())
assert torch.equal(torch.cat(seen + list(second)), torch.cat(list(loader)))
assert len(torch.cat(list(second))) == {ROWS}
""")


def test_hugging_face_reuses_no_stale_rows(run, server, files):
    run(f"""
import datasets, flightcache, pyarrow, pyarrow.parquet

def rows(source):
    yield from pyarrow.table(source.scanner() if hasattr(source, "scanner") else source).to_pylist()

cache, url = flightcache.connect("{server.uri}"), "file://{files}/changing.parquet"
for n in (1, 2):
    pyarrow.parquet.write_table(pyarrow.table({{"n": [n] * n}}), "{files}/changing.parquet")
    for source in (cache.dataset(url), cache.scan(url), cache.shards(url, 1)[0]):
        assert list(datasets.Dataset.from_generator(rows, gen_kwargs={{"source": source}})["n"]) == [n] * n
""")
