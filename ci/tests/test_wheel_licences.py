"""Each way to build the client's wheel packs LICENSE and NOTICE."""

import os
import pathlib
import subprocess
import sys
import zipfile

import pytest
from conftest import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.seconds(6)]

BACKEND = "import sys, build_backend as b; b.build_module = lambda _: sys.argv[1]; b.build_wheel(sys.argv[2], {'profile': 'dev'})"


@pytest.mark.parametrize("builder", ["pip", "release"])
def test_the_wheel_has_the_licence_files(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, builder: str) -> None:
    module = tmp_path / "module.so"
    subprocess.run(["cc", "-shared", "-x", "c", "-", "-o", module], input=b"int native;", check=True)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    arguments = ["-c", BACKEND, str(module)] if builder == "pip" else ["../ci/wheels", str(module), str(module), "macosx_11_0_arm64"]
    subprocess.run([sys.executable, *arguments, tmp_path], cwd=ROOT / "python", check=True)
    [wheel] = tmp_path.glob("flightcache-*.whl")
    [info] = (folder for folder in zipfile.Path(wheel).iterdir() if folder.name.endswith(".dist-info"))
    for name in ("LICENSE", "NOTICE"):
        assert (info / "licenses" / name).read_bytes() == (ROOT / name).read_bytes()
        assert f"\nLicense-File: {name}\n" in (info / "METADATA").read_text()
