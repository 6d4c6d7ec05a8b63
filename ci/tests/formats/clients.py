"""Servers, and the clients that read one snapshot of a table from them."""

import contextlib
import json
import re

import conftest
import grpc
import pyarrow as pa
import pyarrow.flight as flight
import pytest
from doors import ERRORS, Doors, cluster, rows_of

from .compare import assert_rows


class Clients:
    """Clients of a cluster's first node. `scan`, `shares`, `select`, `get` and `cli_select` take a `Reference` and a scan's keys, and return a table."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.server = nodes[0]
        self.doors = Doors(self.server, conftest.BIN / "flightcache")
        self.channel = grpc.insecure_channel(self.server.uri.removeprefix("grpc+tcp://"))
        self.over_flight = [self.scan, self.shares, self.select]

    def close(self):
        self.doors.connection.close()
        self.channel.close()

    def scan(self, table, **scan):
        return self.server.scan(table.url, **table.snapshot, **scan)

    def plan(self, table, **scan):
        return self.server.client.get_flight_info(flight.FlightDescriptor.for_command(json.dumps({"url": table.url, **table.snapshot, **scan})))

    def redeem(self, info):
        return pa.concat_tables([pa.Table.from_batches([], info.schema), *map(self.doors.redeem, info.endpoints)])

    def shares(self, table, **scan):
        return self.redeem(self.plan(table, **scan))

    def select(self, table, **scan):
        return self.doors.execute(statement(table, **scan))

    def get(self, table, **scan):
        options = [f"--{key}={','.join(map(str, value)) if isinstance(value, list) else value}" for key, value in (table.snapshot | scan).items()]
        return pa.ipc.open_stream(self.doors.run("get", table.url, *options, "--format", "arrow")).read_all()

    def cli_select(self, table, **scan):
        return pa.ipc.open_stream(self.doors.run("sql", statement(table, **scan), "--format", "arrow")).read_all()

    def sql(self, text):
        """A statement's rows, as tuples."""
        return rows_of(self.doors.execute(text))

    def expect(self, table, rows, **scan):
        """A scan, its shares and SQL all return these rows."""
        for door in self.over_flight:
            assert_rows(door(table, **scan), rows, f"{door.__name__} of {table.sql} {scan}")

    def expect_ids(self, table, ids, **scan):
        self.expect(table, [(number,) for number in ids], columns=["id"], **scan)

    def messages(self, ticket, headers=()):
        """The FlightData messages of a DoGet, as bytes."""
        do_get = self.channel.unary_stream("/arrow.flight.protocol.FlightService/DoGet")
        return list(do_get(flight.Ticket(ticket).serialize(), metadata=headers))

    def refusal(self, table, **scan):
        """The name of the gRPC status of a scan that fails, and its message. pyarrow does not tell all statuses apart."""
        with pytest.raises(grpc.RpcError) as error:
            self.messages(json.dumps({"url": table.url, **table.snapshot, **scan}).encode())
        return error.value.code().name, error.value.details()

    def expect_refusal(self, table, statuses, *patterns):
        """A scan fails with one of the statuses. Its message, and those of its shares and of SQL, match all patterns."""
        status, message = self.refusal(table)
        assert status in statuses.split(), message
        messages = [message]
        for door in (self.shares, self.select):
            with pytest.raises(ERRORS) as error:
                door(table)
            messages.append(str(error.value))
        unmatched = [(pattern, message) for pattern in patterns for message in messages if not re.search(pattern, message)]
        assert not unmatched, unmatched

    def evict(self, url):
        return self.server.act("evict", {"url": url})[0]

    def stat(self, name):
        """The sum of one statistic over all nodes."""
        return sum(node.act("stats")[0][name] for node in self.nodes)


def statement(table, columns=None, filter=None, limit=None):
    text = f"SELECT {', '.join(columns or '*')} FROM {table.sql}"
    return text + (f" WHERE {filter}" if filter else "") + ("" if limit is None else f" LIMIT {limit}")


@contextlib.contextmanager
def serving(size, *flags, env):
    """Clients of a new cluster of `size` nodes."""
    with cluster(conftest, size, *flags, env=env) as nodes, contextlib.closing(Clients(nodes)) as clients:
        yield clients
