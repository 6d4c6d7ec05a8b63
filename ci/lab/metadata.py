"""Keeps the processes of tests away from the clouds' metadata and token services, and from the developer's credentials."""

import fnmatch
import functools
import os
import pathlib
import subprocess
import urllib.parse
from collections.abc import Mapping
from typing import Any

_LINES = pathlib.Path(__file__).with_name("metadata.env").read_text().splitlines()
_SETTINGS = dict(line.split("=", 1) for line in _LINES if not line.startswith("#"))
DEFAULTS = {name: value for name, value in _SETTINGS.items() if value}
_CLOUD_VARIABLES = _SETTINGS.keys() - DEFAULTS.keys()
_FILES = {name for name, value in DEFAULTS.items() if value == os.devnull}
# A store may be on another host that the test made.
_STORES = {"AWS_ENDPOINT_URL", "GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT"}
_CREDENTIAL_SERVICES = {name for name, value in DEFAULTS.items() if "127.0.0.1" in value} - _STORES
_DEVELOPER_HOME = os.path.expanduser("~")


def _is_loopback(endpoint: str) -> bool:
    url = endpoint if "://" in endpoint else f"//{endpoint}"
    return urllib.parse.urlsplit(url).hostname in ("127.0.0.1", "::1", "localhost")


def _is_cloud_variable(name: str) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in _CLOUD_VARIABLES)


def confined(env: Mapping[str, str]) -> dict[str, str]:
    """Returns `env` with the defaults of `metadata.env`. A test's own value wins, and an empty one unsets the variable, except:

    - The endpoint of a credential service is always on loopback: at a mock, or else at the closed port.
    - Credential files are looked for in the home directory if, and only if, `HOME` is the test's own.
    """
    result = {name: value for name, value in (DEFAULTS | dict(env)).items() if value or not _is_cloud_variable(name)}
    result |= {name: DEFAULTS[name] for name in _CREDENTIAL_SERVICES if not _is_loopback(result.get(name, ""))}
    # The host of the relative URI is fixed.
    result.pop("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", None)
    if not _is_loopback(result.get("AWS_CONTAINER_CREDENTIALS_FULL_URI", "")):
        result.pop("AWS_CONTAINER_CREDENTIALS_FULL_URI", None)
    if (result.get("HOME") or _DEVELOPER_HOME) == _DEVELOPER_HOME:
        return dict.fromkeys(_FILES, os.devnull) | result
    return {name: value for name, value in result.items() if name not in _FILES or value != os.devnull}


@functools.cache
def confine_this_process() -> None:
    """Confines this process and every child that `subprocess` starts, also a child with an environment of its own."""
    for name in list(filter(_is_cloud_variable, os.environ)):
        del os.environ[name]
    os.environ.update(DEFAULTS)
    start = subprocess.Popen.__init__

    def start_confined(self: Any, *args: Any, env: Mapping[str, str] | None = None, **options: Any) -> None:
        options["env"] = confined(os.environ if env is None else env)
        start(self, *args, **options)

    subprocess.Popen.__init__ = start_confined  # type: ignore[assignment,method-assign]
