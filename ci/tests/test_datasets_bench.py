"""`flightcache-bench datasets`, on so little that only its sizes mean anything."""

import json
import os
import subprocess

import pytest
from conftest import BIN
from pyarrow import fs


def measure(s3, directory, parts):
    """The figures of each part, by side and column. The run has to leave the store as it was."""
    s3.put("datasets-bench/put.parquet", b"kept")
    sizes = ["--rows", "20000", "--large-size", "2MB", "--small-datasets", "2", "--rounds", "1", "--redundancy", "2+1"]
    command = [BIN / "flightcache-bench", "datasets", "--store", "s3://lake/datasets-bench/", "--parts", parts, *sizes, "--json", "figures.json"]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | s3.env, cwd=directory)
    assert done.returncode == 0, done.stdout + done.stderr
    left = s3.fs.get_file_info(fs.FileSelector("lake/datasets-bench", recursive=True))
    assert [file.base_name for file in left if file.is_file] == ["put.parquet"]
    return [
        {side["name"]: dict(zip(section["columns"], side["rounds"][0], strict=True)) for side in section["sides"]}
        for section in json.loads((directory / "figures.json").read_text())["sections"]
    ]


@pytest.mark.slow
@pytest.mark.seconds(30)
def test_healthy_servers(s3, tmp_path):
    storage, put, small, memory, codes = measure(s3, tmp_path, "storage,put,small,memory,codes")
    assert 0.49 < storage["10000 rows, 2+1"]["shards / 3 copies"] <= 0.52
    [theirs] = [side for name, side in put.items() if "pyarrow" in name]
    assert 0.8 < put["store"]["Parquet MB"] / theirs["Parquet MB"] < 1.25
    assert memory["store"]["Parquet MB"] >= 2 and memory["scratch"]["Parquet MB"] >= 2
    assert len(small) == 6 and codes


@pytest.mark.slow
@pytest.mark.seconds(40)
def test_killed_nodes(s3, tmp_path):
    degraded, repair = measure(s3, tmp_path, "degraded,repair")
    assert degraded["2+1"]["just killed ms"] > 0 and repair["2+1"]["lost MB"] > 0
