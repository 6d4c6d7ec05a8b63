"""Lists and stops the servers that :func:`flightcache.open` has started."""

from __future__ import annotations

import contextlib
import pathlib
import shutil
from dataclasses import dataclass, field

from . import _directory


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
            # Removing the `pid` file tells the supervisor process to signal the server. Only the supervisor, as the server's parent, can be sure that the
            # process id has not been reused.
            (self.directory / "pid").unlink(missing_ok=True)
            _directory.wait_until(lambda: _directory.try_lock(running), self.directory)
            if remove_disk:
                shutil.rmtree(self.directory / "disk")


def servers() -> list[LocalServer]:
    """Returns the running servers that :func:`flightcache.open` has started for you, in any process."""
    found = []
    for directory in sorted(path.parent for path in _directory.root().glob("*/pid")):
        _directory.check_private(directory)
        # Hold the startup lock while reading, so that a concurrent restart cannot yield the new server's token with the old server's port.
        with contextlib.suppress(FileNotFoundError), _directory.starting(directory):
            if _directory.is_ready(directory):
                location, token, pid = ((directory / name).read_text() for name in ("location", "token", "pid"))
                found.append(LocalServer(_directory.source_of(directory), directory.name.partition("-")[2], location, token, int(pid), directory))
    return found
