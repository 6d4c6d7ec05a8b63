"""Keeps the processes of tests away from the cloud's instance metadata service."""

import os
import pathlib
import subprocess
import urllib.parse
from collections.abc import Mapping
from typing import Any

_LINES = pathlib.Path(__file__).with_name("metadata.env").read_text().splitlines()
_SETTINGS = dict(line.split("=", 1) for line in _LINES if not line.startswith("#"))
LOOPBACK = {name: value for name, value in _SETTINGS.items() if value}
UNSET = _SETTINGS.keys() - LOOPBACK.keys()


def _is_loopback(endpoint: str) -> bool:
    url = endpoint if "://" in endpoint else f"//{endpoint}"
    return urllib.parse.urlsplit(url).hostname in ("127.0.0.1", "::1", "localhost")


def confined(env: Mapping[str, str]) -> dict[str, str]:
    """Returns `env` with every metadata endpoint on loopback. An endpoint that is on loopback already, such as a mock, stays."""
    result = {name: value for name, value in env.items() if name not in UNSET}
    return result | {name: value for name, value in LOOPBACK.items() if not _is_loopback(env.get(name, ""))}


def confine_this_process() -> None:
    """Confines this process and every child that `subprocess` starts, also a child with an environment of its own."""
    for name in UNSET:
        os.environ.pop(name, None)
    os.environ.update(LOOPBACK)
    start = subprocess.Popen.__init__

    def start_confined(self: Any, *args: Any, env: Mapping[str, str] | None = None, **options: Any) -> None:
        start(self, *args, **options | {"env": confined(os.environ if env is None else env)})

    subprocess.Popen.__init__ = start_confined  # type: ignore[assignment,method-assign]
