"""What every build has, checked on the dev build. `test_install.py` checks the optimised ones."""

import importlib.util
import os
import subprocess
import sys
import tomllib

import pytest
from conftest import BIN, ROOT
from programs import ALLOCATOR_SETTINGS, PROGRAMS, allocator_settings, is_dev_build


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_allocator_has_its_settings(program):
    assert allocator_settings(BIN / program) == ALLOCATOR_SETTINGS


def test_the_environment_overrides_one_setting_of_the_allocator():
    assert allocator_settings(BIN / "flightcache", "dirty_decay_ms:100,") == {**ALLOCATOR_SETTINGS, "dirty_decay_ms": 100}


@pytest.mark.parametrize("name", [*PROGRAMS, "lib_native.so"])
def test_a_dev_build_is_recognised(name):
    assert is_dev_build(BIN / name)


@pytest.fixture
def backend(tmp_path, monkeypatch):
    """pip's build backend, with an empty target folder."""
    monkeypatch.setenv("CARGO_TARGET_DIR", str(tmp_path / "target"))
    spec = importlib.util.spec_from_file_location("build_backend", ROOT / "python/build_backend.py")
    backend = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(backend)
    return backend


def small_checkout(root):
    """A workspace that cargo builds in a moment. Returns the folder of its Python package."""
    (root / "client/src").mkdir(parents=True)
    (root / "client/src/lib.rs").touch()
    (root / "client/Cargo.toml").write_text('[package]\nname = "flightcache"\nedition = "2024"\n')
    (root / "Cargo.toml").write_text('[workspace]\nresolver = "3"\nmembers = ["client"]\n')
    return root / "python"


@pytest.mark.slow
@pytest.mark.seconds(2)
def test_pip_optimises_unless_the_same_checkout_has_a_dev_build(backend, tmp_path):
    built = small_checkout(tmp_path / "a checkout")
    other = small_checkout(tmp_path / "checkout")
    backend.PROJECT = built
    assert backend.choose_profile(None) == "release"
    subprocess.run(["cargo", "build", "--quiet", "--offline"], cwd=built.parent, check=True)
    assert backend.choose_profile(None) == backend.choose_profile({}) == "dev"
    assert backend.choose_profile({"profile": "release"}) == "release"
    # It shares the target folder.
    backend.PROJECT = other
    assert backend.choose_profile(None) == "release"
    assert backend.choose_profile({"profile": "dev"}) == "dev"


@pytest.mark.parametrize("profile", ["fast", "", ["dev", "release"]])
def test_pip_refuses_an_unknown_profile(backend, profile):
    with pytest.raises(SystemExit, match="must be dev or release"):
        backend.choose_profile({"profile": profile})


@pytest.mark.parametrize(("profile", "label"), [("dev", "+unoptimised"), ("release", "")])
@pytest.mark.slow
@pytest.mark.seconds(6)
def test_the_version_says_whether_the_package_is_unoptimised(backend, tmp_path, monkeypatch, profile, label):
    module = tmp_path / "module.so"
    subprocess.run(["cc", "-shared", "-x", "c", "-", "-o", module], input=b"int native;", check=True)
    monkeypatch.setattr(backend, "build_module", {profile: module}.get)
    monkeypatch.chdir(backend.PROJECT)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    wheel = backend.build_wheel(tmp_path, {"profile": profile})
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--no-deps", "--target", tmp_path / "site", tmp_path / wheel]
    printed = subprocess.run(pip, capture_output=True, text=True, check=True).stdout
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert f"Successfully installed flightcache-{version}{label}\n" in printed
