"""Small tables of awkward values. All have the same columns, and statements take their constants from the same values."""

import dataclasses
import math
import pathlib
import random
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

# Fractions are multiples of 1/4, so that sums of floats do not depend on their order.
FLOATS = [1.5, 0.0, -0.0, 1.0, 2.0, -2.5, 120.25, math.nan, math.inf, -math.inf]
VALUES: dict[str, list[Any]] = {
    "int": [1, 0, 1, 2, 2, 3, 5, -1, -7, 120, 4000],
    "float": FLOATS,
    "real": FLOATS,
    "decimal": [Decimal(text) for text in ["1.00", "0.00", "0.25", "1.50", "2.00", "-2.50", "120.75"]],
    "text": ["a", "", "A", "ab", "b", "a%", "é", "2", "10", "-1", "longer than twelve bytes"],
    "bool": [True, False],
    "date": [date(2024, 2, 29), date(2024, 3, 1), date(2023, 12, 31), date(2024, 1, 31), date(1969, 12, 31)],
    "timestamp": [datetime.fromisoformat(text) for text in ["2024-02-29", "2024-02-29 20:00", "2024-03-01 09:00", "2023-12-31 23:59:59.5", "1969-12-31 12:00"]],
    "time": [time(9), time(0), time(12), time(20), time(23, 59, 59, 500_000)],
}
# Each column's type in the grammar and in Arrow. `id` is unique and never NULL.
COLUMNS = {
    "id": ("int", pa.int64()),
    "k": ("int", pa.int32()),
    "n": ("int", pa.int64()),
    "x": ("float", pa.float64()),
    "r": ("real", pa.float32()),
    "d": ("decimal", pa.decimal128(9, 2)),
    "s": ("text", pa.string()),
    "b": ("bool", pa.bool_()),
    "dt": ("date", pa.date32()),
    "ts": ("timestamp", pa.timestamp("us")),
    "tm": ("time", pa.time64("us")),
}


@dataclasses.dataclass(frozen=True)
class Table:
    rows: pa.Table
    file_rows: int
    row_group_rows: int

    def write(self, directory: pathlib.Path, has_statistics: bool) -> None:
        for start in range(0, max(1, len(self.rows)), self.file_rows):
            rows = self.rows.slice(start, self.file_rows)
            pq.write_table(rows, directory / f"{start:02}.parquet", row_group_size=self.row_group_rows, write_statistics=has_statistics, compression="none")


def table(rng: random.Random, count: int) -> Table:
    fields = []
    columns = []
    for name, (type, arrow_type) in COLUMNS.items():
        # Few distinct values make duplicates, constant row groups and matches in joins.
        values = [1, 2, 3, 0] if name == "k" else rng.choices(VALUES[type], k=rng.choice([2, 5, 20]))
        null_share = 0 if name == "id" else rng.choices([0, 0.25, 1], [8, 16, 1])[0]
        column = [None if rng.random() < null_share else rng.choice(values) for _ in range(count)]
        columns.append(range(1, count + 1) if name == "id" else column)
        fields.append(pa.field(name, arrow_type, nullable=null_share > 0 or rng.random() < 0.5))
    return Table(pa.table(columns, schema=pa.schema(fields)), file_rows=rng.choice([4, 5, 9]), row_group_rows=rng.choice([2, 2, 3, 5]))


def tables(seed: int) -> dict[str, Table]:
    rng = random.Random(f"tables {seed}")
    return {name: table(rng, count) for name, count in [("t1", rng.randint(5, 9)), ("t2", rng.randint(4, 7)), ("t3", rng.randint(1, 5)), ("t0", 0)]}
