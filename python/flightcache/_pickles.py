"""Functions that unpickling calls. Stored pickles refer to them, so their names and arguments must not change.

``endpoint`` holds the arguments of ``connect``. Scans need neither the registered names nor the settings of their connection, so
those are left out.
"""

from __future__ import annotations

from typing import Any

from ._native import Rows, Shard, Table, connect


def scan(endpoint: tuple[Any, ...], text: str, arguments: dict[str, Any], is_json: bool, snapshot: bytes) -> Rows:
    rows = connect(*endpoint).scan(text, **arguments)
    return rows.variants_as_json() if is_json else rows


def table(endpoint: tuple[Any, ...], text: str, snapshot: bytes) -> Table:
    return connect(*endpoint).table(text)


def shard(endpoint: tuple[Any, ...], plan: dict[str, Any], state: dict[str, Any] | None) -> Shard:
    restored = connect(*endpoint)._shard(plan)
    if state is not None:
        restored.load_state_dict(state)
    return restored
