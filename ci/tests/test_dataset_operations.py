"""What operators see of writing: its settings, `flightcache check`, listings, statistics and metrics."""

import os
import random
import re
import shutil
import subprocess
import tomllib

import pyarrow as pa
import pytest
from access import section
from conftest import BIN, Server, free_ports
from doors import until
from source_states import admin_get
from test_check import SMALL
from test_write_rights import ROWS, User


def run(*args, **variables):
    return subprocess.run([BIN / "flightcache", *args], capture_output=True, text=True, env=os.environ | variables, timeout=120)


def metrics(server):
    return {name: float(value) for name, value in re.findall(r"^flightcache_(\S+) (\S+)$", admin_get(server, "/metrics"), re.M)}


def test_settings_add_up_and_load_back(tmp_path):
    (tmp_path / "out").mkdir()
    config = tmp_path / "server.toml"
    config.write_text('writable = "out"\nScratch-Capacity = "1GiB"\nscratch_max_ttl = "2h"\n')
    variables = {"FLIGHTCACHE_WRITABLE": "s3a://lake/a s3://lake/a/,gcs://pond", "FLIGHTCACHE_SCRATCH_CAPACITY": "2GiB"}
    printed = run("serve", "--print-config", "--config", config, "--scratch-repair-rate", "8MiB/s", **variables).stdout
    assert {key: value for key, value in tomllib.loads(printed).items() if key.startswith(("scratch", "writable"))} == {
        "writable": [f"file://{tmp_path}/out/", "s3://lake/a/", "gs://pond/"],
        "scratch_capacity": "2.0 GiB",
        "scratch_ttl": "2h",
        "scratch_max_ttl": "2h",
        "scratch_alone": "off",
        "scratch_repair_delay": "10s",
        "scratch_repair_rate": "8.0 MiB",
    }
    config.write_text(printed)
    assert run("serve", "--print-config", "--config", config).stdout == printed


@pytest.mark.parametrize("flag, code, message", [
    ("--writable=scratch://", 2, "--scratch-capacity turns it on"),
    ("--source=scratch://", 2, "--scratch-capacity turns it on"),
    ("--writable=s3://lake/out/*", 2, "without a wildcard"),
    ("--writable=true", 2, "neither a URL"),
    ("--writable=s3://me:hush@lake/", 2, "no password"),
    ("--scratch-ttl=0", 2, "every dataset expires"),
    ("--scratch-ttl=3600", 2, "the unit is missing"),
    ("--scratch-ttl=8d", 2, "longer than scratch_max_ttl, 7days"),
    ("--scratch-max-ttl=100y", 2, "10 years"),
    ("--scratch-repair-rate=0", 2, "cannot be 0"),
    ("--scratch-capacity=16", 0, "scratch_capacity is only 16 bytes"),
    ("--scratch-repair-delay=5M", 0, "M means months"),
])
def test_a_mistake_in_a_setting_is_named(flag, code, message):
    done = run("serve", "--print-config", "--source", "s3://lake/", flag)
    assert done.returncode == code and message in done.stderr and "hush" not in done.stderr, done.stderr


def test_check_passes_and_writes_nothing(s3, tmp_path):
    config = tmp_path / "server.toml"
    config.write_text('[tables]\nt = "scratch://etl/t"\n' + section([{"read": ["scratch://etl"], "write": ["scratch://", "s3://lake/"]}]))
    flags = ["--source", "s3://lake/", tmp_path, "--writable", "s3://lake/checked/", tmp_path / "out", "--data-directory", tmp_path / "data"]
    done = run("check", *SMALL, "--config", config, *flags, "--scratch-capacity", "1MiB", **s3.env)
    assert done.returncode == 0 and "writable: 2 within" in done.stdout and "data/scratch: 1.0 MiB, of" in done.stdout, done.stdout
    assert list(tmp_path.iterdir()) == [config] and s3.fs.get_file_info("lake/checked").type.name == "NotFound"


def test_check_names_each_problem(tmp_path):
    def problems(*flags):
        done = run("check", *SMALL, *flags)
        assert done.returncode == 1, done.stdout
        return done.stdout.splitlines()

    config = tmp_path / "server.toml"
    config.write_text(section([{"write": ["scratch://etl/", f"file://{tmp_path}/other/"]}]))
    outside, blocked, scratch, role = problems("--config", config, "--source", tmp_path, "--writable", "s3://laek/", config / "out")
    assert "s3://laek/" in outside and "source" in outside and "is not a directory" in blocked
    assert scratch.endswith("set scratch_capacity") and role.endswith("add it to writable")
    [memory] = problems("--scratch-capacity", "900PiB")
    assert memory.startswith("memory:") and "+ scratch_capacity 900.0 PiB" in memory
    [disk] = problems("--scratch-capacity", "900PiB", "--data-directory", tmp_path)
    assert disk.endswith("lower scratch_capacity")
    most = str(shutil.disk_usage(tmp_path).free * 2 // 3)
    [shared] = problems("--scratch-capacity", most, "--data-directory", tmp_path, "--disk", tmp_path, "--disk-capacity", most)
    assert "beside disk_capacity" in shared


@pytest.fixture
def start():
    """Starts servers that have a scratch space and no source."""
    servers = []

    def one(*flags):
        servers.append(Server("--scratch-capacity", "64MiB", *flags, env={}))
        return servers[-1]

    yield one
    for server in servers:
        server.process.kill()
        server.process.wait()


def test_listings(start):
    user = User(start("--scratch-ttl", "1h"))
    assert user.ls("scratch://") == {}
    written = {name: user.put(f"scratch://{name}") for name in ("t", "team/a", "team/deep/b", "teams")}
    team = ["team/a", "team/deep/b"]
    for asked, names in [("", written), ("t", ["t"]), ("t/", ["t"]), ("team", team), ("team/", team), ("team/a", ["team/a"])]:
        assert list(user.ls(f"scratch://{asked}")) == [f"scratch://{name}" for name in names], asked
    for missing in ("tea", "T", "team/de"):
        with pytest.raises(pa.ArrowKeyError, match="no such dataset"):
            user.ls(f"scratch://{missing}")
    for glob in ("*", "team/*"):
        with pytest.raises(pa.ArrowInvalid, match="without wildcards"):
            user.ls(f"scratch://{glob}")
    [entry] = user.ls("t").values()
    assert (entry["kind"], entry["size_bytes"]) == ("dataset", written["t"]["bytes"])
    assert entry["dataset"].items() >= {"owner": "everybody", "rows": 3, "health": "healthy", "expires_ms": written["t"]["expires_ms"]}.items()
    assert entry["dataset"]["expires_ms"] - entry["modified_ms"] == pytest.approx(3_600_000, abs=60_000)


def test_statistics_are_bounded_and_metrics_count_writes(start):
    server = start()
    user = User(server)
    size = sum(user.put(f"scratch://many/{number}")["bytes"] for number in range(100))
    size += user.put("scratch://many/largest", pa.table({"id": range(1000)}))["bytes"]
    scratch = user.act("stats")[0]["scratch"]
    assert (scratch["dataset_count"], len(scratch["datasets"]), scratch["datasets"][0]["url"]) == (101, 100, "scratch://many/largest")
    counted = metrics(server)
    assert counted['writes_total{operation="put",status="ok"}'] == counted['scratch_datasets{health="healthy"}'] == 101
    assert (counted["written_bytes_total"], counted["active_puts"], counted["scratch_capacity_bytes"]) == (size, 0, 64 << 20)
    assert counted["scratch_data_bytes"] == counted["scratch_stored_bytes"] == scratch["stored_bytes"] >= size
    user.act("delete", url="scratch://many/", recursive=True)
    until(lambda: metrics(server)["scratch_stored_bytes"] == 0, "the space is freed")
    assert metrics(server).items() >= {'writes_total{operation="delete",status="ok"}': 1, 'scratch_datasets{health="healthy"}': 0}.items()


@pytest.mark.slow
@pytest.mark.seconds(12)
def test_metrics_follow_a_lost_node_and_its_repair(start):
    port = free_ports(4)
    seeds = f"127.0.0.1:{port},127.0.0.1:{port + 1}"

    def node(number):
        return start("--cluster", "ops", "--gossip", f"127.0.0.1:{port + number}", "--scratch-repair-delay", "0", "--seed", seeds)

    def total(name):
        return sum(metrics(server).get(name, 0) for server in nodes)

    nodes = [node(number) for number in range(3)]
    until(lambda: total('cluster_nodes{state="active"}') == 9, "the cluster forms")
    table = pa.table({"noise": [random.Random(row).randbytes(1000) for row in range(1000)]})
    size = User(nodes[0]).put("scratch://t", table, redundancy="2+1")["bytes"]
    assert (total("scratch_data_bytes"), total("scratch_stored_bytes")) == pytest.approx((size, 1.5 * size), rel=0.02)
    nodes.sort(key=lambda server: metrics(server)["scratch_data_bytes"])
    nodes.pop().process.kill()
    until(lambda: total('scratch_datasets{health="degraded"}') == 2, "both nodes see the loss")
    user = User(nodes[0])
    user.put("scratch://larger", pa.concat_tables([table, ROWS], promote_options="default"))
    assert [dataset["health"] for dataset in user.act("stats")[0]["scratch"]["datasets"]] == ["degraded", "healthy"]
    user.act("evict", url="scratch://t/")
    assert user.get("scratch://t") == table and total("scratch_decoded_stripes_total") > 0
    nodes.append(node(3))
    until(lambda: total('scratch_datasets{health="healthy"}') == 6, "the shard is rebuilt")
    until(lambda: total("scratch_repaired_bytes_total") >= size / 2, "the repair is counted")
    assert total("scratch_damaged_shards_total") == 0
