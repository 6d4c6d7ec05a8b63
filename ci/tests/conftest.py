"""A real S3 server and real Flightcache servers for the tests, each on ports of its own."""

import hashlib
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import tomllib

import pyarrow.flight as flight
import pytest
from pyarrow import fs

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "ci"))

from lab.metadata import confine_this_process  # noqa: E402
from lab.seaweed import SeaweedFS  # noqa: E402

confine_this_process()
# Most Iceberg tables of the tests are written through a private catalog, and read by their folders.
os.environ["FLIGHTCACHE_TRUST_NEWEST_METADATA"] = "true"

BIN = pathlib.Path(os.environ["CARGO_TARGET_DIR"]) / "debug"
PORT_BLOCK = 32
RESERVATIONS = []
# For servers whose resident set is bounded by a test. By default freed memory stays for up to a second, so a faster machine would seem to hold more.
EXACT_MEMORY = {"_RJEM_MALLOC_CONF": "dirty_decay_ms:0,thp:never"}


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """xdist hands a test that ended its worker to the next worker, again and again. It has been reported as failed: skip it there."""
    if hasattr(item.config, "workerinput"):
        started = pathlib.Path(item.config.option.basetemp).parent / hashlib.sha256(item.nodeid.encode()).hexdigest()
        if started.exists():
            pytest.skip("it ended a worker before")
        started.touch()


def built(command):
    """A command of the pages, with the programs that are built already instead of cargo's aliases, which need the checkout."""
    for alias, run in tomllib.loads((ROOT / ".cargo/config.toml").read_text())["alias"].items():
        command = re.sub(rf"\bcargo {alias}\b", f"cargo {run}", command)
    return re.sub(r"cargo run --locked --bin (\S+)( --)?", r"\1", command)


def installed(name, python=sys.executable):
    """A directory with the packages of `ci/requirements-NAME.txt`, which are installed apart from those of the other tests."""
    requirements = ROOT / f"ci/requirements-{name}.txt"
    tools = pathlib.Path(os.environ["FLIGHTCACHE_VENV"]).parent / "tools"
    version = subprocess.check_output([python, "--version"])
    directory = tools / f"{name}-{hashlib.sha256(version + requirements.read_bytes()).hexdigest()[:12]}"
    if not directory.exists():
        tools.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=tools) as temporary:
            target = pathlib.Path(temporary) / "packages"
            subprocess.run([python, "-m", "pip", "install", "--quiet", "--no-deps", "--target", target, "-r", requirements], check=True)
            target.rename(directory)
    return directory


def seed(base):
    """The seed of a test's random input. PROPTEST_RNG_SEED picks others, as it does for Rust's property tests."""
    return base + int(os.environ.get("PROPTEST_RNG_SEED", 0))


def free_ports(count):
    """The first of `count` consecutive ports, TCP and UDP, that are reserved until this process ends.

    They lie outside the range from which the kernel serves port 0 and outgoing connections. Other test processes respect the reservation,
    which is a socket in the abstract namespace.
    """
    assert count <= PORT_BLOCK
    low, high = map(int, pathlib.Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    for base in [*range(10_000, low - PORT_BLOCK, PORT_BLOCK), *range(high + 1, 65_536 - PORT_BLOCK, PORT_BLOCK)]:
        reservation = socket.socket(socket.AF_UNIX)
        try:
            reservation.bind(f"\0flightcache-test-ports-{base}")
            for port in range(base, base + count):
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    with socket.socket(type=kind) as probe:
                        probe.bind(("127.0.0.1", port))
        except OSError:
            reservation.close()
            continue
        RESERVATIONS.append(reservation)
        return base
    raise RuntimeError(f"no {count} free ports outside the ephemeral range {low}-{high}")


class S3(SeaweedFS):
    """SeaweedFS on this host, with a bucket `lake`."""

    def __init__(self, directory):
        super().__init__(directory, "127.0.0.1", free_ports(10))
        self.fs = fs.S3FileSystem(access_key="testkey", secret_key="testsecret", endpoint_override=self.endpoint, region="us-east-1", allow_bucket_creation=True)
        self.fs.create_dir("lake")

    def put(self, key, data):
        with self.fs.open_output_stream(f"lake/{key}") as out:
            out.write(data)
        return f"s3://lake/{key}"


class Server:
    """flightcache-server as a process. Its log goes to the file `log`, if there is one."""

    def __init__(self, *args, env=None, log=None, listen="127.0.0.1:0"):
        self.state = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        command = [BIN / "flightcache-server", "--listen", listen, "--admin", "127.0.0.1:0", *args]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log or (subprocess.PIPE if env is None else None), text=True, env={**os.environ, "XDG_STATE_HOME": self.state.name, **(env or {}), "FLIGHTCACHE_LOG": "warn"})
        line = self.process.stdout.readline().split()
        assert line[:2] == ["flightcache-server", "ready"], line
        self.uri = line[2].removeprefix("flight=")
        self.admin = line[3].removeprefix("admin=")
        self.postgres = line[-1].removeprefix("postgres=") if line[-1].startswith("postgres=") else None
        self.client = flight.connect(self.uri)

    def scan(self, url, **scan):
        return self.client.do_get(flight.Ticket(json.dumps({"url": url, **scan}).encode())).read_all()

    def act(self, name, body=None):
        action = flight.Action(f"flightcache.{name}", json.dumps(body or {}).encode())
        return [json.loads(result.body.to_pybytes()) for result in self.client.do_action(action)]

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(timeout=60) == 0


@pytest.fixture(scope="session")
def s3():
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        s3 = S3(directory)
        yield s3
        s3.process.kill()
        s3.process.wait()


@pytest.fixture(scope="session")
def files(tmp_path_factory):
    """The local directory that `server` has as a source."""
    return tmp_path_factory.mktemp("files")


@pytest.fixture(scope="session")
def server(s3, files):
    server = Server("--source", "s3://lake/", "--source", f"file://{files}/", "--capacity", "256MiB", "--freshness", "always", env=s3.env)
    yield server
    server.stop()
