"""The tables in `ci/tests/tables`, and the rows that Spark read from them."""

import functools
import json
import pathlib
from dataclasses import dataclass

import pyarrow.parquet as pq

from .reference import Reference

TABLES = pathlib.Path(__file__).resolve().parents[1] / "tables"


@dataclass(frozen=True)
class Result:
    """The rows of one snapshot of a table. `name` is such as `iceberg/renames`."""

    name: str
    table: Reference
    file: str

    def __str__(self):
        return f"{self.name}@{'latest' if self.table.version is None else self.table.version}"

    @functools.cached_property
    def expected(self):
        """Sorted by `id`, with variants as JSON text."""
        return pq.read_table(TABLES / self.file)

    @property
    def variants(self):
        """The names of its variant columns."""
        return ["v"] if self.name.endswith("/variant") else []


RESULTS = [
    Result(table["id"], Reference(f"{table['url']}/", expected["version"]), expected["file"])
    for table in json.loads((TABLES / "tables.json").read_text())
    for expected in table["expected"]
]
LATEST = {result.name: result for result in RESULTS if result.table.version is None}


def earlier(name):
    """The results of a table's earlier snapshots, the oldest first."""
    return [result for result in RESULTS if result.name == name and result.table.version is not None]


def files_below(directory):
    return {path.relative_to(directory).as_posix(): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def lake():
    """The objects of the bucket `lake`, by key."""
    return files_below(TABLES / "lake")


def files_of(name):
    """A table's files, by their paths within it. Delta's checksum files are left out: they would contradict an edited log."""
    files = files_below(TABLES / "lake" / name.replace("/", "/t/"))
    return {path: data for path, data in files.items() if not path.endswith(".crc")}
