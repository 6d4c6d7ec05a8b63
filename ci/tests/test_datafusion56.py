"""The example for DataFusion 56: a cached table gives the rows of the same table in DataFusion's own memory."""

import datetime
import decimal
import math
import pathlib
import subprocess
from collections.abc import Callable

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import BIN, ROOT, Server
from putting import metric

pytestmark = [pytest.mark.slow, pytest.mark.long]

TARGET = BIN.parent / "datafusion56"
ROWS = 60
WORDS = ["it's", "a\\", "", "É", None, "''"]
Run = Callable[..., list[list[list[str]]]]


@pytest.fixture(scope="module")
def program() -> pathlib.Path:
    """The example is outside the workspace, and shares no compiled library with it."""
    manifest = ROOT / "examples/datafusion56/Cargo.toml"
    subprocess.run(["cargo", "build", "--quiet", "--locked", "--manifest-path", manifest, "--target-dir", TARGET], cwd=ROOT, check=True)
    return TARGET / "debug/flightcache-datafusion56-example"


@pytest.fixture(scope="module")
def url(files: pathlib.Path) -> str:
    """The table has two partitions, and the first has narrower types."""
    for part, (integer, real, unit) in enumerate([("int32", "float32", "ms"), ("int64", "float64", "us")]):
        ids = range(part * 30, part * 30 + 30)
        columns = {
            "id": pa.array(ids, integer),
            "boss": [k - 1 for k in ids],
            'A "b".c': WORDS * 5,
            "fare": pa.array([math.nan, -math.nan, 0.0, -0.0, 0.1, None] * 5, real),
            "price": pa.array([decimal.Decimal(k - 5) / 4 for k in ids], pa.decimal128(9, 2)),
            "day": [datetime.date(1969, 12, 20) + datetime.timedelta(days=k) for k in ids],
            "ts": pa.array(ids, pa.timestamp("s", "Europe/Zurich")).cast(pa.timestamp(unit, "Europe/Zurich")),
            "flag": [True, False, None] * 10,
            "nested": [{"items": [k, None]} for k in ids],
        }
        folder = files / f"datafusion56/part={part}"
        folder.mkdir(parents=True)
        pq.write_table(pa.table(columns), folder / "0.parquet", row_group_size=7)
    return f"file://{files}/datafusion56/"


@pytest.fixture(scope="module")
def run(program: pathlib.Path, server: Server, url: str) -> Run:
    def run(*statements: str) -> list[list[list[str]]]:
        """Returns the rows of each statement."""
        done = subprocess.run([program, server.uri, url, *statements], capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stderr
        tables = done.stdout.strip().split("\n\n")
        return [[[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[3:-1]] for table in tables]

    return run


def test_columns_and_limits(run: Run) -> None:
    assert run(
        "SELECT count(*) FROM t",
        "SELECT nested, price, id FROM t LIMIT 1 OFFSET 8",
        "SELECT sum(id), max(arrow_typeof(id)) FROM t WHERE part = 0",
        "SELECT id FROM t WHERE id > 3 AND id % 50 = 0 LIMIT 1",
    ) == [[[str(ROWS)]], [["{items: [8, ]}", "0.75", "8"]], [["435", "Int64"]], [["50"]]]


def test_a_plan_gives_its_rows_at_each_execution(run: Run) -> None:
    walk = "SELECT id FROM t WHERE id = 55 UNION ALL SELECT t.id FROM t JOIN chain ON t.boss = chain.id"
    assert run(f"WITH RECURSIVE chain AS ({walk}) SELECT id FROM chain ORDER BY id") == [[[str(k)] for k in range(55, ROWS)]]


PUSHED = [
    "id > 50",
    "5 >= id OR (flag AND boss <> 8)",
    "id IN (1, 2, 3, 40, -9223372036854775808)",
    "id NOT IN (1, 2, 3, 40, 50)",
    "part = 0 AND id < 5000000000",
    "id IN (1, 2, 3, 4, NULL)",
    "NOT flag",
    "flag IS NULL",
    *(f'"A ""b"".c" {test}' for test in ("= 'it''s'", "= 'a\\'", "= ''''''", "> 'a'", "IS NOT NULL")),
    "fare > 0.1",
    "fare < -1",
    "part = 0 AND fare > 0.1",
    "price <= CAST(-0.25 AS DECIMAL(9, 2))",
    "day < DATE '1969-12-25'",
    "ts >= '1970-01-01T00:00:40Z'",
    "part = 0 AND ts < '1970-01-01T00:00:05.000001Z'",
]
KEPT = [
    "id / 2 = 3",
    "fare >= 0",
    "fare = CAST('NaN' AS DOUBLE)",
    "id = 1 OR CAST(price AS INT) = 2",
    pytest.param(f"id IN ({', '.join(map(str, range(10, 3000)))})", id="a long list"),
]


@pytest.mark.parametrize("condition", PUSHED + KEPT)
def test_a_filter_keeps_its_meaning(run: Run, server: Server, condition: str) -> None:
    before = metric(server, "served_rows_total")
    _, ours, theirs = run("CREATE TABLE memory AS SELECT * FROM t", *(f"SELECT * FROM {name} WHERE {condition} ORDER BY id" for name in ("t", "memory")))
    assert ours == theirs
    assert (metric(server, "served_rows_total") - before - ROWS < ROWS) == (condition in PUSHED)


def test_the_server_applies_a_limit(run: Run, server: Server) -> None:
    before = metric(server, "served_rows_total")
    assert run("SELECT id FROM t LIMIT 2") == [[["0"], ["1"]]]
    assert metric(server, "served_rows_total") - before <= 2


def test_an_error_names_its_cause(program: pathlib.Path, server: Server, url: str) -> None:
    done = subprocess.run([program, server.uri, f"{url}missing.parquet"], capture_output=True, text=True, timeout=300)
    assert done.returncode == 1 and "NotFound" in done.stderr and "missing.parquet" in done.stderr
