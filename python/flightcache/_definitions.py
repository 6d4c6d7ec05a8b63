"""Passes views and created tables between the servers of one source, whatever their credentials and versions.

Each server stores its own definitions in ``data/tables.jsonl``, with the time of each change and a tombstone for each dropped name. So no server
overwrites another's file. This module reads all those files, and sends a server the changes that it lacks. It uses the action with which the nodes
of a cluster replicate definitions, so the latest change of a name wins.

Tests: ``python/tests/test_open_views.py``.
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import itertools
import json
import logging
import pathlib
import time

from . import _directory
from ._native import _definitions_checksum, _send_definitions
from .errors import Error

# Approximate maximum size of one request. gRPC allows 4 MiB.
MESSAGE_BYTES = 1 << 20
BEARER_LIFETIME_S = 60
# The time of a name's latest change, and its definition, which is empty if the name was dropped. As in the server, the greater pair wins.
Change = tuple[int, str]

_logger = logging.getLogger("flightcache")


def catch_up(directory: pathlib.Path, url: str) -> None:
    """Sends the running server in ``directory`` the later definitions of the other servers of the source ``url``. A failure is logged."""
    known = _read(directory)
    later: dict[str, Change] = {}
    for other in directory.parent.iterdir():
        with contextlib.suppress(OSError, ValueError, Error):
            if other != directory and _directory.source_of(other) == url:
                later |= {name: change for name, change in _read(other).items() if change > later.get(name, known.get(name, (0, "")))}
    records = [json.dumps({"name": name, "at": at, "url": text or None}) for name, (at, text) in later.items()]
    ends = itertools.accumulate(map(len, records))
    try:
        for _, part in itertools.groupby(records, lambda _: next(ends) // MESSAGE_BYTES):
            with _directory.socket_address(directory) as address:
                _send_definitions(f"grpc+unix://{address}", _bearer(directory), f'{{"tables": [{",".join(part)}]}}'.encode())
    except (OSError, Error) as error:
        _logger.warning("the server in %s lacks views that were changed with other credentials or versions: %s", directory, error)


def _read(directory: pathlib.Path) -> dict[str, Change]:
    """Returns a server's views and created tables. ``server/table/src/names/file.rs`` defines the file's format."""
    path = directory / "data/tables.jsonl"
    try:
        first_line, _, body = path.read_bytes().partition(b"\n")
        if json.loads(first_line) != {"format": 1, "xxh3": _definitions_checksum(body)}:
            raise ValueError("it is damaged, or of a later release")
        # Warm rules, erasures and grants have URLs as their names. They concern only the server that has them.
        return {record["name"]: (record["at"], record.get("url", "")) for record in json.loads(body)["tables"] if "://" not in record["name"]}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        _logger.warning("the views in %s are left out: %s", path, error)
        return {}


def _bearer(directory: pathlib.Path) -> str:
    """Returns the token of another node for a server. ``server/src/access/cluster_token.rs`` defines its form."""
    expiry = int(time.time()) + BEARER_LIFETIME_S
    receiver = (directory / "location").read_text().partition("://")[2]
    mac = hmac.digest((directory / "secret").read_bytes(), f"flightcache bearer\n{expiry}\n{receiver}\nopen".encode(), "sha256")
    return f"fcserver.{expiry}.{base64.urlsafe_b64encode(mac).decode().rstrip('=')}.open"
