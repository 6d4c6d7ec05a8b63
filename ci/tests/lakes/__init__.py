"""Small lakes as writers leave them, each with questions and their right answers. `doors.py` asks them."""

from . import bounds, drift, keys, logical_types, names, partitions, times  # noqa: F401 (importing them registers their lakes)
from .parts import MAKERS, asks_of, files_of

__all__ = ["MAKERS", "asks_of", "files_of"]
