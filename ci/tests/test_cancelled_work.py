"""Work stops on all nodes when its statement ends, and when the node that received it counts as dead."""

import concurrent.futures
import signal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import until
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


def start(pool, cluster, statement):
    error = pool.submit(cluster.user("steward").refusal, statement.format(f"'{cluster.lake}large.parquet'"))
    until(lambda: all(jobs(cluster.nodes)), "all nodes compute")
    return error


def test_peers_stop_when_the_statement_is_cancelled(cluster):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        for statement in (JOIN, GROUPS):
            start(pool, cluster, statement)
            assert cluster.user("admin").command("statements", "--cancel-user", "token:steward")[0] == 0
            until(lambda: not any(jobs(cluster.nodes)), "no node computes")


def test_peers_stop_when_the_receiving_node_counts_as_dead(cluster):
    receiver, *peers = cluster.nodes

    def held_bytes():
        return [metric(peer, "flightcache_statement_memory_bytes") for peer in peers]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        start(pool, cluster, JOIN)
        try:
            until(lambda: all(held_bytes()), "the peers hold the join's rows")
            receiver.process.send_signal(signal.SIGSTOP)
            # The stopped jobs are still counted until the receiver's connections time out.
            until(lambda: not any(held_bytes()), "the peers have dropped the join")
        finally:
            receiver.process.kill()
