"""How pip builds the package from a checkout or a git URL. `ci/release` builds what is published.

The module is optimised, with one exception. A checkout that was already built with the profile `dev`, as by `cargo quickstart`, shares
those libraries, which takes a minute instead of an hour. That package says so in its version, which pip prints: `0.1.0+unoptimised`.
`pip install --config-settings profile=release` or `profile=dev` makes the choice explicit.
"""

import email
import json
import pathlib
import shutil
import subprocess
import sys
import tempfile
import zipfile

import maturin
from wheel.wheelfile import WheelFile

PROJECT = pathlib.Path(__file__).resolve().parent
# What cargo builds for each profile. In `dev` it is the whole workspace: a single package has other features, and would compile DataFusion again.
SELECTION = {"dev": ["--workspace"], "release": ["--package", "flightcache-python"]}
UNOPTIMISED = "+unoptimised"


def has_dev_build() -> bool:
    """Whether the target folder holds a dev build of this checkout. Other checkouts may share the folder."""
    command = ["cargo", "metadata", "--no-deps", "--format-version=1"]
    metadata = json.loads(subprocess.run(command, cwd=PROJECT.parent, check=True, stdout=subprocess.PIPE).stdout)
    # Beside each artifact, cargo lists its sources by their absolute paths, in the syntax of make. Every program and the module use the client.
    client = " " + str(PROJECT.parent / "client/src/lib.rs").replace(" ", "\\ ")
    lists = pathlib.Path(metadata["target_directory"], "debug").glob("*.d")
    return any(client in sources.read_text(errors="replace") for sources in lists)


def choose_profile(config_settings: dict[str, str] | None) -> str:
    profile = (config_settings or {}).get("profile")
    if profile is None:
        return "dev" if has_dev_build() else "release"
    # pip passes a list if the setting is given twice.
    if not isinstance(profile, str) or profile not in SELECTION:
        raise SystemExit(f"--config-settings profile={profile}: the profile must be dev or release")
    return profile


def build_module(profile: str):
    command = ["cargo", "build", "--locked", "--profile", profile, *SELECTION[profile], "--lib", "--message-format=json-render-diagnostics"]
    messages = subprocess.run(command, cwd=PROJECT.parent, check=True, stdout=subprocess.PIPE).stdout.splitlines()
    artifacts = (message for message in map(json.loads, messages) if message["reason"] == "compiler-artifact")
    return next(artifact["filenames"][0] for artifact in artifacts if artifact["target"]["name"] == "_native")


def mark_unoptimised(dist_info: pathlib.Path) -> None:
    """Adds a local label (PEP 440) to the version. Requirements such as `flightcache==0.1.0` still match it."""
    version = dist_info.stem.removeprefix("flightcache-")
    metadata = dist_info / "METADATA"
    metadata.write_bytes(metadata.read_bytes().replace(f"\nVersion: {version}".encode(), f"\nVersion: {version}{UNOPTIMISED}".encode(), 1))
    dist_info.rename(dist_info.with_stem(dist_info.stem + UNOPTIMISED))


def pack_uncompressed(files: str, wheel_directory: str) -> str:
    """Writes a wheel without compression, and returns its name. Compressing a dev build would take most of the time of its installation."""
    [dist_info] = pathlib.Path(files).glob("*.dist-info")
    name = f"{dist_info.stem}-{email.message_from_bytes((dist_info / 'WHEEL').read_bytes())['Tag']}.whl"
    with WheelFile(pathlib.Path(wheel_directory, name), "w", zipfile.ZIP_STORED) as wheel:
        wheel.write_files(files)
    return name


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    profile = choose_profile(config_settings)
    with tempfile.TemporaryDirectory() as files, tempfile.TemporaryDirectory() as packed:
        package = pathlib.Path(files, "flightcache")
        shutil.copytree(PROJECT / "flightcache", package, ignore=shutil.ignore_patterns("__pycache__"))
        subprocess.run(["strip", *(["-x"] if sys.platform == "darwin" else []), "-o", package / "_native.abi3.so", build_module(profile)], check=True)
        dist_info = pathlib.Path(files, maturin.prepare_metadata_for_build_wheel(files))
        if profile == "dev":
            mark_unoptimised(dist_info)
            return pack_uncompressed(files, wheel_directory)
        subprocess.run([sys.executable, "-m", "wheel", "pack", "--dest-dir", packed, files], check=True)
        [wheel] = pathlib.Path(packed).iterdir()
        shutil.copy(wheel, wheel_directory)
        return wheel.name
