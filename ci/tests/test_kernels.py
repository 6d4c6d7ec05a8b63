"""The faster kernels of times, casts and `CASE` return DuckDB's rows."""

import decimal

import numpy as np
import pyarrow as pa
import pytest
from beside_duckdb import pair

ROWS = 3_000
YEAR_US = 31_556_952 * 10**6


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    chance = np.random.default_rng(3)
    missing = chance.random(ROWS) < 0.05
    times = chance.integers(-250 * YEAR_US, 200 * YEAR_US, ROWS)
    # The kernels decline the last row group, which has a time in the year 3970.
    times[-1] = 2_000 * YEAR_US
    missing[-1] = False
    rows = {
        "id": np.arange(ROWS),
        "seen": pa.array(times, pa.timestamp("us"), mask=missing),
        "day": pa.array(chance.integers(-90_000, 80_000, ROWS, np.int32), pa.date32(), mask=missing),
        "price": pa.array([decimal.Decimal(int(cents)).scaleb(-2) for cents in chance.integers(-2_000, 2_000, ROWS)], pa.decimal128(9, 2), mask=missing),
    }
    with pair(tmp_path_factory.mktemp("kernels"), {"t": rows}, row_group_rows=500) as both:
        yield both


@pytest.mark.parametrize("calls", [
    ", ".join(f"date_part('{part}', seen), date_part('{part}', day)" for part in ["year", "quarter", "month", "day", "dow", "isodow"]),
    "hour(seen), minute(seen), second(seen), epoch_ms(seen)",
    ", ".join(f"epoch_us(date_trunc('{unit}', seen))" for unit in ["year", "month", "week", "day", "hour", "minute"]),
    "seen + INTERVAL '1 month', seen - INTERVAL '13 months', seen + INTERVAL '20 years'",
    "day::VARCHAR, price::VARCHAR, replace(date_trunc('second', seen)::VARCHAR, 'T', ' ')",
    "strftime(seen, '%Y-%m-%d %H:%M:%S.%f %j %-d'), strptime(strftime(seen, '%d.%m.%Y %H%M%S'), '%d.%m.%Y %H%M%S')",
    "CASE WHEN price < 0 THEN 'refund' WHEN id < 700 THEN 'an early sale' WHEN day IS NULL THEN NULL ELSE 'sale' END",
])
def test_kernels_have_the_results_of_duckdb(both, calls):
    both.check(f"SELECT id, {calls} FROM t")
