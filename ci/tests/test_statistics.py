"""Statistics hide no row: in every sample file, `WHERE c = value` finds the value's rows, and `min` and `max` are those of the data."""

import random
import struct

import conftest
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from doors import Doors, cluster, comparable, rows_of
from samples import HUGE, WRITTEN, apache, place
from test_parquet_testing import REFUSED, read

# Files that differ from another one only in how their pages are written have the same statistics.
DEFAULT = [name for name in WRITTEN if name.endswith("-dictionary") or name in ("decimals-as-integers", "int96", "format-1.0", "tiny-pages-with-index")]
NAN = struct.pack("d", float("nan"))
APACHE = [file for file in apache() if file.id not in {*REFUSED, HUGE}]


@pytest.fixture(scope="module")
def doors(files):
    with cluster(conftest, 1, "--source", f"file://{files}/", env={}) as [server]:
        doors = Doors(server, None)
        yield doors
        doors.connection.close()


def plain(column):
    """A column as values that Python holds exactly, in their order."""
    if pa.types.is_temporal(column.type):
        return column.cast(pa.int32() if column.type.bit_width == 32 else pa.int64()).to_pylist()
    return (column.cast(pa.float64()) if pa.types.is_floating(column.type) else column).to_pylist()


def literal(scalar):
    """A value as a user would write it."""
    kind = scalar.type
    if pa.types.is_duration(kind):
        return f"arrow_cast({scalar.value}, 'Duration({kind.unit.replace('u', 'µ')})')"
    if pa.types.is_timestamp(kind):
        utc = pa.scalar(scalar.value, pa.timestamp(kind.unit))
        return f"'{pc.cast(utc, pa.string())}Z'" if kind.tz else f"TIMESTAMP '{pc.cast(utc, pa.string())}'"
    if pa.types.is_temporal(kind):
        return f"{'DATE' if pa.types.is_date(kind) else 'TIME'} '{pc.cast(scalar, pa.string())}'"
    if pa.types.is_floating(kind):
        return f"CAST('{float(scalar.as_py())!r}' AS DOUBLE)"
    value = scalar.as_py()
    if pa.types.is_decimal(kind):
        return f"{value:f}"
    if isinstance(value, bytes):
        return f"X'{value.hex()}'"
    return "'" + value.replace("'", "''") + "'" if isinstance(value, str) else str(value)


def check_file(doors, path, most_columns, most_values):
    try:
        table = read(path)
    except (OSError, pa.ArrowException):
        pytest.skip("pyarrow cannot read it")
    url = f"file://{path}"
    chance = random.Random(conftest.seed(0))
    flat = [field.name for field in table.schema if not pa.types.is_nested(field.type) and not pa.types.is_null(field.type)]
    for name in chance.sample(flat, min(len(flat), most_columns)):
        column = table[name].drop_null()
        data = plain(column)
        # SQL sorts NaN with a sign bit before all numbers, and the other after them.
        ordered = sorted((at for at, value in enumerate(data) if value == value), key=data.__getitem__)
        if len(ordered) == len(data):
            found = doors.execute(f"""SELECT min("{name}") AS least, max("{name}") AS greatest FROM '{url}'""")
            assert [plain(each)[0] for each in found.columns] == ([data[ordered[0]], data[ordered[-1]]] if data else [None, None]), name
        # NaNs compare by their bits, and SQL can write only one of them.
        distinct = list({comparable(value): at for at, value in enumerate(data) if value == value or struct.pack("d", value) == NAN}.values())
        for at in {*ordered[:1], *ordered[-1:], *chance.sample(distinct, min(len(distinct), most_values))}:
            where = f'"{name}" = {literal(column[at])}'
            found = plain(doors.server.scan(url, columns=[name], filter=where)[name])
            assert set(map(comparable, found)) == {comparable(data[at])} and (at not in ordered or len(found) == data.count(data[at])), where
            if at == (ordered or distinct)[0]:
                assert rows_of(doors.execute(f"SELECT count(*) FROM '{url}' WHERE {where}")) == [(len(found),)], where


@pytest.mark.parametrize("sample", [*DEFAULT, *APACHE])
@pytest.mark.quick("*-dictionary", "int96", every=8)
def test_extremes_and_some_values_are_found(doors, files, sample):
    check_file(doors, place(sample, files), 3, 1)


@pytest.mark.slow
@pytest.mark.parametrize("sample", [*WRITTEN, *APACHE])
@pytest.mark.seconds(5)
def test_every_value_is_found(doors, files, sample):
    check_file(doors, place(sample, files), 100, 25)
