"""A pytest plugin that hides the imported modules and the collected tests from the garbage collector.

They live until the run ends, and each full collection would otherwise visit all of them.
"""

import gc

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_collection():
    gc.disable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop():
    gc.freeze()
    gc.enable()


def pytest_unconfigure():
    # Native modules report the objects that are still alive at exit as leaks.
    gc.unfreeze()
