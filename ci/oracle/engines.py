"""Our servers and DuckDB, with the same tables."""

import contextlib
import dataclasses
import os
import pathlib
import re
import tempfile
from collections.abc import Iterator
from typing import Any

import conftest
import duckdb
import pyarrow as pa
import pyarrow.flight as flight
from beside_duckdb import plain
from doors import cluster, rows_of
from raw_put import field

from oracle.tables import Table

Rows = list[tuple[Any, ...]]
TABLE_NAME = re.compile(r"\bt\d\b")


class Refused(Exception):
    """The server ended a statement with an error that blames the statement."""


class Internal(Exception):
    """The server ended a statement with an error that blames itself, or did not end it in time."""


@dataclasses.dataclass(frozen=True)
class Servers:
    directory: str
    one_node_uri: str
    cluster_uri: str


@contextlib.contextmanager
def servers() -> Iterator[Servers]:
    with tempfile.TemporaryDirectory() as directory:
        # The number of cores is that of a plan's partitions, so with a fixed one every machine runs the same plans.
        flags = ("--source", f"file://{directory}/", "--freshness", "immutable", "--cores", "2")
        with cluster(conftest, 1, *flags, env={}) as one, cluster(conftest, 3, *flags, env={}) as three:
            yield Servers(directory, one[0].uri, three[0].uri)


def execute(client: flight.FlightClient, sql: str) -> Rows:
    """The server takes Flight SQL's command as a ticket, which saves the round trip that plans the statement."""
    ticket = field(1, "type.googleapis.com/arrow.flight.protocol.sql.CommandStatementQuery") + field(2, field(1, sql))
    try:
        return list(map(plain, rows_of(client.do_get(flight.Ticket(ticket), flight.FlightCallOptions(timeout=60)).read_all())))
    except flight.FlightUnavailableError as error:
        raise RuntimeError(f"a server was lost during: {sql}") from error
    except (flight.FlightError, pa.ArrowException) as error:
        message = re.sub(r"^.*?with message: |\. (gRPC client debug context|Detail:).*", "", " ".join(str(error).split()))
        is_internal = isinstance(error, flight.FlightInternalError | flight.FlightTimedOutError) or "internal error" in message.lower()
        raise (Internal if is_internal else Refused)(message) from error


class Engines:
    """Runs statements on `tables`. An engine gets a table when a statement first names it. One thread of each process may use this."""

    def __init__(self, servers: Servers) -> None:
        self.directory = servers.directory
        self.clients = {False: flight.connect(servers.one_node_uri), True: flight.connect(servers.cluster_uri)}
        self.duck = duckdb.connect(config={"threads": 1, "default_null_order": "nulls_last_on_asc_first_on_desc"})
        self.tables: dict[str, Table] = {}
        self.loaded: dict[str, Table] = {}

    def stale(self, sql: str, suffix: str) -> Iterator[tuple[str, Table]]:
        """The statement's tables that the caller has to load, with their names."""
        for name in TABLE_NAME.findall(sql):
            if self.loaded.get(name + suffix) is not self.tables[name]:
                yield name + suffix, self.tables[name]
                self.loaded[name + suffix] = self.tables[name]

    def ours(self, sql: str, has_statistics: bool = True, is_cluster: bool = False) -> Rows:
        client = self.clients[is_cluster]
        # Processes share the servers.
        suffix = f"_{os.getpid()}_{has_statistics:d}{is_cluster:d}"
        for name, table in self.stale(sql, suffix):
            directory = pathlib.Path(tempfile.mkdtemp(dir=self.directory))
            table.write(directory, has_statistics)
            execute(client, f"CREATE OR REPLACE EXTERNAL TABLE {name} STORED AS PARQUET LOCATION 'file://{directory}/'")
        try:
            return execute(client, TABLE_NAME.sub(rf"\g<0>{suffix}", sql))
        except (Refused, Internal) as error:
            error.args = (str(error).replace(suffix, ""),)
            raise

    def theirs(self, sql: str, is_optimized: bool = True) -> Rows:
        for name, table in self.stale(sql, ""):
            self.duck.execute(f"DROP TABLE IF EXISTS {name}")
            # From memory: DuckDB's own pruning of Parquet overlooks NaN.
            self.duck.from_arrow(table.rows).create(name)
        if is_optimized:
            return list(map(plain, self.duck.execute(sql).fetchall()))
        self.duck.execute("PRAGMA disable_optimizer")
        try:
            return self.theirs(sql)
        finally:
            self.duck.execute("PRAGMA enable_optimizer")

    def accepts(self, sql: str) -> bool:
        try:
            self.theirs(sql)
        except duckdb.Error:
            return False
        return True
