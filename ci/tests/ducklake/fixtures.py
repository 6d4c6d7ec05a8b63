"""The fixture `site`, which makes DuckLakes and serves them, and the PostgreSQL server of their catalogs."""

import contextlib
import pathlib
import re
import subprocess
import types
import urllib.parse

import beside_postgres
import conftest
import psycopg
import pytest
from formats.catalogs import catalog_section
from formats.clients import serving
from formats.reference import Reference
from outage import Switch

from .writer import NUMBERS, Lake, duckdb_process

ORDERS = Reference("lake.main.orders")
# Each password in the tests starts with this word, which no encoding changes.
SECRET = "hushhush"
PASSWORD = f"{SECRET} p@ss:w/rd"
both_databases = pytest.mark.parametrize("database", ["sqlite", "postgres"])


class Postgres:
    """A server in which the role `reader` needs a password, may only select, and has its statements logged."""

    def __init__(self, url):
        self.url = url
        self.port = urllib.parse.urlsplit(url).port
        self.directory = pathlib.Path(self.run("SHOW data_directory")[0][0])
        self.log = self.directory.parent / "log"
        self.run(f"CREATE ROLE reader LOGIN PASSWORD '{PASSWORD}'", "ALTER ROLE reader SET log_statement = 'all'")
        self.restart("host all reader all scram-sha-256")

    def run(self, *statements, url=None):
        with psycopg.connect(url or self.url, autocommit=True) as connection:
            cursor = [connection.execute(statement) for statement in statements][-1]
            return cursor.fetchall() if cursor.description else None

    def restart(self, rule=None):
        """`rule` is the line of `pg_hba.conf` for the readers."""
        if rule:
            (self.directory / "pg_hba.conf").write_text(f"host all analyst all trust\n{rule}\n")
        command = [beside_postgres.program("pg_ctl"), "restart", "-D", self.directory, "-l", self.log]
        owner = self.directory.owner()
        subprocess.run(command, user=owner, cwd=self.directory, check=True, stdout=subprocess.DEVNULL)

    def new_database(self):
        name = f"catalog{next(NUMBERS)}"
        url = f"{self.url.rpartition('/')[0]}/{name}"
        self.run(f"CREATE DATABASE {name}")
        self.run("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader", "ALTER DEFAULT PRIVILEGES GRANT USAGE ON SCHEMAS TO reader", url=url)
        return url

    @contextlib.contextmanager
    def statements(self):
        """Yields a list that has the statements of `reader` once the block ends."""
        found = []
        start = self.log.stat().st_size
        yield found
        # The further lines of a statement start with a tab.
        found += re.findall(r"LOG:  (?:statement|execute [^:]*): (.*(?:\n\t.*)*)", self.log.read_bytes()[start:].decode())


class Tap(Switch):
    """A proxy that keeps the bytes of all responses in `received`."""

    def __init__(self, endpoint):
        self.received = bytearray()
        super().__init__(endpoint)

    def relay(self, client, upstream, is_request):
        def send(data):
            self.received += data
            client.sendall(data)

        return super().relay(types.SimpleNamespace(recv=client.recv, sendall=send), upstream, is_request)


def reader_uri(lake, port=None, password=PASSWORD):
    """Returns the URI by which a server reads a lake's catalog."""
    if lake.is_sqlite:
        return f"sqlite://{lake.database}"
    url = urllib.parse.urlsplit(lake.database)
    return f"postgresql://reader{':' + urllib.parse.quote(password, safe='') if password else ''}@127.0.0.1:{port or url.port}{url.path}"


def catalog(uri, name="lake", **keys):
    return catalog_section(name=name, kind="ducklake", uri=uri, **keys)


class Site:
    """Makes lakes and servers that end with the test. The directory `data` is the servers' source, and SQLite's files lie outside it."""

    def __init__(self, request, directory, stack):
        self.request = request
        self.directory = directory
        self.stack = stack
        self.data = directory / "data"
        self.data.mkdir()

    def lake(self, database, *options, data=None):
        """`database` is `sqlite`, `postgres`, or a `Postgres` of the test's own. The options are those of DuckDB's `ATTACH`."""
        if database == "postgres":
            database = self.request.getfixturevalue("postgres")
        database = self.directory / f"catalog{next(NUMBERS)}.sqlite" if database == "sqlite" else database.new_database()
        return self.closing(Lake(self.request.getfixturevalue("writer"), database, data or self.data, *options))

    def closing(self, resource):
        return self.stack.enter_context(contextlib.closing(resource))

    def flags(self, *sections):
        """Returns the flags of a server with these sections of TOML."""
        path = self.directory / f"server{next(NUMBERS)}.toml"
        path.write_text("\n".join(sections))
        return "--source", f"file://{self.data}/", "--config", path

    def serve(self, what, *flags, freshness="always", nodes=1, env=None):
        """Returns the `Clients` of new servers. `what` is their configuration in TOML, or a lake that gets the name `lake`."""
        text = catalog(reader_uri(what)) if isinstance(what, Lake) else what
        flags = (*self.flags(text), "--freshness", freshness, "--postgres", "127.0.0.1:0", *flags)
        return self.stack.enter_context(serving(nodes, *flags, env=env or {}))

    def psycopg(self, clients, **options):
        """Connects to the PostgreSQL port, where each statement is one request."""
        return self.closing(psycopg.connect(clients.server.postgres, autocommit=True, prepare_threshold=None, **options))


@pytest.fixture(scope="module")
def writer():
    with duckdb_process(conftest) as execute:
        yield execute


@pytest.fixture(scope="module")
def postgres():
    with beside_postgres.postgres() as url:
        yield Postgres(url)


@pytest.fixture
def site(request, tmp_path, writer):
    with contextlib.ExitStack() as stack:
        yield Site(request, tmp_path, stack)
