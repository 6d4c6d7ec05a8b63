"""Starts one server or a cluster on loopback for the benchmarks, and reads the CPU time of its processes. It needs Linux."""

import contextlib
import os
import pathlib
import re
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Sequence
from typing import NamedTuple

# Maximum time that a cluster may take to form, in seconds.
FORMING_SECONDS = 60


class Node(NamedTuple):
    pid: int
    # The URLs of the node's ports, by the names `flight`, `admin` and `postgres`.
    addresses: dict[str, str]

    def cpu_seconds(self) -> float:
        return sum(map(int, pathlib.Path(f"/proc/{self.pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")

    def metrics(self) -> str:
        with urllib.request.urlopen(f"{self.addresses['admin']}/metrics") as response:
            return str(response.read().decode())

    def metric(self, prefix: str) -> float:
        """Returns the sum of the series whose lines begin with `flightcache_` and `prefix`."""
        return sum(float(line.rsplit(" ", 1)[1]) for line in self.metrics().splitlines() if line.startswith(f"flightcache_{prefix}"))


def free_gossip_address() -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


@contextlib.contextmanager
def running(command: Sequence[str], count: int = 1, pinned: bool = False) -> Iterator[list[Node]]:
    """Yields `count` servers that have formed a cluster. If they are `pinned`, each runs on one core of its own."""
    cores = sorted(os.sched_getaffinity(0))
    if pinned and count > len(cores):
        raise SystemExit(f"{count} nodes cannot be pinned to {len(cores)} cores")
    ports = [word for port in ("listen", "admin", "postgres") for word in (f"--{port}", "127.0.0.1:0")]
    # No benchmark may contact the host's metadata service.
    environment = os.environ | {"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"}
    seed = free_gossip_address()
    nodes: list[Node] = []
    with contextlib.ExitStack() as stack:
        for at in range(count):
            pinning = ["taskset", "--cpu-list", str(cores[at])] if pinned else []
            joining = ["--cluster", "bench", "--weight", "1", "--gossip", "127.0.0.1:0" if at else seed, "--seed", seed] if count > 1 else []
            words = [*pinning, *command, *ports, *joining]
            server = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env=environment))
            stack.callback(server.kill)
            nodes.append(Node(server.pid, dict(re.findall(r"(\w+)=(\S+)", server.stdout.readline() if server.stdout else ""))))
            if "postgres" not in nodes[-1].addresses:
                raise SystemExit(f"the server did not start: {' '.join(words)}")
        deadline = time.monotonic() + FORMING_SECONDS
        while count > 1 and any(node.metric('cluster_nodes{state="active"}') != count for node in nodes):
            if time.monotonic() > deadline:
                raise SystemExit(f"{count} nodes did not form a cluster")
            time.sleep(0.1)
        yield nodes
