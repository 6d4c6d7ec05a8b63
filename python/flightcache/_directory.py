"""The private directory of a server that :func:`flightcache.open` starts.

Its name is ``KEY-VERSION``, or ``KEY`` if release 0.1.4 created it. It holds the disk tier, the definitions, the log, the token,
the secret with which ``_definitions.py`` signs its requests, the socket, the addresses, and three lock files:

- ``starting`` is locked by the one process that is looking for the server, starting it or stopping it.
- ``running`` is locked by the server.
- ``clients`` has a shared lock from each process that has opened the server.

The operating system releases a lock however its holder ends. A process that holds ``starting`` never waits for a lock in another
directory.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import pathlib
import re
import shutil
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import IO

from .errors import Corrupt, Denied, ResourceExhausted, Unavailable

# Only this many of the most recently opened local servers keep their disk cache. Without a limit, disk caches would pile up, because each rotation of
# credentials creates a new directory.
KEPT_DISKS = 4
# Maximum length of a Unix socket's path on macOS. Linux allows 107 bytes.
MAX_ADDRESS_BYTES = 103
WAIT_S = 60.0


# These errors also derive from `OSError`, because programs may catch them by the operating system's exception classes.
class DirectoryFull(OSError, ResourceExhausted):
    """The cache directory's disk is full."""


class DirectoryDenied(PermissionError, Denied):
    """The cache directory cannot be written."""


@contextlib.contextmanager
def explaining_errors(root: pathlib.Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"{error.strerror}: open keeps its servers' files in {root}; set XDG_CACHE_HOME to a folder that is writable and has room"
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            raise DirectoryFull(error.errno, message) from error
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise DirectoryDenied(error.errno, message) from error
        raise


def root() -> pathlib.Path:
    default = "~/Library/Caches" if sys.platform == "darwin" else "~/.cache"
    return pathlib.Path(os.environ.get("XDG_CACHE_HOME") or default).expanduser().absolute() / "flightcache" / "servers"


def check_private(folder: pathlib.Path) -> None:
    if folder.stat().st_uid != os.geteuid() or folder.stat().st_mode & 0o077:
        raise Denied(f"{folder} is open to other users, or is not yours: remove it, or set XDG_CACHE_HOME")


def file(path: pathlib.Path, flags: int = 0) -> IO[str]:
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o600), "r+", encoding="utf-8")


def try_lock(file: IO[str]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextlib.contextmanager
def starting(directory: pathlib.Path) -> Iterator[None]:
    with file(directory / "starting") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            yield
        finally:
            # Closing the file would not release the lock if another thread has forked in the meantime.
            fcntl.flock(lock, fcntl.LOCK_UN)


def wait_until(condition: Callable[[], bool], directory: pathlib.Path) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Unavailable(f"a server hangs, or runs on another host: end the process that has {directory / 'running'} open")
        time.sleep(0.02)


@contextlib.contextmanager
def socket_address(directory: pathlib.Path) -> Iterator[str]:
    """Yields a path to the server's Unix socket that fits the length limit of socket addresses. A long path is shortened with a temporary symbolic link in
    a private folder.
    """
    if len(bytes(directory / "socket")) <= MAX_ADDRESS_BYTES:
        yield str(directory / "socket")
        return
    # The link goes into /tmp, because the path in TMPDIR may be too long as well.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.symlink(directory, f"{folder}/server")
        yield f"{folder}/server/socket"


def is_ready(directory: pathlib.Path) -> bool:
    with socket_address(directory) as address, socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        return probe.connect_ex(address) == 0 and (directory / "location").exists()


def listener_pid(directory: pathlib.Path) -> int | None:
    """Returns the id of the process that listens on the server's socket, or ``None`` if this process cannot see one. Unlike the id in the file ``pid``, it
    cannot be that of a server which has ended.
    """
    # macOS calls these SOL_LOCAL and LOCAL_PEERPID. On both systems, the option's value begins with the id.
    level, option = (0, 2) if sys.platform == "darwin" else (socket.SOL_SOCKET, socket.SO_PEERCRED)
    with contextlib.suppress(OSError), socket_address(directory) as address, socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        probe.connect(address)
        # The id is 0 for a process in another PID namespace.
        return int(struct.unpack_from("i", probe.getsockopt(level, option, 12))[0]) or None
    return None


def source_of(directory: pathlib.Path) -> str:
    path = directory / "server.toml"
    if not (found := re.search(rb'^read = \[(".*")\]$', path.read_bytes(), re.MULTILINE)):
        raise Corrupt(f"{path} names no source: remove its folder")
    return str(json.loads(found[1]))


def version_of(directory: pathlib.Path) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", directory.name.partition("-")[2])]


def inherit(directory: pathlib.Path, keys: set[str]) -> None:
    """Carries a local server's state over to a new release's directory. Copies the previous release's definitions, and moves its disk cache unless the old
    server is still running. ``keys`` are the keys that releases give to this source and these credentials.
    """
    versions = [data.parent for key in sorted(keys) for data in directory.parent.glob(f"{key}*/data")]
    previous = max((other for other in versions if version_of(other) <= version_of(directory)), key=version_of, default=directory)
    if previous == directory or directory in versions:
        return
    shutil.rmtree(directory / "data.new", ignore_errors=True)
    (directory / "data.new").mkdir()
    for path in filter(pathlib.Path.is_file, (previous / "data").iterdir()):
        shutil.copy(path, directory / "data.new")
    (directory / "data.new").rename(directory / "data")
    with _if_stopped(previous) as is_stopped, contextlib.suppress(OSError):
        if is_stopped:
            (previous / "disk").rename(directory / "disk")


def remove_old_disks(root: pathlib.Path) -> None:
    for path in sorted(root.glob("*/starting"), key=os.path.getmtime, reverse=True)[KEPT_DISKS:]:
        with _if_stopped(path.parent) as is_stopped:
            if is_stopped:
                shutil.rmtree(path.with_name("disk"), ignore_errors=True)


@contextlib.contextmanager
def _if_stopped(directory: pathlib.Path) -> Iterator[bool]:
    """Yields whether the directory's server is stopped. If it is, no server can start there until the block ends."""
    with file(directory / "starting") as starting, file(directory / "running") as running:
        yield try_lock(starting) and try_lock(running)
