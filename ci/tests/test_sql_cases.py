"""The files of sql/pipeline/cases hold for their references, and for real servers."""

import os
import subprocess

import pytest
from beside_postgres import program
from conftest import BIN, ROOT

CRATE = ROOT / "sql/pipeline"
FILES = sorted(str(path.relative_to(CRATE / "cases")) for path in CRATE.glob("cases/**/*.slt"))
# Parquet can hold all tables of these folders.
OVER_FILES = [file for file in FILES if file.startswith(("functions/", "plans/", "session_zones/", "subqueries/"))]

pytestmark = pytest.mark.slow


def run(engine, file):
    """Cargo names a test program with a hash, and keeps those of earlier builds."""
    runner = max((path for path in BIN.glob("build/flightcache-pipeline/*/out/cases-*") if not path.suffix), key=os.path.getmtime)
    env = {name: value for name, value in os.environ.items() if name != "SQL_RECORD"} | {"SQL_ENGINE": engine}
    result = subprocess.run([runner, "--exact", file], cwd=CRATE, env=env, capture_output=True, text=True)
    assert result.returncode == 0 and " 1 passed" in result.stdout, result.stdout + result.stderr


@pytest.mark.seconds(3)
@pytest.mark.parametrize("file", FILES)
def test_the_reference_has_the_recorded_rows(file):
    if file.startswith("postgres/"):
        program("initdb")
    run("reference", file)


@pytest.mark.seconds(5)
@pytest.mark.parametrize("file", FILES)
def test_a_server_has_them(file):
    run("server", file)


@pytest.mark.seconds(10)
@pytest.mark.parametrize("file", OVER_FILES)
def test_three_nodes_have_them_over_files(file):
    run("cluster", file)
