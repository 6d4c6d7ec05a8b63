"""A node whose data directory hangs, or whose store responds at a trickle, goes on and says so."""

import contextlib
import json
import os
import random

import pyarrow as pa
import pytest
from bucket import bucket
from conftest import Server, free_ports
from counted import parquet
from doors import until
from outage import Switch
from released_samples import serving

SLOW_STORE = "the store responds very slowly"


def test_a_node_follows_its_cluster_while_its_data_directory_hangs(tmp_path):
    first = free_ports(2)

    def start(stack, at, *flags, log=None):
        cluster = ("--cluster", f"hangs-{first}", "--seed", f"127.0.0.1:{first}", "--gossip", f"127.0.0.1:{first + at}")
        node = Server("--source", f"file://{tmp_path}/", *cluster, *flags, env={}, log=log)
        stack.callback(node.process.wait)
        stack.callback(node.process.kill)
        return node

    def states():
        return [each["state"] for each in node.act("slot_map")[0]["nodes"]]

    with contextlib.ExitStack() as stack:
        node = start(stack, 0, "--data-directory", tmp_path / "data", log=stack.enter_context((tmp_path / "log").open("w")))
        until(lambda: states() == ["active"], "the node is alone")
        # Opening a pipe for writing blocks until it has a reader.
        os.mkfifo(pipe := tmp_path / "data/node.json.new")
        other = start(stack, 1)
        until(lambda: states() == ["active", "active"], "the other node joins")
        other.stop()
        until(lambda: states() == ["active"], "the other node leaves")
        until(lambda: "the data directory is slow or hangs" in (tmp_path / "log").read_text(), "the node warns")

        stack.callback(os.close, os.open(pipe.rename(tmp_path / "pipe"), os.O_RDONLY | os.O_NONBLOCK))
        until(lambda: json.loads((tmp_path / "data/node.json").read_text())["epoch"] == node.act("slot_map")[0]["epoch"], "the last epoch is stored")


@pytest.mark.parametrize("slow", ["read", "listing"])
def test_a_lone_node_warns_once_of_a_store_that_responds_at_a_trickle(tmp_path, slow):
    with bucket() as store, contextlib.closing(Switch(store.env["AWS_ENDPOINT_URL"])) as link, (tmp_path / "log").open("w") as log:
        # The object and the listing each have about 60 KB, and the link passes 50 KB a second.
        store.objects["t/a.parquet"] = parquet(pa.table({"noise": [random.Random(1).randbytes(60_000 if slow == "read" else 1)]}))
        store.objects.update({f"t/_{at:0500}": b"" for at in range(100 if slow == "listing" else 0)})
        link.set("crawling")
        with serving(store, env={"AWS_ENDPOINT_URL": link.endpoint}, log=log) as server:
            assert server.scan("s3://lake/t/").num_rows == 1
    [line] = [line for line in (tmp_path / "log").read_text().splitlines() if SLOW_STORE in line]
    assert "WARN" in line and ("t/a.parquet" in line) == (slow == "read")
