"""A pytest plugin that decides which cases are quick, and which slow tests a run takes beside them. `pytest.ini` describes the markers."""

import fnmatch
import hashlib

import pytest

SLICE_SECONDS = 60
# Estimates for a slow case without the marker `seconds`, and for the fixtures of a file.
CASE_SECONDS = 0.7
FILE_SECONDS = 8
# Each suite is a run of its own, and a key has its slice in one of them. The shares follow their numbers of slices.
SUITES = ["ci"] * 4 + ["python"]
REPORT = pytest.StashKey[str]()


def pytest_addoption(parser):
    parser.addoption("--slice", metavar="KEY", help="leave out the slow tests, except for about a minute of them that KEY chooses, such as a commit's hash")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Marks the cases of a test as slow that its marker `quick` does not name."""
    made = yield
    cases = [case for case in made if hasattr(case, "callspec") and not case.get_closest_marker("slow")] if isinstance(made, list) else []
    if cases and (marker := cases[0].get_closest_marker("quick")):
        quick = quick_cases(cases, *marker.args, **marker.kwargs)
        for case in cases:
            if case not in quick:
                case.add_marker("slow")
    return made


def quick_cases(cases, *patterns, every=None):
    quick = set(cases[::every] if every else [])
    for pattern in patterns:
        matching = {case for case in cases if fnmatch.fnmatchcase(case.callspec.id, pattern)}
        if not matching:
            pytest.fail(f"{cases[0].originalname} has no quick case {pattern!r} among {[case.callspec.id for case in cases]}", pytrace=False)
        quick |= matching
    return quick


def slices_of(items):
    """Cuts the slow tests into runs of neighbours, which share their fixtures."""
    slices, seconds = [], SLICE_SECONDS
    for item in items:
        if item.get_closest_marker("slow") and not item.get_closest_marker("long"):
            marker = item.get_closest_marker("seconds")
            own = marker.args[0] if marker else CASE_SECONDS
            seconds += own if slices and slices[-1][-1].path == item.path else own + FILE_SECONDS
            if seconds > SLICE_SECONDS:
                slices.append([])
                seconds = own + FILE_SECONDS
            slices[-1].append(item)
    return slices


def choice_of(key):
    """The suite that has a key's slice, and a number that picks the slice there."""
    number, suite = divmod(int.from_bytes(hashlib.sha256(key.encode()).digest()), len(SUITES))
    return SUITES[suite], number


# Before `-m` and `-k` deselect tests: they do not change what a key means.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if (key := config.getoption("slice")) is None:
        return
    suite, number = choice_of(key)
    slices = slices_of(item for item in items if item.nodeid.startswith(f"{suite}/"))
    chosen = slices[number % len(slices)] if slices else []
    report = f"The key {key} has its slice in {suite}/tests, and none here."
    if chosen:
        report = (
            f"Slice {number % len(slices) + 1} of {len(slices)} in {suite}/tests has {len(chosen)} slow tests, from {chosen[0].nodeid} to {chosen[-1].nodeid}\n"
            f"To repeat it: pytest --slice {key} -m slow {' '.join(config.args)}"
        )
    config.stash[REPORT] = report
    if hasattr(config, "workeroutput"):
        config.workeroutput["slice"] = report

    left_out = {item for item in items if item.get_closest_marker("slow")} - set(chosen)
    config.hook.pytest_deselected(items=[item for item in items if item in left_out])
    # The slice's files start first, so that no worker is left alone with them at the end.
    paths = {item.path for item in chosen}
    items[:] = sorted((item for item in items if item not in left_out), key=lambda item: item.path not in paths)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    """With xdist, only the workers collect tests."""
    if report := getattr(node, "workeroutput", {}).get("slice"):
        node.config.stash[REPORT] = report


def pytest_terminal_summary(terminalreporter, config):
    if report := config.stash.get(REPORT, None):
        terminalreporter.section("The slice of slow tests")
        terminalreporter.line(report)
