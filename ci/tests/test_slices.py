"""The markers `quick` and `long`, and the option `--slice`, on a made-up suite."""

import itertools
import re
import shutil
import subprocess
import sys

import pytest
from conftest import ROOT
from slices import choice_of

SUITE = """
import pytest

@pytest.mark.parametrize("number", range(6))
@pytest.mark.quick("1", every=5)
@pytest.mark.seconds(20)
def test_case(number): pass

@pytest.mark.slow
@pytest.mark.long
def test_build(): pass
"""
QUICK = {"test_case[0]", "test_case[1]", "test_case[5]"}


@pytest.fixture
def checkout(tmp_path):
    shutil.copy(ROOT / "pytest.ini", tmp_path)
    shutil.copytree(ROOT / "ci/tests/plugins", tmp_path / "ci/tests/plugins")
    (tmp_path / "ci/tests/test_made_up.py").write_text(SUITE)
    return tmp_path


def run(checkout, *options):
    """The names of the tests that passed, and the output."""
    command = [sys.executable, "-m", "pytest", "-rp", "--basetemp", checkout / "temporary", *options]
    printed = subprocess.run(command, cwd=checkout, capture_output=True, text=True).stdout
    return set(re.findall(r"(?m)^PASSED .*::(.*)", printed)), printed


def key_for(suite, remainder):
    """A key that chooses the first or the second of two slices."""
    return next(key for key in map(str, itertools.count()) if choice_of(key)[0] == suite and choice_of(key)[1] % 2 == remainder)


def test_slices_cover_the_slow_tests_but_not_the_long_ones(checkout):
    assert run(checkout, "--slice", key_for("ci", 0), "ci/tests")[0] == QUICK | {"test_case[2]", "test_case[3]"}
    assert run(checkout, "--slice", key_for("ci", 1), "ci/tests")[0] == QUICK | {"test_case[4]"}
    assert run(checkout, "--slice", key_for("python", 0), "ci/tests")[0] == QUICK


def test_workers_agree_and_the_printed_command_repeats_the_slice(checkout):
    passed, printed = run(checkout, "--slice", key_for("ci", 1), "-n", "2", "ci/tests")
    assert passed == QUICK | {"test_case[4]"} and "Slice 2 of 2" in printed, printed
    assert run(checkout, *re.search("To repeat it: pytest (.*)", printed)[1].split())[0] == {"test_case[4]"}


def test_a_pattern_that_matches_no_case_is_an_error(checkout):
    (checkout / "ci/tests/test_made_up.py").write_text(SUITE.replace('"1"', '"9"'))
    passed, printed = run(checkout, "ci/tests")
    assert not passed and "test_case has no quick case '9'" in printed, printed
