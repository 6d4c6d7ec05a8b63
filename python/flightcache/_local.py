"""Starts or joins a server on this host, for one user, source, set of credentials and version of the program.

``_directory.py`` describes the server's files, ``_keeper.py`` runs it, ``_definitions.py`` gives it the source's views, and
``python/src/local.rs`` connects to it.
"""

from __future__ import annotations

import contextlib
import fcntl
import fnmatch
import hashlib
import json
import os
import pathlib
import re
import secrets
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from typing import IO

from . import _definitions, _directory
from ._native import Cache, connect
from .errors import Error, InvalidRequest, NotFound, Unsupported

DISK_CAPACITY = "8GiB"
IDLE_S = 600.0
# The prefixes of the environment variables that may choose a store's credentials, by the scheme of its URLs.
IDENTITY_VARIABLES = {"s3": ("AWS_",), "gs": ("GOOGLE_", "GCS_", "CLOUDSDK_"), "az": ("AZURE_",), "abfss": ("AZURE_",)}
# Patterns of the variables with those prefixes that choose neither credentials nor a store. An unknown variable counts, so credentials never share a server.
IGNORED_VARIABLES = (
    "AWS_*_EXPIRATION", "AWS_PAGER", "AWS_CLI_*", "AWS_DEFAULT_OUTPUT", "AWS_EXECUTION_ENV", "AWS_BEARER_TOKEN_BEDROCK",
    "GOOGLE_API_KEY", "GOOGLE_GENAI_*", "AZURE_OPENAI_*",
)
TRUST = "trust_newest_metadata = true\n"
RESTART = "import sys; sys.path.insert(0, sys.argv[1]); from flightcache._local import restart; restart(*sys.argv[2:])"

# The open `clients` lock files that this process holds, by server directory.
_held: dict[pathlib.Path, IO[str]] = {}


def open(source: str | os.PathLike[str], *, trust_newest_metadata: bool = False) -> Cache:
    """Connects to a server on this host that finds the tables at a URL such as ``s3://bucket/``, or in a local folder.

    The server is started unless you already run one for this source and these credentials. It keeps up to 8 GiB in your cache
    directory, so a new process starts warm. It requires a token that only you can read, and stops ten minutes after the last
    process that opened it has exited. If the server stops, the connection and its pickles start it again. In SQL, a path such as
    ``'cities.parquet'`` is relative to the source. Views belong to the source, so they outlast new credentials and versions.

    ``trust_newest_metadata`` reads an Iceberg table that a catalog wrote from its newest metadata file, which may be that of a failed commit.

    Raises :class:`flightcache.Unsupported` if the program ``flightcache`` is not installed.
    """
    directory = _ensure_running(_directory.root(), _url_of(source), IDLE_S, _search_path(), TRUST if trust_newest_metadata else "")
    return connect((directory / "location").read_text(), token_file=directory / "token")


def launcher(location: str, token_file: str | os.PathLike[str]) -> dict[str, object] | None:
    """Returns the information that ``connect`` needs to reach and restart a local server started by ``flightcache.open``. Returns ``None`` if the location
    and token file do not belong to such a server.

    Pickles of a connection store these two arguments.
    """
    path = pathlib.Path(token_file)
    if not (location.startswith("grpc+tcp://127.0.0.1:") and path.match(f"flightcache/servers/{'[0-9a-f]' * 32}*/token")):
        return None
    directory = path.absolute().parent
    if not os.path.exists(directory / "server.toml"):
        raise InvalidRequest(f"{directory} was removed, or belongs to another host or user: call flightcache.open again")
    _directory.check_private(directory)
    if (directory / "socket").exists():
        _hold(directory)
    url = _directory.source_of(directory)
    cwd = "/"
    with contextlib.suppress(OSError):
        cwd = os.getcwd()
    arguments = ["-I", "-S", "-c", RESTART, str(pathlib.Path(__file__).parents[1]), str(directory.parent), url, str(IDLE_S), cwd]
    arguments += [TRUST] if (directory / "server.toml").read_bytes().startswith(TRUST.encode()) else []
    env = os.environ | {"PATH": _search_path()}
    return {"source": url, "directory": directory, "uid": os.geteuid(), "python": sys.executable, "arguments": arguments, "env": env}


def restart(root: str, url: str, idle_s: str, cwd: str, settings: str = "") -> None:
    """Starts the server unless it is running, and prints its directory.

    This function runs in a separate process, with the environment in which the connection was made.
    """
    # Environment variables may name files by relative paths, so the original working directory is restored.
    with contextlib.suppress(OSError):
        os.chdir(cwd)
    try:
        sys.stdout.buffer.write(bytes(_ensure_running(pathlib.Path(root), url, float(idle_s), os.environ["PATH"], settings)))
    except Error as error:
        sys.exit(str(error))


def _ensure_running(root: pathlib.Path, url: str, idle_s: float, search_path: str, settings: str = "") -> pathlib.Path:
    """Starts the server for ``url`` and these ``settings`` unless it is running, and returns its directory once it is ready."""
    program, version = _program(search_path)
    key = _key(url + settings, IDENTITY_VARIABLES.get(url.partition("://")[0], ()), IGNORED_VARIABLES)
    directory = root / f"{key}-{version}"
    with _directory.explaining_errors(root):
        for folder in (root, directory):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            _directory.check_private(folder)
        with _directory.starting(directory), _directory.file(directory / "running") as running:
            os.utime(directory / "starting")
            _hold(directory)
            # A server that holds its lock without being ready is starting or stopping. One that is ready without its lock has just been killed.
            _directory.wait_until(lambda: _directory.try_lock(running) != _directory.is_ready(directory), directory)
            if _directory.try_lock(running):
                # The packages 0.1.4 and 0.1.5 put all variables of all clouds into the key of a bucket.
                released_key = key if url.startswith("file://") else _key(url, sum(IDENTITY_VARIABLES.values(), ()), ())
                _directory.inherit(directory, {key, released_key})
                _start(directory, url, program, idle_s, running, settings)
    _definitions.catch_up(directory, url)
    return directory


def _key(url: str, prefixes: tuple[str, ...], ignored: tuple[str, ...]) -> str:
    """Returns a digest of the source, and of the environment variables that have one of the ``prefixes`` and match no ``ignored`` pattern."""
    names = [name for name in os.environ if name.startswith(prefixes) and not any(fnmatch.fnmatchcase(name, pattern) for pattern in ignored)]
    return hashlib.sha256(json.dumps([url, sorted((name, os.environ[name]) for name in names)]).encode()).hexdigest()[:32]


def _hold(directory: pathlib.Path) -> None:
    """Prevents the server's idle shutdown for as long as this process runs."""
    # The user may have cleared the cache directory since the file was opened.
    if directory not in _held or os.fstat(_held[directory].fileno()).st_nlink == 0:
        _held[directory] = _directory.file(directory / "clients")
    fcntl.flock(_held[directory], fcntl.LOCK_SH)


def _url_of(source: str | os.PathLike[str]) -> str:
    text = os.fspath(source)
    if "://" not in text:
        folder = pathlib.Path(text).expanduser().resolve()
        if not folder.is_dir():
            cause = "it is a file" if folder.exists() else "no such folder"
            raise NotFound(f"{folder}: {cause}; open takes a folder, or a URL such as s3://bucket/")
        text = f"file://{folder}"
    if set(text) & set("*?["):
        raise InvalidRequest(f"{text}: a source has no *, ? or [ in its name")
    if text.startswith("grpc"):
        raise InvalidRequest(f"{text} is the location of a server: use flightcache.connect")
    return text if text.endswith("/") else f"{text}/"


def _search_path() -> str:
    """Returns the search path for the server program. pip's script folders come first, because they may not be on the PATH."""
    folders = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user")), *os.get_exec_path()]
    return os.pathsep.join(folders)


def _program(search_path: str) -> tuple[str, str]:
    """Returns the program's path and its version."""
    if not (program := shutil.which("flightcache", path=search_path)):
        raise Unsupported("open needs the program flightcache: pip install 'flightcache[server]', or put it on the PATH")
    done = subprocess.run([program, "--version"], stdin=subprocess.DEVNULL, capture_output=True, errors="replace")
    if not (version := re.search(r"\d+\.\d+\.\d+", done.stdout)):
        raise InvalidRequest(f"{program} prints no version, and exits with status {done.returncode}: {done.stderr.strip()}")
    return os.path.abspath(program), version[0]


def _start(directory: pathlib.Path, url: str, program: str, idle_s: float, running: IO[str], settings: str) -> None:
    """Starts the server under a supervisor process (``_keeper.py``), and returns when the server is ready."""
    command = [program, "serve", "--config", str(directory / "server.toml"), "--source", url, "--discover", "--log", "warn"]
    command += ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--data-directory", str(directory / "data")]
    command += ["--disk", str(directory / "disk"), "--disk-capacity", DISK_CAPACITY]
    command += ["--freshness", "always"] if url.startswith("file://") else []
    _directory.remove_old_disks(directory.parent)
    (directory / "location").unlink(missing_ok=True)
    # Each run gets a new token, because other clients may still send the previous token to the previous port.
    token = f"fct_{secrets.token_urlsafe(32)}"
    digest = hashlib.sha256(token.encode()).hexdigest()
    role = f'[[access.role]]\nname = "owner"\nread = [{json.dumps(url, ensure_ascii=False)}]\nmanage = true\ntokens = {{owner = "sha256:{digest}"}}\n'
    config = f"{settings}[access]\nprivate_metrics = true\ncluster_secret = {json.dumps(str(directory / 'secret'), ensure_ascii=False)}\n{role}"
    for name, text in [("token", token), ("secret", secrets.token_urlsafe(32)), ("server.toml", config)]:
        with _directory.file(directory / f"{name}.new", os.O_TRUNC) as file:
            file.write(text)
        (directory / f"{name}.new").rename(directory / name)
    keeper = [sys.executable, "-I", str(pathlib.Path(__file__).with_name("_keeper.py")), str(directory), str(idle_s), str(running.fileno())]
    env = {name: value for name, value in os.environ.items() if not name.startswith("FLIGHTCACHE_")}
    with _directory.file(directory / "log", os.O_TRUNC | os.O_APPEND) as log, _directory.socket_address(directory) as address:
        command += ["--listen-unix", address]
        # In a session of its own, the server outlives this process's terminal and its Ctrl-C.
        subprocess.run(
            [*keeper, *command], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, env=env, pass_fds=[running.fileno()], start_new_session=True
        )
    if not (directory / "location").exists():
        # If the disk is full, the server could not log the cause. This test write then raises the error instead.
        with tempfile.TemporaryFile(dir=directory) as probe:
            probe.write(os.urandom(1 << 16))
        cause = " ".join((directory / "log").read_text(errors="replace").splitlines())[-2000:]
        raise InvalidRequest(f"the server for {url} has not started: {cause}")
