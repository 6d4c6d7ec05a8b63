"""Reads the two lists of a release, and judges the results of a run by them."""

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from xml.etree import ElementTree

REASONS = ("a wrong result was corrected", "an error became a result", "a count of requests changed", "a message was reworded", "it tests internals")
HEADER = "# Written by `ci/test-released --account`. Each line has a released test, a digest of its form today, and the result of its released form.\n"


@dataclass(frozen=True)
class Verdict:
    # The cases that failed, and that are not listed as failing.
    unexpected_failures: list[str]
    # The entries of the list whose cases ran, and all passed.
    stale_entries: list[str]
    # "passed" or "failing" for each test that ran without an unexpected failure.
    results: dict[str, str]


def expected_failures(text: str) -> set[str]:
    """Returns the tests and single cases in the text of NUMBER.toml. Raises ValueError if an entry lacks its reason."""
    entries = tomllib.loads(text).get("failing", [])
    for entry in entries:
        if not (entry.get("reason") in REASONS and entry.get("change", "").strip() and isinstance(entry.get("tests"), list)):
            raise ValueError(f"each [[failing]] needs a list `tests`, the text `change`, and a `reason` among: {'; '.join(REASONS)}. This one is {entry}")
    return {test for entry in entries for test in entry["tests"]}


def accounted_lines(text: str, changed: Mapping[str, str]) -> dict[str, str]:
    """Returns the lines of NUMBER.txt by test. It leaves out the tests that were edited again, or whose edit was undone."""
    lines = [line.split() for line in text.splitlines() if line and not line.startswith("#")]
    return {test: f"{test} {digest} {result}\n" for test, digest, result in lines if changed.get(test) == digest}


def updated_accounts(text: str, changed: Mapping[str, str], results: Mapping[str, str]) -> str:
    """Returns the new text of NUMBER.txt, after a run with these results."""
    lines = accounted_lines(text, changed) | {test: f"{test} {changed[test]} {result}\n" for test, result in results.items() if test in changed}
    return HEADER + "".join(sorted(lines.values()))


def outcomes(report: str) -> dict[str, bool]:
    """Returns whether each case in pytest's JUnit report has passed. It leaves out the skipped cases."""
    passed: dict[str, bool] = {}
    for case in ElementTree.fromstring(report).iter("testcase"):
        name = f"{case.attrib['classname'].replace('.', '/')}.py::{case.attrib['name']}"
        has_failed = any(child.tag in ("failure", "error") for child in case)
        if has_failed or case.find("skipped") is None:
            # A case whose teardown fails may be reported twice.
            passed[name] = passed.get(name, True) and not has_failed
    return passed


def function_of(case: str) -> str:
    return case.partition("[")[0]


def judge(passed: Mapping[str, bool], expected: set[str]) -> Verdict:
    failed = [case for case in passed if not passed[case]]
    unexpected = [case for case in failed if not {case, function_of(case)} & expected]
    failing = {*failed, *map(function_of, failed)}
    stale = (expected & {*passed, *map(function_of, passed)}) - failing
    tests = set(map(function_of, passed)) - set(map(function_of, unexpected))
    return Verdict(sorted(unexpected), sorted(stale), {test: "failing" if test in failing else "passed" for test in tests})
