"""The command line against a server that writes to a directory, where pyarrow reads what was written."""

import itertools
import re
import subprocess

import pyarrow.parquet as pq
from conftest import BIN, Server


class Writable:
    def __init__(self, directory):
        self.directory = directory
        self.out = directory / "lake" / "out"
        self.out.mkdir(parents=True)
        self.root = f"file://{self.out}/"
        self.server = Server("--source", f"file://{self.out.parent}/", "--writable", self.root, "--scratch-capacity", "256MiB", env={})
        self.command = [BIN / "flightcache", "--server", self.server.uri]
        self.numbers = itertools.count()

    def run(self, *words, stdin=b"", status=0):
        """Standard output and standard error."""
        stdin = stdin.encode() if isinstance(stdin, str) else stdin
        done = subprocess.run([*self.command, *words], input=stdin, capture_output=True, timeout=120)
        assert done.returncode == status and b"panicked" not in done.stderr, done.stderr
        return done.stdout.decode(), done.stderr.decode()

    def put(self, data, *flags, name=None, status=0):
        """The table that a file of this name or a pipe becomes, if any, and the warnings or the error."""
        target = self.out / f"{next(self.numbers)}.parquet"
        if name:
            (self.directory / name).write_bytes(data)
        _, notes = self.run("put", self.directory / name if name else "-", f"file://{target}", *flags, stdin=data, status=status)
        return pq.read_table(target) if target.exists() else None, re.sub(r"(?m)^columns: .*\n", "", notes)

    def refusal(self, data, *flags, name=None):
        table, error = self.put(data, *flags, name=name, status=1)
        assert table is None
        return error
