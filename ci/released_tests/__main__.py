"""Runs the Python tests of the last release against the programs as they were last built.

By default it runs the tests that were changed or deleted since that release, and that are not accounted for. docs/testing.md has more.
"""

import argparse
import gc
import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

from released_tests.accounts import accounted_lines, expected_failures, judge, outcomes, updated_accounts
from released_tests.changes import FOLDERS, SUITES, Files, Tree, changed_tests

ROOT = Path(__file__).resolve().parents[2]
LISTS = Path("ci/released_tests")
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# These tests build the checkout that they are in, or check its scripts or its list of settings. In a release's checkout they say nothing of today.
OF_THE_CHECKOUT = (
    *(f"ci/tests/test_{name}.py::" for name in ("builds", "datafusion56", "delta", "install", "wheel_licences")),
    *(f"ci/tests/test_{name}.py::" for name in ("harness", "records", "release", "release_accounts", "rust_api", "slices", "structure")),
    "ci/tests/test_docs.py::test_all_settings_are_in_the_reference",
    "ci/tests/test_docs.py::test_the_table_of_settings_is_current",
    "python/tests/test_examples.py::test_the_readme",
    "python/tests/test_open_servers.py::test_the_extra_has_the_version_of_the_package",
)
# Tests whose released form never ends, and so cannot be listed as failing. This one closes a client of a node that it has paused.
ENDLESS = {"0.1.4": ["ci/tests/test_cold_reads.py::test_an_owner_that_hangs_costs_one_wait"]}
# It stands in for cargo, with which a released test could overwrite today's programs.
NO_CARGO = "#!/bin/sh\necho 'A released test must not build: add it to OF_THE_CHECKOUT in ci/released_tests.' >&2\nexit 1\n"
# The exit statuses of pytest for: all passed, some failed, and none was selected.
COMPLETE_RUNS = (0, 1, 5)


def git(*arguments: str | Path) -> bytes:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True)
    if done.returncode:
        sys.exit(f"ci/test-released needs a clone with the whole history, but `git {arguments[0]}` failed. {done.stderr.decode().strip()}")
    return done.stdout


def releases() -> dict[str, str]:
    """Returns the revisions of the earlier releases by number, the last one first. A release without a tag has its commit in the changelog."""
    headings = re.findall(r"^## (\d\S*)(?: \((\w+)\))?", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    return {number: commit or f"v{number}" for number, commit in headings if number != VERSION}


def released_files(revision: str) -> Files:
    with tarfile.open(fileobj=io.BytesIO(git("archive", revision, "ci", "python"))) as archive:
        members = [member for member in archive if member.name.startswith(tuple(f"{folder}/" for folder in FOLDERS))]
        return {member.name: file.read() for member in members if (file := archive.extractfile(member))}


def present_files() -> Files:
    listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *FOLDERS).decode().split("\0")
    return {name: (ROOT / name).read_bytes() for name in listed if (ROOT / name).is_file()}


def check_out(revision: str, checkout: Path, site: Path) -> None:
    """Checks a release out with today's Python package in place of its own, and installs that package in the folder `site`."""
    module = Path(os.environ["CARGO_TARGET_DIR"]).resolve() / "debug/lib_native.so"
    if not module.exists():
        sys.exit(f"ci/test-released builds nothing, and there is no {module}. Run ci/check or ci/test first.")
    git("clone", "--quiet", "--shared", "--no-checkout", ".", checkout)
    git("-C", checkout, "checkout", "--quiet", "--detach", git("rev-parse", revision).decode().strip())
    shutil.rmtree(checkout / "python/flightcache")
    for folder in (checkout / "python", site):
        shutil.copytree(ROOT / "python/flightcache", folder / "flightcache", ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    (site / "flightcache/_native.abi3.so").symlink_to(module)
    (metadata := site / f"flightcache-{VERSION}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: flightcache\nVersion: {VERSION}\n")


def run(revision: str, tests: list[str], options: list[str]) -> dict[str, bool]:
    """Runs tests of a release, and returns whether each of their cases has passed."""
    passed: dict[str, bool] = {}
    with tempfile.TemporaryDirectory() as folder:
        checkout, site, report = (Path(folder) / name for name in ("checkout", "site", "report.xml"))
        check_out(revision, checkout, site)
        (cargo := Path(folder) / "cargo").write_text(NO_CARGO)
        cargo.chmod(0o755)
        env = os.environ | {"PYTHONPATH": str(site), "PATH": f"{folder}:{os.environ['PATH']}"}
        # Each suite has a module `conftest` of its own, and so needs a process of its own.
        for suite in SUITES:
            if selected := [test for test in tests if test.startswith(suite)]:
                command = [sys.executable, "-m", "pytest", *options, f"--junitxml={report}", *selected]
                status = subprocess.run(command, cwd=checkout, env=env).returncode
                if status not in COMPLETE_RUNS:
                    sys.exit(f"ci/test-released: pytest could not complete {suite}, and exited with {status}")
                passed |= outcomes(report.read_text())
    return passed


def parse_arguments() -> argparse.Namespace:
    numbers = list(releases())
    parser = argparse.ArgumentParser(prog="ci/test-released", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="TEST", help="limits the run to these folders, files or FILE::FUNCTION")
    parser.add_argument("--account", action="store_true", help="records the changed tests that pass, or that fail as listed")
    parser.add_argument("--all", action="store_true", help="runs the unchanged, the accounted and the long tests too")
    parser.add_argument("--quick", action="store_true", help="leaves out the slow cases")
    parser.add_argument("--list", action="store_true", help="prints the tests instead of running them")
    parser.add_argument("--release", choices=numbers, default=numbers[0], help="takes the tests of this release (default: %(default)s)")
    parser.add_argument("--workers", type=int, default=min((os.cpu_count() or 1) + 1, 8), help="the number of processes (default: %(default)s)")
    return parser.parse_args()


def pytest_options(arguments: argparse.Namespace) -> list[str]:
    markers = "not slow" if arguments.quick else "" if arguments.all else "not long"
    options = ["-q", "-rfEs", "-m", markers, "-n", str(arguments.workers), "--dist", "loadfile", "--no-loadscope-reorder"]
    return options if arguments.quick else [*options, "--timeout", "14400"]


def main() -> None:
    arguments = parse_arguments()
    revision = releases()[arguments.release]
    failing, accounts = (LISTS / f"{arguments.release}.{extension}" for extension in ("toml", "txt"))
    failing_text, accounts_text = ((ROOT / path).read_text() if (ROOT / path).exists() else "" for path in (failing, accounts))
    try:
        expected = expected_failures(failing_text)
    except ValueError as error:
        sys.exit(f"{failing}: {error}")

    # The syntax trees have millions of nodes and no cycles.
    gc.disable()
    released = Tree(released_files(revision))
    changed = changed_tests(released, Tree(present_files()))
    accounted = accounted_lines(accounts_text, changed)
    tests = [test for test in released.tests if not test.startswith(OF_THE_CHECKOUT) and test not in ENDLESS.get(arguments.release, [])]
    for only in arguments.only:
        if not any(is_within(test, only) for test in tests):
            sys.exit(f"ci/test-released: {arguments.release} has no test of the programs in {only}")
    tests = [test for test in tests if not arguments.only or any(is_within(test, only) for only in arguments.only)]
    tests = [test for test in tests if arguments.all or (test in changed and test not in accounted)]
    print(f"{len(tests)} tests of {arguments.release} to run. {len(accounted)} changed tests are accounted for.", flush=True)
    if arguments.list:
        print(*tests, sep="\n")
        return

    verdict = judge(run(revision, tests, pytest_options(arguments)) if tests else {}, expected)
    if arguments.account:
        (ROOT / accounts).write_text(updated_accounts(accounts_text, changed, verdict.results))
    elif not arguments.all and verdict.results:
        print(f"Run `ci/test-released --account` and commit {accounts}, so that CI need not run these tests again.")
    print(f"{len(verdict.results)} of {len(tests)} tests passed, or failed as listed.")
    for entry in verdict.stale_entries:
        print(f"{failing} lists a test that passed: {entry}")
    for case in verdict.unexpected_failures:
        print(f"BROKEN {case}")
    if verdict.unexpected_failures:
        sys.exit(f"These tests of {arguments.release} fail today. Fix the code, or list them with a reason in {failing}.")


def is_within(test: str, selection: str) -> bool:
    return test == selection or test.startswith((f"{selection}::", f"{selection.rstrip('/')}/"))


if __name__ == "__main__":
    main()
