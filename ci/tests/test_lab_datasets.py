"""Random writes to scratch datasets on four hosts, while servers are killed, wiped, drained and split, and shards are damaged. A model says what
each read has to return. Needs network namespaces, and is skipped without."""

import json
import random
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import BIN, seed

from lab.cluster import Cluster, Store, until
from lab.hosts import SERVERS, Hosts, missing

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]

NAMES = ("a", "b", "team/c")
SETTINGS = ("--scratch-capacity", "256MiB", "--scratch-repair-delay", "2s", "--drain", "20s", "--log", "warn")
FAULTS = ("kill", "wipe", "drain", "damage", "split")


def part(number):
    """Every third is tiny."""
    rows = 40_000 if number % 3 else 10
    return pa.table({"part": np.full(rows, number), "x": np.random.default_rng(number).random(rows)})


class Model:
    """Applies the writes in order. One that failed, or was made beyond a partition, may or may not show."""

    def __init__(self):
        self.writes = {name: [] for name in NAMES}

    def allowed(self, name, side):
        states = {()}
        for mode, parts, is_acknowledged, written_on in self.writes[name]:
            changed = {state + parts if mode == "append" else parts for state in states}
            states = changed if is_acknowledged and (side == written_on or None in (side, written_on)) else states | changed
        return states

    def settle(self, name, parts):
        self.writes[name] = [("replace", parts, True, None)]


class Run:
    def __init__(self, store, chance):
        self.store, self.chance, self.model = store, chance, Model()
        self.cluster = Cluster(store, BIN, SERVERS, "datasets", SETTINGS)
        self.island, self.damaged, self.parts, self.acknowledged = (), [], 0, 0

    def side(self, host):
        return host in self.island if self.island else None

    def cli(self, host, *words):
        command = [BIN / "flightcache", "--server", self.cluster.node[host].uri, *words]
        process = self.store.hosts.popen(host, command, env=self.store.env, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        out, error = process.communicate()
        return (None, error.decode()) if process.returncode else (out, None)

    def file(self):
        self.parts += 1
        path = self.store.directory / f"{self.parts}.parquet"
        pq.write_table(part(self.parts), path)
        return path

    def write(self, host):
        name, mode = self.chance.choice(NAMES), self.chance.choice(["append", "append", "append", "replace", "delete"])
        if mode == "delete":
            _, error = self.cli(host, "rm", f"scratch://{name}")
        else:
            redundancy = self.chance.choice([(), (), ("--redundancy", "2"), ("--redundancy", "2+1")])
            _, error = self.cli(host, "put", self.file(), f"scratch://{name}", "--mode", mode, *redundancy)
        print(host, mode, name, self.parts, error)
        self.acknowledged += error is None
        self.model.writes[name].append((mode, () if mode == "delete" else (self.parts,), error is None, self.side(host)))

    def read(self, host, name):
        """Reads the shards, and not the cache. Only a partition may make it fail."""
        self.cli(host, "evict", f"scratch://{name}/")
        out, error = self.cli(host, "get", f"scratch://{name}", "--format", "parquet")
        if error and "no such dataset" not in error:
            assert self.island and "too few shards" in error, f"{host}: {error}"
            return None
        parts = ()
        if out:
            table = pq.read_table(pa.BufferReader(out))
            parts = tuple(table["part"].unique().to_pylist())
            assert table.equals(pa.concat_tables(map(part, parts))), f"{host} reads wrong rows of {name}"
        assert parts in self.model.allowed(name, self.side(host)), f"{host} reads {name} as {parts}"
        return parts

    def episode(self, fault):
        victim, partner = self.chance.sample(SERVERS, 2)
        print(fault, victim)
        node = self.cluster.node[victim]
        directory = self.store.directory / f"datasets-{victim}"
        live = [host for host in SERVERS if host != victim or fault in ("damage", "split")]
        if fault == "damage":
            self.damaged = list(directory.glob("scratch/shards/*.shard"))
            for shard in self.damaged:
                content = shard.read_bytes()
                shard.write_bytes(content[:-20] + bytes([content[-20] ^ 1]) + content[-19:])
        assert self.cli(partner, "put", self.file(), "scratch://brief", "--ttl", "3s")[1] is None
        if fault == "split":
            self.island = (victim, partner)
            self.store.hosts.split(*self.island)
            self.cluster.settle(*self.island)
            self.cluster.settle(*set(SERVERS) - set(self.island))
        elif victim not in live:
            with ThreadPoolExecutor() as pool:
                writing = pool.submit(self.write, partner)
                node.stop() if fault == "drain" else node.kill()
                writing.result()
            self.cluster.settle(*live)
        for _ in range(4):
            self.write(self.chance.choice(live))
            for name in NAMES:
                self.read(self.chance.choice(live), name)
        if fault == "wipe":
            shutil.rmtree(directory / "scratch")
        if fault == "split":
            self.store.hosts.heal()
        if victim not in live:
            node.start()
            node.ready()
        self.island = ()
        self.cluster.settle(*SERVERS)
        for name in NAMES:
            (parts,) = {self.read(host, name) for host in SERVERS}
            self.model.settle(name, parts)
        until(self.is_repaired, "all datasets are healthy, the brief one has expired, and nothing else is stored")

    def is_repaired(self):
        datasets = json.loads(self.cli(SERVERS[0], "stats", "--json")[0])["scratch"]["datasets"]
        datasets = {dataset["url"]: dataset for dataset in datasets}
        stored = sum(node.metrics()["flightcache_scratch_stored_bytes"] for node in self.cluster.node.values())
        return (
            "scratch://brief" not in datasets
            and not any(shard.exists() for shard in self.damaged)
            and all(dataset["health"] == "healthy" for dataset in datasets.values())
            and stored == sum(dataset["stored_bytes"] for dataset in datasets.values())
        )


def test_no_answer_is_wrong_and_nothing_deleted_returns(tmp_path):
    if reason := missing():
        pytest.skip(f"the laboratory cannot be built: {reason}")
    chance = random.Random(seed(7))
    with Hosts() as hosts:
        run = Run(Store(hosts, tmp_path), chance)
        try:
            for host in SERVERS:
                run.write(host)
            for fault in chance.sample(FAULTS * 2, 2 * len(FAULTS)):
                run.episode(fault)
        finally:
            run.cluster.stop()
    assert run.acknowledged > 20
