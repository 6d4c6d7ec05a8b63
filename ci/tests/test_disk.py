"""A disk below the memory: what `kill -9` leaves, and that it is never wrong."""

import io
import random
import threading
import time

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import Server
from conftest import seed as varied


def parquet(seed, rows=200_000):
    values = np.random.default_rng(seed)
    table = pa.table({"version": np.full(rows, seed), "a": values.integers(0, 1 << 40, rows), "b": values.random(rows)})
    file = io.BytesIO()
    pq.write_table(table, file, row_group_size=50_000)
    return table, file.getvalue()


def start(s3, disk, *args, disk_capacity="512MiB"):
    return Server("--source", "s3://lake/", "--disk", str(disk), "--disk-capacity", disk_capacity, *args, env=s3.env)


def until(condition, seconds=180):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "not in time"
        time.sleep(0.2)


@pytest.mark.slow
@pytest.mark.seconds(35)
def test_a_killed_server_finds_again_what_two_requests_used(s3, tmp_path):
    tables = {s3.put(f"disk/{seed}.parquet", data): table for seed in range(4) for table, data in [parquet(seed)]}
    server = start(s3, tmp_path, "--capacity", "256MiB", "--freshness", "immutable")
    for url in [*tables, *tables]:
        server.scan(url)
    # 4 footers, and 3 columns of 4 row groups in each of 4 objects: written by half a minute after the first of them.
    until(lambda: server.act("stats")[0]["disk_records"] == 4 + 48)
    server.process.kill()
    server.process.wait()

    # Memory for a fraction of it.
    server = start(s3, tmp_path, "--capacity", "4MiB", "--freshness", "immutable")
    until(lambda: server.act("stats")[0]["disk_records"] == 4 + 48)
    for url, table in [*tables.items(), *tables.items()]:
        assert server.scan(url).equals(table)
    stats = server.act("stats")[0]
    assert stats["store_bytes"] == 0 and stats["chunks_from_disk"] >= 48, stats
    server.stop()


def test_servers_that_are_killed_under_load_tell_nothing_wrong(s3, tmp_path):
    # Each object changes between two lives of the server, and under its readers.
    versions = [parquet(seed) for seed in range(6)]
    choice = random.Random(varied(7))
    for life in range(6):
        # Small segments: they are finished while it lives.
        server = start(s3, tmp_path, "--capacity", "8MiB", "--freshness", "always", disk_capacity="64MiB")
        current = {}
        for name in "abc":
            current[name] = choice.randrange(len(versions))
            s3.put(f"killed/{name}.parquet", versions[current[name]][1])
        wrong, reads = [], []

        def read(name):
            for _ in range(200):
                try:
                    found = server.scan(f"s3://lake/killed/{name}.parquet")
                except Exception:
                    # It was killed.
                    return
                reads.append(name)
                if not found.equals(versions[current[name]][0]):
                    wrong.append((life, name, found["version"][0].as_py(), current[name]))

        readers = [threading.Thread(target=read, args=(name,)) for name in "abc"]
        for reader in readers:
            reader.start()
        until(lambda: len(reads) >= 5 + choice.randrange(30) and server.act("stats")[0]["disk_records"] > 0)
        server.process.kill()
        server.process.wait()
        for reader in readers:
            reader.join()
        assert not wrong
