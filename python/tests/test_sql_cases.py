"""The files of sql/pipeline/cases hold for `cache.sql`, which has no dialect of PostgreSQL."""

import os
import subprocess

import pytest
from conftest import ROOT, servers

CRATE = ROOT / "sql/pipeline"
FILES = sorted(str(path.relative_to(CRATE / "cases")) for path in CRATE.glob("cases/**/*.slt") if path.parent.name != "postgres")


@pytest.mark.quick("plans/sorts.slt")
@pytest.mark.seconds(6)
@pytest.mark.parametrize("file", FILES)
def test_the_package_has_the_recorded_rows(file):
    runner = max((path for path in servers.BIN.glob("build/flightcache-pipeline/*/out/cases-*") if not path.suffix), key=os.path.getmtime)
    result = subprocess.run([runner, "--exact", file], cwd=CRATE, env=os.environ | {"SQL_ENGINE": "python"}, capture_output=True, text=True)
    assert result.returncode == 0 and " 1 passed" in result.stdout, result.stdout + result.stderr
