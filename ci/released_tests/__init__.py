"""Runs a release's own Python tests against today's programs. docs/testing.md describes the command `ci/test-released`.

`changes.py` finds the tests that were edited since the release. `accounts.py` judges the results of a run. `__main__.py` has the command.
For each release, NUMBER.toml lists the tests that are expected to fail, and NUMBER.txt lists the edits that are accounted for.
"""
