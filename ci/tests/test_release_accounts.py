"""`ci/test-released` notices the edits of released tests, and keeps its lists."""

import os
import shutil
import subprocess
import sys

import pytest
from conftest import ROOT

from released_tests.accounts import accounted_lines, expected_failures, judge, outcomes, updated_accounts
from released_tests.changes import Tree, changed_tests

RELEASED = {
    "ci/tests/conftest.py": """
import pytest
class Server:
    def __init__(self): self.flags = ["--one"]
    def scan(self): return "scanned"
    def drain(self): return "drained"
@pytest.fixture
def server(): return Server()
""",
    "ci/tests/helper.py": "def double(n): return 2 * n\ndef unused(): return 'unused'\n",
    "ci/tests/lakes/__init__.py": "from . import drift\nfrom .parts import MAKERS\n",
    "ci/tests/lakes/parts.py": "MAKERS = []\nlake = MAKERS.append\n",
    "ci/tests/lakes/drift.py": "from .parts import lake\n@lake\ndef widened(): return 'wide'\n",
    "ci/tests/cases.sql": "-- Cases\nSELECT 1\nSELECT 2\n",
    "ci/tests/java/Calls.java": "class Calls {}",
    "ci/tests/test_a.py": '''
"""Tests."""
import pytest
from helper import double
from lakes import MAKERS
LINES = (HERE / "cases.sql").read_text()
EXPECTED = [4]
def test_scan(server):
    assert server.scan() == "rows"  # A comment.
@pytest.mark.parametrize("n", [10, 20])
def test_double(n): assert double(n) in EXPECTED
def test_lines(): assert LINES
def test_java(): run(HERE / "java")
def test_lakes(): assert MAKERS
''',
    "python/tests/conftest.py": 'servers = load("servers", "ci/tests/conftest.py")\n',
    "python/tests/test_b.py": "from conftest import servers\ndef test_drain(): servers.Server().drain()\n",
}
ALL_OF_A = "scan double lines java lakes"


def changes(*edits, added=()):
    """The changed tests after each old text is replaced with its new one."""
    files = dict(RELEASED)
    for old, new in edits:
        [path] = [path for path, text in files.items() if old in text]
        files[path] = files[path].replace(old, new)
    return changed_tests(*(Tree({path: text.encode() for path, text in each.items()}) for each in (RELEASED, files | dict(added))))


@pytest.mark.parametrize(("old", "new", "changed"), [
    ('== "rows"', '!= "rows"', "scan"),
    ("    assert server", "    return\n    assert server", "scan"),
    ("def test_java", "@pytest.mark.skip\ndef test_java", "java"),
    ("def test_java", "def test_kotlin", "java"),
    ("[4]", "[4, 5]", "double"),
    ("EXPECTED = [4]", "EXPECTED = [4]\nEXPECTED += [5]", "double"),
    ("[10, 20]", "[10]", "double"),
    ("2 * n", "3 * n", "double"),
    ('"scanned"', '"rows"', "scan"),
    ('"drained"', "None", "drain"),
    ('"--one"', '"--one", "--lenient"', "scan drain"),
    ("SELECT 2", "SELECT 3", "lines"),
    ("SELECT 2", "-- SELECT 2", "lines"),
    ("class Calls {}", "class Calls { }", "java"),
    ("'wide'", "'narrow'", "lakes"),
    ("LINES =", "pytestmark = pytest.mark.skip\nLINES =", ALL_OF_A),
    ("LINES =", "@pytest.fixture(autouse=True)\ndef lenient(): pass\nLINES =", ALL_OF_A),
    ("A comment.", "Another comment.", ""),
    ("def test_lines(): assert", 'def test_lines():\n    """Lines."""\n    assert', ""),
    ("[10, 20]", "[5, 10, 20]", ""),
    ("SELECT 1", "SELECT 0\nSELECT 1", ""),
    ("'unused'", "None", ""),
    ("import double", "import double, unused", ""),
    ("    def scan", "    def erase(self): pass\n    def scan", ""),
    ("def test_java", "def test_new(): pass\ndef test_java", ""),
])
def test_an_edit_changes_the_tests_that_it_concerns(old, new, changed):
    assert [test.partition("::test_")[2] for test in changes((old, new))] == changed.split()


def test_a_second_edit_needs_a_new_account():
    first = ("SELECT 2", "SELECT 3")
    text = updated_accounts("", changes(first), {"ci/tests/test_a.py::test_lines": "passed", "ci/tests/test_a.py::test_scan": "passed"})
    assert list(accounted_lines(text, changes(first, ("-- Cases", "SELECT 0")))) == ["ci/tests/test_a.py::test_lines"]
    for changed in (changes(first, ("SELECT 1\n", "")), changes(first, ("assert LINES", "pass")), changes()):
        assert accounted_lines(text, changed) == {}
        assert "test_lines" not in updated_accounts(text, changed, {})


def test_a_moved_test_is_followed():
    def moved(body):
        return changes(('def test_java(): run(HERE / "java")', ""), added={"ci/tests/test_c.py": f"def test_java(): {body}"})

    assert list(moved('run(HERE / "java")')) == ["ci/tests/test_a.py::test_java"]
    assert moved('run(HERE / "java")') != moved("pass")


def test_only_the_listed_cases_may_fail():
    cases = {"a[1]": "<failure/>", "a[2]": "<error/>", "b[1]": "<failure/>", "b[2]": "", "c[1]": "<failure/>", "d": "", "e": "<skipped/>"}
    report = "".join(f'<testcase classname="ci.t" name="{name}">{child}</testcase>' for name, child in cases.items())
    verdict = judge(outcomes(f"<testsuite>{report}</testsuite>"), {f"ci/t.py::{name}" for name in ("a[1]", "b[1]", "c", "d", "e", "f")})
    assert (verdict.unexpected_failures, verdict.stale_entries) == (["ci/t.py::a[2]"], ["ci/t.py::d"])
    assert verdict.results == {"ci/t.py::b": "failing", "ci/t.py::c": "failing", "ci/t.py::d": "passed"}


@pytest.mark.parametrize("entry", ['reason = "it is in the way"\nchange = "x"\ntests = []', 'reason = "it tests internals"\ntests = []'])
def test_a_failure_needs_a_known_reason_and_its_change(entry):
    with pytest.raises(ValueError, match="an error became a result"):
        expected_failures(f"[[failing]]\n{entry}")


def test_the_lists_of_all_releases_are_valid():
    assert set().union(*(expected_failures(path.read_text()) for path in ROOT.glob("ci/released_tests/*.toml")))


def test_an_edited_assertion_fails_until_it_is_listed(tmp_path):
    """The product is a Python package with one constant."""

    def write(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    def version(number, answer):
        test = f"import flightcache\ndef test_answer(): assert flightcache.ANSWER == {answer}\n"
        write({"Cargo.toml": f'workspace.package.version = "{number}"', "python/flightcache/__init__.py": f"ANSWER = {answer}", "python/tests/test_a.py": test})

    def released_tests(*arguments):
        env = os.environ | {"PYTHONPATH": "ci", "CARGO_TARGET_DIR": "target"}
        done = subprocess.run([sys.executable, "-m", "released_tests", "--workers=0", *arguments], cwd=tmp_path, env=env, capture_output=True, text=True)
        return done.returncode, done.stdout

    shutil.copytree(ROOT / "ci/released_tests", tmp_path / "ci/released_tests")
    write({"CHANGELOG.md": "## Unreleased\n\n## 1.0.0\n", "pytest.ini": "", "target/debug/lib_native.so": ""})
    version("1.0.0", 41)
    for command in ("init --quiet", "add .", "-c user.name=test -c user.email= commit --quiet --message first", "tag v1.0.0"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True)
    version("1.0.1", 42)
    status, printed = released_tests("--account")
    assert status == 1 and "BROKEN python/tests/test_a.py::test_answer" in printed
    entry = '[[failing]]\nreason = "a wrong result was corrected"\nchange = "It was off by one."\ntests = ["python/tests/test_a.py::test_answer"]'
    write({"ci/released_tests/1.0.0.toml": entry})
    assert released_tests("--account")[0] == 0
    assert released_tests()[1].startswith("0 tests of 1.0.0 to run. 1 changed")
