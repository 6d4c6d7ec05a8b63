"""Work stops on all nodes when its statement ends, and when the node that received it counts as dead."""

import concurrent.futures
import contextlib
import os
import pathlib
import signal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import until
from pyarrow import flight
from tenants import team
from test_sharing import metric

ROWS = 600_000
# Each of these would compute for many minutes.
JOIN = "SELECT sum(levenshtein(repeat(a.u, 40), repeat(b.u, 40))) FROM {0} a JOIN {0} b ON a.id = b.id + 1"
GROUPS = "SELECT g, sum(levenshtein(repeat(u, 40), repeat(reverse(u), 40))) FROM {0} GROUP BY g"


@pytest.fixture
def cluster(tmp_path):
    with team(tmp_path, "--detection-bound", "5s", nodes=3) as started:
        rows = pa.table({"id": range(ROWS), "g": [at % 24 for at in range(ROWS)], "u": [f"user-{at * 7919:09}" for at in range(ROWS)]})
        pq.write_table(rows, started.directory / "lake/large.parquet", row_group_size=25_000)
        yield started


def jobs(nodes):
    return [metric(node, "flightcache_statement_jobs") for node in nodes]


def cpu_seconds(node):
    fields = pathlib.Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def is_computing(node):
    """Returns whether a thread of the node is runnable, which does not depend on how busy the machine is."""
    for thread in pathlib.Path(f"/proc/{node.process.pid}/task").iterdir():
        # A thread may end meanwhile.
        with contextlib.suppress(OSError):
            if (thread / "stat").read_text().rpartition(") ")[2].startswith("R"):
                return True
    return False


def start(pool, cluster, statement):
    user = cluster.user("steward")
    ticket = user.plan(statement.format(f"'{cluster.lake}large.parquet'")).endpoints[0].ticket
    # The reader is iterated, because `read_all` takes a cancellation for Ctrl-C, and interrupts the whole process.
    rows = pool.submit(lambda: list(user.client.do_get(ticket, user.options)))
    until(lambda: all(jobs(cluster.nodes)), "all nodes compute")
    return rows


def test_peers_stop_when_the_statement_is_cancelled(cluster):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        for statement in (JOIN, GROUPS):
            rows = start(pool, cluster, statement)
            assert cluster.user("admin").command("statements", "--cancel-user", "token:steward")[0] == 0
            until(lambda: not any(jobs(cluster.nodes)), "no node computes")
            assert isinstance(rows.exception(), flight.FlightCancelledError)


def test_peers_stop_when_the_receiving_node_counts_as_dead(cluster):
    receiver, *peers = cluster.nodes

    with concurrent.futures.ThreadPoolExecutor() as pool:
        try:
            start(pool, cluster, GROUPS)
            before = [cpu_seconds(peer) for peer in peers]
            until(lambda: all(cpu_seconds(peer) > used + 1 for peer, used in zip(peers, before, strict=True)), "the peers aggregate")
            receiver.process.send_signal(signal.SIGSTOP)
            # The stopped jobs, and their unsent rows, are still counted until the receiver's connections time out.
            until(lambda: not any(is_computing(peer) for _ in range(50) for peer in peers), "no peer computes")
        finally:
            receiver.process.kill()
