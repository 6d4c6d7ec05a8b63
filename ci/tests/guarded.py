"""A server whose memory and CPU are watched, with two users who may only read, and a table `t` of 200,000 rows."""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import ssl
import threading
import time
import urllib.request

import pyarrow as pa
import pyarrow.flight as flight
import pyarrow.parquet as pq
from access import Authority, new_token, section
from conftest import Server

MIB = 1 << 20
ROWS = 200_000
CAPACITY, RESERVE, SQL_MEMORY = 64 * MIB, 64 * MIB, 512 * MIB
# What docs/reference/limits.md promises. The server is killed a little above, before it harms the host.
PROMISED = CAPACITY + RESERVE + SQL_MEMORY + 1024 * MIB
KILLED_AT = PROMISED + 512 * MIB
# Ends a hang and measures nothing.
PATIENCE = 180
EXHAUSTED, CANCELLED = "resource exhausted", "cancelled"


def field(number, value):
    """A protobuf field of bytes."""
    length, head = len(value), bytearray([number << 3 | 2])
    while length > 127:
        head.append(length & 127 | 128)
        length >>= 7
    return bytes([*head, length]) + value


def descriptor(sql):
    kind = b"type.googleapis.com/arrow.flight.protocol.sql.CommandStatementQuery"
    return flight.FlightDescriptor.for_command(field(1, kind) + field(2, field(1, sql.encode())))


def until(condition, what):
    deadline = time.monotonic() + PATIENCE
    while not (found := condition()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.02)
    return found


class Refused(Exception):
    """A statement's error, and its gRPC status in words."""

    def __init__(self, error):
        super().__init__(str(error).split(". gRPC client debug context")[0])
        self.status = next((status for status, mark in self.MARKS.items() if mark in f"{type(error).__name__} {error}"[:120]), "other")

    MARKS = {
        EXHAUSTED: "resource exhausted",
        CANCELLED: "FlightCancelledError",
        "deadline": "FlightTimedOutError",
        "unavailable": "FlightUnavailableError",
        "internal": "FlightInternalError",
    }


class User:
    """Somebody with a token and a connection of their own."""

    def __init__(self, uri, authority, secret):
        self.client = flight.connect(uri, tls_root_certs=authority.ca.read_bytes(), generic_options=[("grpc.use_local_subchannel_pool", 1)])
        self.headers = [(b"authorization", f"Bearer {secret}".encode())]

    def options(self, timeout=PATIENCE):
        return flight.FlightCallOptions(headers=self.headers, timeout=timeout)

    def plan(self, sql, timeout=PATIENCE):
        try:
            return self.client.get_flight_info(descriptor(sql), self.options(timeout))
        except (pa.ArrowException, OSError) as error:
            raise Refused(error) from None

    def batches(self, sql, timeout=PATIENCE):
        """`sql` is a statement, or its plan."""
        plan = self.plan(sql, timeout) if isinstance(sql, str) else sql
        try:
            yield from (chunk.data for chunk in self.client.do_get(plan.endpoints[0].ticket, self.options(timeout)))
        except (pa.ArrowException, OSError) as error:
            raise Refused(error) from None

    def rows(self, sql):
        return [row for batch in self.batches(sql) for row in batch.to_pylist()]

    def outcome(self, sql, timeout=PATIENCE):
        """The error of a statement, or None. Its rows are read and dropped."""
        try:
            for _ in self.batches(sql, timeout):
                pass
        except Refused as refused:
            return refused
        return None

    def scan(self, table):
        return self.client.do_get(flight.Ticket(json.dumps({"url": table, "columns": ["a"]}).encode()), self.options()).read_all().num_rows

    def statements(self, **body):
        (result,) = self.client.do_action(flight.Action("flightcache.statements", json.dumps(body).encode()), self.options())
        return json.loads(result.body.to_pybytes())


class GuardedServer:
    """`analyst` sends the statements under test, and `other` goes on working."""

    def __init__(self, directory, *args, start=Server):
        rows = range(ROWS)
        table = pa.table({"a": rows, "b": [row % 7 for row in rows], "s": [f"row {row:06} of a table that has some text in it" for row in rows]})
        (directory / "lake").mkdir()
        pq.write_table(table, directory / "lake/t.parquet", row_group_size=50_000)
        lake, authority = f"file://{directory}/lake/", Authority(directory)
        tokens = {name: new_token() for name in ("analyst", "other")}
        role = {"name": "readers", "read": [lake], "tokens": {name: digest for name, (_, digest) in tokens.items()}}
        (directory / "server.toml").write_text(f'[tables]\nt = "{lake}t.parquet"\n' + section([role], authority))
        sizes = ("--capacity", f"{CAPACITY}B", "--reserve", f"{RESERVE}B", "--sql-memory", f"{SQL_MEMORY}B", "--sql-spill", "256MiB")
        self.log = directory / "log"
        with self.log.open("w") as log:
            arguments = ("--source", lake, "--config", directory / "server.toml", "--sql-spill-directory", directory, *sizes, *args)
            server = start(*arguments, env={"AWS_METADATA_ENDPOINT": "http://127.0.0.1:9"}, log=log)
        self.process, self.admin = server.process, server.admin
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(authority.ca)
        self.proc = pathlib.Path(f"/proc/{self.process.pid}")
        self.analyst, self.other = (User(server.uri, authority, secret) for secret, _ in tokens.values())
        self.pool = concurrent.futures.ThreadPoolExecutor(16)
        self.peak = 0
        threading.Thread(target=self.watch, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self.pool.shutdown()

    def memory(self, name):
        status = dict(line.split(":", 1) for line in (self.proc / "status").read_text().splitlines())
        return int(status[name].split()[0]) * 1024

    def watch(self):
        # Once the process has ended, its status has no memory, and then it is gone.
        with contextlib.suppress(KeyError, OSError):
            while (resident := self.memory("VmRSS")) < KILLED_AT:
                self.peak = max(self.peak, resident)
                time.sleep(0.01)
            self.peak = resident
            self.process.kill()

    def start(self, sql, timeout=PATIENCE):
        """The future outcome of a statement of the analyst."""
        return self.pool.submit(self.analyst.outcome, sql, timeout)

    def cpu_seconds(self):
        user, system = (self.proc / "stat").read_text().rsplit(")", 1)[1].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def jobs(self):
        """How many statements still have a thread."""
        with urllib.request.urlopen(f"{self.admin}/metrics", timeout=PATIENCE, context=self.tls) as response:
            return int(re.search(r"^flightcache_statement_jobs (\d+)$", response.read().decode(), re.MULTILINE)[1])

    def is_idle(self):
        """Whether no thread of normal priority wants a core, several times in a row. A busy host changes nothing: a thread that waits for a core counts too."""
        for _ in range(5):
            for thread in (self.proc / "task").iterdir():
                with contextlib.suppress(OSError):
                    fields = (thread / "stat").read_text().rsplit(")", 1)[1].split()
                    if fields[0] == "R" and fields[16] != "19":
                        return False
            time.sleep(0.01)
        return True

    def check_health(self, after, may_be_stuck=False):
        """The server lives, has kept its promise on memory, comes to rest, and answers. A stuck call goes on at the lowest priority."""
        after = after[:2_000]
        assert self.process.poll() is None, f"the server ended at {self.peak // MIB} MiB: {after}\n{self.log.read_text()[-2_000:]}"
        assert self.memory("VmHWM") <= PROMISED, f"the server took {self.memory('VmHWM') // MIB} MiB: {after}"
        until(self.is_idle, f"the server is idle after: {after}")
        until(lambda: may_be_stuck or self.jobs() == 0, f"no thread is left of: {after}")
        assert self.analyst.statements() == [], after
        assert self.other.rows("select 1 as one") == [{"one": 1}], after
