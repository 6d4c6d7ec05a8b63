"""`ci/records` on a toy repository."""

import pathlib
import shutil
import subprocess
import sys

import pytest

ROOT = pathlib.Path(__file__).parents[2]
TYPES = "SELECT ... FROM t\n\ta + 1\ta + 1\tint64\nSELECT ... FROM u\n\tb\tb\tbool\nSHOW TABLES\n\t\tschema\tstring\n\t\tname\tstring\n"
CORRECTION = '[[correction]]\nfile = "surface.txt"\nlines = ["flag a"]\nwrong_value = "{}"\n'
# Each case has a file, and its new text. None removes the file.
LOSSES = {
    "type": ("result-types.txt", TYPES.replace("int64", "double")),
    "statement": ("result-types.txt", TYPES.replace("FROM u", "FROM t")),
    "order_of_columns": ("result-types.txt", TYPES.replace("schema", "_").replace("name", "schema").replace("_", "name")),
    "emptied": ("result-types.txt", ""),
    "name": ("surface.txt", "flag b\n"),
    "signature": ("rust-api.txt", "api::f fn(u16)\n"),
    "list": ("rust-api.txt", None),
    "changed_sample": ("views-1/tables.jsonl", "[]"),
    "removed_sample": ("views-1/tables.jsonl", None),
}


def git(folder, *arguments):
    return subprocess.check_output(["git", "-c", "user.name=test", "-c", "user.email=", *arguments], cwd=folder, text=True).strip()


def commit(folder):
    git(folder, "add", "--all")
    git(folder, "commit", "--quiet", "--allow-empty", "--message", "Change")


def write(folder, name, text):
    path = folder / "ci/released" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink() if text is None else path.write_text(text)


def check(folder):
    done = subprocess.run([sys.executable, folder / "ci/records"], capture_output=True, text=True)
    assert done.returncode == bool(done.stderr) and "Traceback" not in done.stderr, done.stderr
    return done.stdout + done.stderr


@pytest.fixture
def repository(tmp_path):
    folder = tmp_path / "repository"
    write(folder, "corrections.toml", "")
    shutil.copy(ROOT / "ci/records", folder / "ci")
    git(folder, "init", "--quiet")
    commit(folder)
    write(folder, f"{git(folder, 'rev-parse', '--short', 'HEAD')}/trace.jsonl", "{}")
    for name, text in {"result-types.txt": TYPES, "surface.txt": "flag a\nflag b\n", "rust-api.txt": "api::f fn(u8)\n", "views-1/tables.jsonl": "{}"}.items():
        write(folder, name, text)
    write(folder, "README.md", "Old")
    commit(folder)
    return folder


def test_records_may_grow(repository):
    write(repository, "result-types.txt", TYPES.replace("t\n", "t\n\tnew\n", 1))
    commit(repository)
    write(repository, "result-types.txt", TYPES.replace("t\n", "t\n\tnew\tnew\tbool\n", 1) + "\t\tkind\tstring\n")
    write(repository, "surface.txt", "flag a\nflag aa\nflag b\n")
    write(repository, "views-2/tables.jsonl", "[]")
    write(repository, "README.md", "New")
    assert check(repository) == ""


@pytest.mark.parametrize("case", LOSSES)
def test_a_loss_fails_before_and_after_its_commit(repository, case):
    name, text = LOSSES[case]
    write(repository, name, text)
    assert f"{name} has changed or lost" in check(repository)
    commit(repository)
    commit(repository)
    assert f"{name} has changed or lost" in check(repository)


def test_a_merge_cannot_drop_a_record(repository):
    git(repository, "switch", "--quiet", "--create", "side")
    write(repository, "surface.txt", "flag a\nflag b\nflag c\n")
    commit(repository)
    git(repository, "switch", "--quiet", "-")
    git(repository, "merge", "--quiet", "--no-ff", "--strategy", "ours", "--message", "Merge", "side")
    assert 'lost "flag c"' in check(repository)


def test_a_correction_excuses_only_its_lines_and_needs_a_wrong_value(repository):
    write(repository, "corrections.toml", CORRECTION.format("1 + 1 gave 3."))
    assert "is unchanged" in check(repository)
    write(repository, "surface.txt", "flag b\n")
    assert check(repository) == ""
    write(repository, "surface.txt", "")
    assert 'lost "flag b"' in check(repository)
    write(repository, "corrections.toml", CORRECTION.format(" "))
    assert "wrong_value" in check(repository)


def test_missing_history_fails(repository, tmp_path):
    git(tmp_path, "clone", "--quiet", repository.as_uri(), "whole")
    assert check(tmp_path / "whole") == ""
    git(tmp_path, "clone", "--quiet", "--depth", "1", repository.as_uri(), "shallow")
    assert "whole history" in check(tmp_path / "shallow")
    git(repository, "checkout", "--quiet", "--orphan", "squashed")
    commit(repository)
    assert "whole history" in check(repository)
    shutil.rmtree(repository / ".git")
    assert "whole history" in check(repository)
