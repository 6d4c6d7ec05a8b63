"""Replays the four original traces on one server and on three, in network namespaces that simulate their published conditions.

It needs root and SeaweedFS, which `source ci/setup` installs. Further flags are passed to `flightcache-bench replay`.
"""

import argparse
import os
import pathlib
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "ci"))

from lab.cluster import UPLOAD, Cluster, Store
from lab.hosts import Hosts, address_of, missing

DATA = "s3://lake/traces/"
LINK_MBIT_PER_S = 2_500
STORE_ROUND_TRIP_MS = 124
WHOLE_FILE_PORT = 50060
SETTINGS = ["--capacity", "1GB", "--freshness", "immutable", "--reuse", "off", "--log", "warn"]


def start_whole_file_nodes(store: Store, bench: pathlib.Path, servers: list[str]) -> str:
    """Starts a cache of whole files on the hosts `servers`, and returns its addresses. The nodes end with the hosts."""
    addresses = [f"{address_of(host)}:{WHOLE_FILE_PORT}" for host in servers]
    for host, address in zip(servers, addresses, strict=True):
        command = [bench, "whole-file-node", "--data", DATA, "--listen", address, "--nodes", ",".join(addresses)]
        if store.hosts.popen(host, command, env=store.env, stdout=subprocess.PIPE).stdout.readline() != b"ready\n":
            sys.exit(f"the cache of whole files did not start on {host}")
    return ",".join(addresses)


def counters(hosts: Hosts) -> tuple[float, float, float]:
    """Returns the time in seconds, the CPU seconds that the whole machine has used, and the bytes that the client has received."""
    user, nice, system, _idle, _iowait, irq, softirq = map(int, pathlib.Path("/proc/stat").read_text().split()[1:8])
    received = int(hosts.run("c1", ["cat", "/sys/class/net/eth0/statistics/rx_bytes"]))
    return time.monotonic(), (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK"), received


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=pathlib.Path, help="the directory that `flightcache-bench generate` has filled")
    parser.add_argument("--binaries", type=pathlib.Path, default=pathlib.Path("target/release"))
    parser.add_argument("--trace", nargs="+", default=["1m", "100m", "parallel", "serial"])
    parser.add_argument("--sides", default="flightcache,whole-file", help="the caches to measure, separated by commas")
    parser.add_argument("--client-mbit", type=int, default=LINK_MBIT_PER_S, help="another rate for the client's link, to see whether it is the limit")
    options, flags = parser.parse_known_args()
    if reason := missing():
        sys.exit(f"cannot be measured here: {reason}")
    links = Hosts(f"{LINK_MBIT_PER_S}mbit", STORE_ROUND_TRIP_MS / 2, LINK_MBIT_PER_S)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, links as hosts:
        hosts.rate("c1", f"{options.client_mbit}mbit")
        store = Store(hosts, directory)
        hosts.run("store", [sys.executable, "-c", UPLOAD, options.data.resolve(), "lake/traces"], env=store.env)
        for name, servers in {"one": ["s4"], "three": ["s1", "s2", "s3"]}.items():
            cluster = Cluster(store, options.binaries, servers, name, SETTINGS)
            locations = ",".join(node.uri for node in cluster.node.values())
            bench = options.binaries / "flightcache-bench"
            for side in options.sides.split(","):
                replay = [bench, "replay", "--data", DATA, "--servers", locations, "--sides", side, "--latency", "0s", *flags]
                if side == "whole-file":
                    replay += ["--whole-file-nodes", start_whole_file_nodes(store, bench, servers)]
                for trace in options.trace:
                    before = counters(hosts)
                    print(hosts.run("c1", [*replay, "--trace", trace], env=store.env))
                    seconds, cpu_seconds, received = (now - then for now, then in zip(counters(hosts), before, strict=True))
                    link_seconds = received * 8 / (options.client_mbit * 1e6)
                    print(f"Used in {seconds:.1f} s: {cpu_seconds:.1f} CPU seconds, and {link_seconds:.1f} s of the client's link\n", flush=True)
            cluster.stop()


if __name__ == "__main__":
    main()
