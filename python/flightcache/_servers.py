"""Lists and stops the servers that :func:`flightcache.open` has started."""

from __future__ import annotations

import contextlib
import os
import pathlib
import shutil
import signal
import time
from dataclasses import dataclass, field
from typing import IO

from . import _directory
from ._keeper import DRAIN_S


@dataclass(frozen=True)
class LocalServer:
    """A local server started by :func:`flightcache.open`. A Flight SQL client needs its ``location`` and ``token``, which both change at each start."""

    source: str
    version: str
    location: str
    token: str = field(repr=False)
    pid: int
    directory: pathlib.Path

    def stop(self, *, remove_disk: bool = False) -> None:
        """Stops the server, or the one that has replaced it, and waits until it has exited.

        ``remove_disk`` also removes its disk cache, but not its views. Requests in flight get five seconds to finish. A
        connection that is used afterwards starts the server again.
        """
        with contextlib.suppress(FileNotFoundError), _directory.starting(self.directory), _directory.file(self.directory / "running") as running:
            # The server is signalled directly, because its supervisor process may have been terminated.
            if pid := _directory.listener_pid(self.directory):
                _terminate(pid, running)
            # Removing this file tells the supervisor to stop a server that this process cannot see.
            (self.directory / "pid").unlink(missing_ok=True)
            # A killed process releases its lock and closes its socket in either order.
            _directory.wait_until(lambda: _directory.try_lock(running) and not _directory.is_ready(self.directory), self.directory)
            if remove_disk:
                shutil.rmtree(self.directory / "disk")


def _terminate(pid: int, running: IO[str]) -> None:
    """Asks a server to stop, and kills it if it still holds its lock ``running`` after the time for requests in flight."""
    deadline = time.monotonic() + DRAIN_S
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
        while not _directory.try_lock(running):
            if time.monotonic() > deadline:
                os.kill(pid, signal.SIGKILL)
                return
            time.sleep(0.02)


def servers() -> list[LocalServer]:
    """Returns the running servers that :func:`flightcache.open` has started for you, in any process."""
    found = []
    for directory in sorted(path.parent for path in _directory.root().glob("*/socket")):
        _directory.check_private(directory)
        # Hold the startup lock while reading, so that a concurrent restart cannot yield the new server's token with the old server's port.
        with contextlib.suppress(FileNotFoundError), _directory.starting(directory):
            if _directory.is_ready(directory):
                location, token = ((directory / name).read_text() for name in ("location", "token"))
                pid = _directory.listener_pid(directory) or int((directory / "pid").read_text())
                found.append(LocalServer(_directory.source_of(directory), directory.name.partition("-")[2], location, token, pid, directory))
    return found
