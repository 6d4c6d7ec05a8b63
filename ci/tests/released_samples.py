"""The samples in `ci/released`, and servers that start on copies of them."""

import contextlib
import datetime

from conftest import ROOT, Server, free_ports
from doors import until
from putting import metric

RELEASED = ROOT / "ci/released"
# The samples' first datasets expire on this day.
DATASETS_EXPIRE = datetime.date(2036, 12, 24)


@contextlib.contextmanager
def serving(store, *flags, env=None, log=None):
    server = Server("--source", "s3://lake/", *flags, env=store.env | (env or {}), log=log)
    try:
        yield server
    finally:
        server.stop()


@contextlib.contextmanager
def restored_cluster(store, data, *flags):
    """Three nodes on the data directories in `data`, once all are active."""
    assert datetime.date.today() < DATASETS_EXPIRE, "the sample's datasets have expired: see ci/released/README.md"
    first = free_ports(3)
    gossip = [f"127.0.0.1:{first + at}" for at in range(3)]
    nodes = []
    try:
        for at, address in enumerate(gossip):
            nodes.append(Server(*flags, "--seed", *gossip, "--gossip", address, "--data-directory", data / str(at), env=store.env))
        until(lambda: all(metric(node, 'cluster_nodes{state="active"}') == 3 for node in nodes), "the cluster forms")
        yield nodes
    finally:
        for node in nodes:
            node.process.kill()
            node.process.wait()


def stats(server):
    return server.act("stats")[0]


def tombstones(directory):
    """The manifests of the deleted dataset `gone` in a data directory."""
    return [path for path in directory.glob("scratch/manifests/*.manifest") if b'"name":"gone"' in path.read_bytes()]
