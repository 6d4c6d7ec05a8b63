"""`flightcache-bench sql` measures the CPU time of each node, and estimates the time on many cores."""

import json
import pathlib
import subprocess
import sys
from typing import Any

import pyarrow.parquet as pq
import pytest
from conftest import BIN, ROOT

pytestmark = [pytest.mark.slow, pytest.mark.seconds(10)]

# One thread computes for 200 ms of CPU time, and then four threads for 200 ms each. Hashing releases the interpreter's lock.
WORKLOAD = """
import hashlib, threading, time
data, started = bytes(8 << 20), threading.Event()
def compute():
    end = time.thread_time() + 0.2
    while time.thread_time() < end:
        hashlib.md5(data)
threads = [threading.Thread(target=lambda: started.wait() and compute()) for _ in range(4)]
for thread in threads:
    thread.start()
input("ready\\n")
compute()
started.set()
for thread in threads:
    thread.join()
input("done\\n")
"""


def exchange(process: subprocess.Popen[str], message: object = None) -> str:
    print(json.dumps(message), file=process.stdin, flush=True)
    return process.stdout.readline()


@pytest.mark.parametrize(
    ("cores", "skips_main_thread", "cpu_ms", "gain"),
    [(None, False, 1000, None), (2, False, 1000, 5 / 3), (5, False, 1000, 2.5), (5, True, 800, 4)],
)
def test_the_probe_follows_amdahls_law(cores: int | None, skips_main_thread: bool, cpu_ms: int, gain: float | None) -> None:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    script = ROOT / "benches/src/commands/sql/scaling/probe.py"
    with subprocess.Popen([sys.executable, "-c", WORKLOAD], **pipes) as work, subprocess.Popen([sys.executable, script], **pipes) as probe:
        work.stdout.readline()
        exchange(probe, {"pids": [work.pid], "cores": cores, "skips_main_thread": skips_main_thread})
        exchange(work)
        measured = json.loads(exchange(probe))
        exchange(work)
    assert measured["node_cpu_ms"] == [pytest.approx(cpu_ms, rel=0.2)]
    if gain:
        assert measured["node_cpu_ms"][0] / measured["estimated_ms"] == pytest.approx(gain, rel=0.25)


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    directory = tmp_path_factory.mktemp("h2o")
    subprocess.run([BIN / "flightcache-bench", "generate", directory, "--suite", "h2o", "--rows", "15000", "--row-group-rows", "100"], check=True)
    assert max(pq.read_metadata(file).num_row_groups for file in directory.rglob("*.parquet")) == 150
    return directory


def measure(data: pathlib.Path, report: pathlib.Path, *flags: str) -> dict[str, Any]:
    """Returns each side's measurements of one query."""
    sides = ("--reference", "duckdb-files", "--doors", "duckdb-files", "--server-program", f"ours={BIN / 'flightcache-server'}")
    run = ("--suite", "h2o", "--data", data, "--queries", "2", "--rounds", "1", "--latency", "0s", "--json", report)
    subprocess.run([BIN / "flightcache-bench", "sql", *sides, *run, *flags], check=True)
    return {side["name"]: side["queries"][0].get("scaling") for side in json.loads(report.read_text())["sql"][0]["sides"]}


def test_each_node_is_measured(data: pathlib.Path, tmp_path: pathlib.Path) -> None:
    sides = measure(data, tmp_path / "report.json", "--nodes", "1,3", "--sql-one-node", "1B")
    assert [[ms > 0 for ms in sides[name]["node_cpu_ms"]] for name in ("ours, 1 node", "ours, 3 nodes")] == [[True], [True] * 3]


def test_both_engines_get_an_estimate(data: pathlib.Path, tmp_path: pathlib.Path) -> None:
    sides = measure(data, tmp_path / "report.json", "--estimate-cores", "4")
    assert [1 < side["node_cpu_ms"][0] / side["estimated_ms"] <= 4 for side in sides.values()] == [True, True], sides
