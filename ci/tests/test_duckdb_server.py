"""The dashboard benchmark compares Flightcache with DuckDB's server, and draws the README's chart."""

import json
import os
import subprocess
import xml.etree.ElementTree as ET

import pytest
from conftest import BIN, installed


@pytest.mark.slow
@pytest.mark.seconds(15)
def test_the_server_of_duckdb_has_our_results_for_several_viewers(tmp_path):
    small = ["--rows", "40000", "--refreshes", "1", "--viewers", "6", "--phases", "one-viewer,viewers", "--latency", "0s", "--freshness", "always"]
    outputs = ["--json", tmp_path / "run.json", "--chart", tmp_path / "run.svg"]
    sides = ["--sides", "reuse-on,duckdb-server", "--server-program", BIN / "flightcache-server"]
    environment = os.environ | {"PYTHONPATH": str(installed("quack"))}
    run = subprocess.run([BIN / "flightcache-bench", "dashboard", *small, *outputs, *sides], capture_output=True, text=True, env=environment, check=False)
    assert run.returncode == 0 and "every side had the same results" in run.stdout, run.stderr[-3000:]
    viewers = json.loads((tmp_path / "run.json").read_text())["dashboard"]["phases"][1]["sides"]
    assert [side["name"] for side in viewers][1:] == ["DuckDB's server"], run.stdout
    assert all(max(side["panels_ms"]) <= side["p99_ms"] and side["peak_memory_bytes"] > 10 << 20 for side in viewers)
    labels = [text.text for text in ET.parse(tmp_path / "run.svg").findall(".//{*}text")]
    assert "A refresh: 6 viewers" in labels and labels.count("DuckDB's server") == 2
