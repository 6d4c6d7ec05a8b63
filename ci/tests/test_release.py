"""What a release consists of. `ci/release` builds the programs; here small ones in C take their place."""

import hashlib
import os
import pathlib
import platform
import shutil
import subprocess
import tarfile
import tomllib
import zipfile

import pytest
import yaml

ROOT = pathlib.Path(__file__).parents[2]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
NAME = f"flightcache-{VERSION}-{platform.machine()}"
# `flightcache man FOLDER` writes a page.
PROGRAM = f'''
#include <stdio.h>
#include <unistd.h>
int main(int count, char **words) {{
  if (count == 3 && chdir(words[2]) == 0) fclose(fopen("flightcache.1", "w"));
  puts("flightcache {VERSION} (0123abcde)");
}}
'''


def compile_c(path, source, *flags):
    subprocess.run(["cc", "-g", *flags, "-x", "c", "-", "-o", path], input=source, text=True, check=True)


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """Like a target folder. Static programs need no version of glibc."""
    built = tmp_path_factory.mktemp("built")
    compile_c(built / "flightcache", PROGRAM, "-static")
    for program in ("flightcache-server", "flightcache-bench"):
        shutil.copy(built / "flightcache", built / program)
    compile_c(built / "lib_native.so", "int native(void) { return 1; }", "-shared", "-nostdlib")
    return built


def package(built, to, umask=0o022):
    env = {**os.environ, "SOURCE_DATE_EPOCH": "1700000000"}
    return subprocess.run([ROOT / "ci/package", built, to], env=env, umask=umask, capture_output=True, text=True)


@pytest.fixture(scope="module")
def packed(built, tmp_path_factory):
    to = tmp_path_factory.mktemp("release") / "dist"
    done = package(built, to)
    assert done.returncode == 0, done.stderr
    return to


def test_files_and_checksums(packed):
    wheel = f"flightcache-{VERSION}-cp314-abi3-manylinux_2_28_{platform.machine()}.whl"
    program = f"flightcache_server-{VERSION}-py3-none-manylinux_2_28_{platform.machine()}.whl"
    published = {f"{NAME}-linux.tar.gz", f"{NAME}-linux-debug.tar.gz", f"{NAME}-image.tar.gz", wheel, program, f"flightcache-{VERSION}.tgz"}
    assert {path.name for path in packed.iterdir()} == published | {"SHA256SUMS", "NOTES.md"}
    sums = dict(reversed(line.split()) for line in (packed / "SHA256SUMS").read_text().splitlines())
    assert sums == {name: hashlib.sha256((packed / name).read_bytes()).hexdigest() for name in published}
    assert zipfile.ZipFile(packed / program).getinfo(f"flightcache_server-{VERSION}.data/scripts/flightcache").external_attr >> 16 & 0o111
    assert {"flightcache/__init__.py", "flightcache/py.typed", "flightcache/_native.abi3.so"} < set(zipfile.ZipFile(packed / wheel).namelist())
    with tarfile.open(packed / f"{NAME}-image.tar.gz") as context:
        assert context.getnames() == ["Dockerfile", "flightcache", "flightcache-server"]
    with tarfile.open(packed / f"{NAME}-linux.tar.gz") as programs:
        assert f"{NAME}-linux/man/man1/flightcache.1" in programs.getnames()


def test_the_chart_has_the_version():
    chart = yaml.safe_load((ROOT / "deploy/helm/flightcache/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION


def test_line_tables_lie_beside_stripped_programs(packed, tmp_path):
    for archive in (f"{NAME}-linux.tar.gz", f"{NAME}-linux-debug.tar.gz"):
        with tarfile.open(packed / archive) as files:
            files.extractall(tmp_path, filter="data")
    program = tmp_path / f"{NAME}-linux/flightcache"
    debug = program.with_name("flightcache.debug")
    assert subprocess.run([program], capture_output=True, text=True).stdout == f"flightcache {VERSION} (0123abcde)\n"
    assert b".debug_line" in debug.read_bytes()
    assert b".debug_line" not in program.read_bytes() and b".symtab" not in program.read_bytes()
    assert debug.name.encode() in program.read_bytes()


@pytest.mark.slow
@pytest.mark.seconds(9)
def test_the_same_programs_make_the_same_bytes(built, packed, tmp_path):
    # Copies are newer, and readable by their owner only.
    shutil.copytree(built, tmp_path / "copies", copy_function=shutil.copyfile)
    for program in (tmp_path / "copies").iterdir():
        program.chmod(0o700)
    done = package(tmp_path / "copies", tmp_path / "dist", umask=0o077)
    assert done.returncode == 0, done.stderr
    contents = lambda folder: {path.name: path.read_bytes() for path in folder.iterdir()}
    assert contents(tmp_path / "dist") == contents(packed)


def test_programs_that_need_a_newer_glibc_are_refused(built, tmp_path):
    shutil.copytree(built, tmp_path / "built")
    # Any program that was linked against glibc 2.34 or newer needs its `__libc_start_main`.
    compile_c(tmp_path / "built/flightcache-server", PROGRAM)
    done = package(tmp_path / "built", tmp_path / "dist")
    assert done.returncode == 1
    assert "flightcache-server needs GLIBC_2." in done.stderr and "newer than 2.28" in done.stderr
    assert not (tmp_path / "dist").exists()


@pytest.mark.parametrize("changelog, notes", [
    ("# Changelog\n\n## Unreleased\n\n- New.\n", "- New.\n"),
    ("# Changelog\n\n## Unreleased\n\n- Newer.\n\n## 1.2.0 (2026-01-01)\n\n- New.\n\n  More.\n\n## 1.1.0\n\n- Old.\n", "- New.\n\n  More.\n"),
    ("# Changelog\n\n## 1.1.0\n\n- Old.\n", None),
    ("# Changelog\n\n## 1.2.0\n\n## Unreleased\n\n- Newer.\n", None),
])
def test_notes(tmp_path, changelog, notes):
    (tmp_path / "ci").mkdir()
    shutil.copy(ROOT / "ci/notes", tmp_path / "ci")
    (tmp_path / "Cargo.toml").write_text('[workspace.package]\nversion = "1.2.0"\nrust-version = "1.94"\n')
    (tmp_path / "CHANGELOG.md").write_text(changelog)
    done = subprocess.run([tmp_path / "ci/notes"], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == ((0, notes) if notes else (1, "")), done.stderr


@pytest.mark.parametrize("heading", ["1.2.0", "1.2.0 (COMMIT)"])
def test_the_upgrade_is_tested_from_the_last_release(tmp_path, heading):
    """Shell scripts stand in for cargo and ci/test. The released "program" is a file that names its release."""
    repository = tmp_path / "repository"
    (repository / "ci").mkdir(parents=True)
    shutil.copy(ROOT / "ci/test-upgrade", repository / "ci")
    scripts = {
        tmp_path / "cargo": 'mkdir -p "$CARGO_TARGET_DIR/debug" && tee "$CARGO_TARGET_DIR/debug/flightcache" <Cargo.toml >"$CARGO_TARGET_DIR/debug/flightcache-server"',
        repository / "ci/test": 'echo "$*" && cat "$FLIGHTCACHE_TEST_RELEASED_CLI" "$FLIGHTCACHE_TEST_RELEASED_PROGRAMS/flightcache-server"',
    }
    for path, script in scripts.items():
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
    env = {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    def run(*command):
        return subprocess.check_output(command, cwd=repository, env=env, text=True)

    run("git", "init", "--quiet")
    for version in ("1.2.0", "1.2.1"):
        (repository / "Cargo.toml").write_text(f'version = "{version}"\n')
        run("git", "add", ".")
        run("git", "-c", "user.name=test", "-c", "user.email=", "commit", "--quiet", "--message", version)
    if heading == "1.2.0":
        run("git", "tag", "v1.2.0", "HEAD~")
    heading = heading.replace("COMMIT", run("git", "rev-parse", "--short", "HEAD~").strip())
    (repository / "CHANGELOG.md").write_text(f"## Unreleased\n\n## 1.2.1\n\n## {heading}\n\n## 1.1.9\n")
    printed = run("ci/test-upgrade")
    assert "test_format_old_clients.py" in printed and "test_rolling_upgrade.py" in printed
    assert {line for line in printed.splitlines() if line.startswith("version")} == {'version = "1.2.0"'}


def test_changes_that_are_not_committed_are_refused(tmp_path):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / "ci").mkdir()
    shutil.copy(ROOT / "ci/release", tmp_path / "ci")
    release = lambda *flags: subprocess.run([tmp_path / "ci/release", *flags], capture_output=True, text=True)
    assert "changes that are not committed" in release().stderr
    # Then the next script is missed, which was not copied.
    allowed = release("--allow-dirty")
    assert "not committed" not in allowed.stderr and "ci/notes" in allowed.stderr
