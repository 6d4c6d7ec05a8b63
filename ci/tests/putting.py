"""Puts and deletes by plain pyarrow, and tables to put."""

import json
import urllib.request

import numpy as np
import pyarrow as pa
import pyarrow.flight as flight


class Put:
    """An open DoPut. Only `commit` commits it."""

    def __init__(self, server, url, schema, **options):
        command = flight.FlightDescriptor.for_command(json.dumps({"url": url, "explicit_commit": True, **options}))
        self.writer, self.results = server.client.do_put(command, schema, getattr(server, "options", None))

    def write(self, table):
        self.writer.write(table)
        return self

    def commit(self):
        with self.writer:
            self.writer.write_metadata(b"commit")
            self.writer.done_writing()
            result = self.results.read()
        return json.loads(result.to_pybytes())


def put(server, url, table, **options):
    return Put(server, url, table.schema, **options).write(table).commit()


def delete(server, url, **options):
    return server.act("delete", {"url": url, **options})[0]


def ids(*values):
    return pa.table({"id": pa.array(values, pa.int64())})


def ids_at(server, url):
    return sorted(server.scan(url)["id"].to_pylist())


def noise(mib, seed=0):
    """A table that takes so many MiB as Parquet too, and a row group for each 8 MiB."""
    values = np.random.default_rng(seed).integers(-(2**63), 2**63 - 1, mib << 17)
    return pa.Table.from_batches(pa.table({"id": values}).to_batches(1 << 17))


def metric(server, name):
    with urllib.request.urlopen(f"{server.admin}/metrics") as response:
        return next(float(line.split()[1]) for line in response.read().decode().splitlines() if line.startswith(f"flightcache_{name} "))
