"""Replays the four original traces on one server and on three, in network namespaces that simulate their published conditions.

It needs root and SeaweedFS, which `source ci/setup` installs. Further flags are passed to `flightcache-bench replay`.
"""

import argparse
import pathlib
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "ci"))

from lab.cluster import UPLOAD, Cluster, Store
from lab.hosts import Hosts, missing

LINK_MBIT_PER_S = 2_500
STORE_ROUND_TRIP_MS = 124
SETTINGS = ["--capacity", "1GB", "--freshness", "immutable", "--reuse", "off", "--log", "warn"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=pathlib.Path, help="the directory that `flightcache-bench generate` has filled")
    parser.add_argument("--binaries", type=pathlib.Path, default=pathlib.Path("target/release"))
    parser.add_argument("--trace", nargs="+", default=["1m", "100m", "parallel", "serial"])
    options, flags = parser.parse_known_args()
    if reason := missing():
        sys.exit(f"cannot be measured here: {reason}")
    links = Hosts(f"{LINK_MBIT_PER_S}mbit", STORE_ROUND_TRIP_MS / 2, LINK_MBIT_PER_S)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, links as hosts:
        store = Store(hosts, directory)
        hosts.run("store", [sys.executable, "-c", UPLOAD, options.data.resolve(), "lake/traces"], env=store.env)
        for name, servers in {"one": ["s4"], "three": ["s1", "s2", "s3"]}.items():
            cluster = Cluster(store, options.binaries, servers, name, SETTINGS)
            locations = ",".join(node.uri for node in cluster.node.values())
            replay = [options.binaries / "flightcache-bench", "replay", "--data", "s3://lake/traces/", "--servers", locations]
            replay += ["--sides", "flightcache", "--latency", "0s", "--trace", *options.trace, *flags]
            print(hosts.run("c1", replay, env=store.env), flush=True)
            cluster.stop()


if __name__ == "__main__":
    main()
