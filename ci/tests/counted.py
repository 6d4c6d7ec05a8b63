"""Servers on a bucket in memory, and what a read costs there."""

import contextlib
import io
import types

import conftest
import pyarrow as pa
import pyarrow.parquet as pq
from bucket import bucket
from doors import Doors, cluster


def parquet(columns, **options):
    out = io.BytesIO()
    pq.write_table(pa.table(columns), out, **options)
    return out.getvalue()


class Lake:
    """`nodes` serve the bucket `store`. Reuse is off by default, so that each read needs its chunks."""

    def __init__(self, store, nodes):
        self.store, self.nodes, self.server = store, nodes, nodes[0]
        self.sql = Doors(self.server, None).execute
        self.scan = self.server.scan

    def put(self, key, data):
        self.store.objects[key] = data
        return f"s3://lake/{key}"

    def total(self, name):
        return sum(node.act("stats")[0][name] for node in self.nodes)

    @contextlib.contextmanager
    def cost(self):
        """Yields what has `requests` and `bytes` once the block ends."""
        spent = types.SimpleNamespace(requests=-self.total("store_requests"), bytes=-self.total("store_bytes"))
        yield spent
        spent.requests += self.total("store_requests")
        spent.bytes += self.total("store_bytes")

    @contextlib.contextmanager
    def free(self):
        with self.cost() as spent:
            yield
        assert spent.requests == 0, spent


@contextlib.contextmanager
def lake(*flags, nodes=1, objects=(), reuse="off"):
    flags = ("--source", "s3://lake/", "--freshness", "immutable", "--reuse", reuse, *flags)
    with bucket() as store, cluster(conftest, nodes, *flags, env=store.env) as servers:
        store.objects.update(objects)
        yield Lake(store, servers)
