"""The examples and the commands of the pages, as they stand there, over a small table of trips, and README.md over what the quickstart serves."""

import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig

import numpy as np
import pyarrow as pa
import pytest
from conftest import ROOT, parquet, servers

TRIPS = "s3://lake/trips/"

@pytest.fixture(scope="module")
def trips(s3):
    rng = np.random.default_rng(3)
    for year in (2023, 2024):
        fare = rng.gamma(2.0, 12.0, 5_000).round(2) + 1
        s3.put(f"trips/{year}-01.parquet", parquet(pa.table({
            "payer": pa.array(rng.choice(["card", "cash", "voucher"], 5_000)),
            "fare": fare,
            "tip": (fare * rng.random(5_000) / 4).round(2),
        }), row_group_size=1_000))
    return TRIPS

@pytest.mark.parametrize("name, shows", [
    ("notebook", ["5000 rows", "30 chunks loaded", "in fares", "voucher", "not found:", "hits"]),
    ("with_polars", ["voucher", "shape: (3, 3)"]),
    ("with_duckdb", ["voucher", "tip"]),
    ("with_adbc", ["voucher", "trips"]),
])
def test_example(server, trips, name, shows):
    server.act("evict", {"url": trips})
    done = subprocess.run([sys.executable, ROOT / f"examples/{name}.py", server.uri, trips], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert all(shown in done.stdout for shown in shows), done.stdout

@pytest.mark.parametrize("page", ["python/README.md", "docs/guides/query.md"])
def test_pages(server, trips, page):
    blocks = [block for block in re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL) if "grpc://127.0.0.1:50051" in block]
    assert blocks
    for block in blocks:
        done = subprocess.run([sys.executable, "-c", block.replace("grpc://127.0.0.1:50051", server.uri)], capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr

class Newcomer:
    """Runs commands in a folder of their own. What they would build is there already."""

    def __init__(self, folder, env):
        self.folder, self.ran, self.started = folder, {}, []
        for name in ("examples", "python"):
            (folder / name).symlink_to(ROOT / name)
        # There pip finds the other packages that it is asked for. They are built for this Python, whichever the system prefers.
        path = f"{servers.BIN}:{sys.base_prefix}/bin:{os.environ['PATH']}"
        self.env = {**os.environ, **env, "PATH": path, "PYTHONPATH": sysconfig.get_path("purelib")}

    def words(self, command):
        command = servers.built(command)
        assert "cargo " not in command, command
        return ["bash", "-euo", "pipefail", "-c", command]

    def run(self, command):
        """Runs a command, unless it ran before."""
        if command not in self.ran:
            done = subprocess.run(self.words(command), env=self.env, cwd=self.folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=240)
            assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
            self.ran[command] = done.stdout

    def start(self, command, last):
        """Starts a command that goes on, and returns what it prints until then."""
        self.started.append(subprocess.Popen(self.words(f"exec {command}"), env=self.env, cwd=self.folder, stdout=subprocess.PIPE, text=True))
        printed = ""
        while last not in printed:
            line = self.started[-1].stdout.readline()
            assert line, f"{command}\n{printed}"
            printed += line
        return printed

    def press_ctrl_c(self):
        self.started[-1].send_signal(signal.SIGINT)
        assert self.started[-1].wait(timeout=60) == 0

@pytest.fixture
def newcomer(s3, tmp_path):
    newcomer = Newcomer(tmp_path, s3.env)
    yield newcomer
    for process in newcomer.started:
        process.kill()
        process.wait()

def is_installed(command):
    return command.split()[0] not in ("psql", "curl") or shutil.which(command.split()[0])

def test_the_readme(newcomer, trips):
    """Runs the quickstart, what it proposes, and the examples of README.md. The two commands for a bucket come last, on the same port."""
    printed = newcomer.start("cargo quickstart --speed 200", "Ctrl-C ends it.")
    # The usual ports may be taken.
    address = re.search(r"grpc://(\S+)", printed)[1]
    newcomer.env |= {"FLIGHTCACHE_SERVER": f"grpc://{address}", "FLIGHTCACHE_LISTEN": address, "FLIGHTCACHE_ADMIN": "127.0.0.1:0"}
    proposed = re.findall(r"^  (\S.*)", printed, re.MULTILINE)
    assert len(proposed) >= 5
    for command in filter(is_installed, proposed):
        newcomer.run(command)

    page = (ROOT / "README.md").read_text().replace("127.0.0.1:50051", address).replace("my-bucket", "lake").replace(":5432", ":0")
    for port, scheme in [(50052, "http"), (50054, "postgresql")]:
        page = page.replace(f"127.0.0.1:{port}", re.search(f"{scheme}://([^/]+)", printed)[1])
    serve, query, quickstart, *examples = re.findall(r"```(sh|python)\n(.*?)```", page, re.DOTALL)
    assert quickstart == ("sh", "cargo quickstart\n")
    for language, block in [*examples, serve, query]:
        if language == "python":
            (newcomer.folder / "lines.py").write_text(block)
            newcomer.run(".venv/bin/python lines.py")
        elif " serve " in block:
            newcomer.press_ctrl_c()
            newcomer.start(block, "ready")
        else:
            for command in filter(is_installed, block.splitlines()):
                newcomer.run(command)
    newcomer.press_ctrl_c()
    *of_quickstart, of_bucket = newcomer.ran.values()
    # Values, not names of columns: by SQL, the package and Rust.
    assert all(text in "".join(of_quickstart) for text in ("REG AIR", "Brand#", "goldenrod")) and "10000" in of_bucket, newcomer.ran

def test_the_commands_of_the_guide_on_queries(newcomer, server, trips):
    newcomer.env |= {"FLIGHTCACHE_SERVER": server.uri, "HOME": str(newcomer.folder)}
    newcomer.run(f"flightcache sql \"CREATE OR REPLACE EXTERNAL TABLE trips STORED AS PARQUET LOCATION '{trips}'\"")
    (newcomer.folder / "report.sql").write_text("SELECT count(*) FROM trips;")
    page = (ROOT / "docs/guides/query.md").read_text().replace("2024.parquet", "2024-01.parquet")
    for block in re.findall(r"```sh\n(.*?)```", page, re.DOTALL):
        newcomer.run(block)
    assert all((newcomer.folder / name).exists() for name in ("copy.csv", "copy.parquet"))
