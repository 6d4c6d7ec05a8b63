"""Hooks that keep the native module safe when the interpreter forks or exits."""

from __future__ import annotations

import os
from typing import Any

from ._native import Batches, _hold_threads, _release_threads


def _next_batch(self: Batches) -> Any:
    """Implements ``Batches.__next__`` in Python, so that pyarrow is called without Rust frames on the stack.

    pyarrow releases the GIL here. At exit, Python terminates a daemon thread that reacquires the GIL, which would crash the
    process if the thread had Rust frames.
    """
    import pyarrow

    if (batch := self._next()) is None:
        raise StopIteration
    return pyarrow.record_batch(batch)


Batches.__next__ = _next_batch  # type: ignore[method-assign]
os.register_at_fork(before=_hold_threads, after_in_parent=lambda: _release_threads(False), after_in_child=lambda: _release_threads(True))
