"""How pip builds the package from a checkout.

The module is built as part of the workspace, so it shares all libraries with `cargo quickstart` and the tests. maturin would build it alone,
with other features, and compile DataFusion once more. `ci/release` builds what is published.
"""

import json
import pathlib
import shutil
import subprocess
import sys
import tempfile

import maturin

PROJECT = pathlib.Path(__file__).resolve().parent


def build_module():
    command = ["cargo", "build", "--locked", "--workspace", "--lib", "--message-format=json-render-diagnostics"]
    messages = subprocess.run(command, cwd=PROJECT.parent, check=True, stdout=subprocess.PIPE).stdout.splitlines()
    artifacts = (message for message in map(json.loads, messages) if message["reason"] == "compiler-artifact")
    return next(artifact["filenames"][0] for artifact in artifacts if artifact["target"]["name"] == "_native")


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    with tempfile.TemporaryDirectory() as files, tempfile.TemporaryDirectory() as packed:
        package = pathlib.Path(files, "flightcache")
        shutil.copytree(PROJECT / "flightcache", package, ignore=shutil.ignore_patterns("__pycache__"))
        subprocess.run(["strip", "-o", package / "_native.abi3.so", build_module()], check=True)
        maturin.prepare_metadata_for_build_wheel(files)
        subprocess.run([sys.executable, "-m", "wheel", "pack", "--dest-dir", packed, files], check=True)
        [wheel] = pathlib.Path(packed).iterdir()
        shutil.copy(wheel, wheel_directory)
        return wheel.name
