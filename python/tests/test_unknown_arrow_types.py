"""A type in a footer's embedded Arrow schema that the server does not know fails only the statements that use its column."""

import base64
import datetime

import polars as pl
import pyarrow as pa
import pytest
from conftest import parquet
from flightcache import errors

KNOWN = pl.DataFrame({
    "n": [1, 2],
    "took": [datetime.timedelta(seconds=1), None],
    "at": pl.Series([0, 1], dtype=pl.Datetime("ms", "Europe/Zurich")),
    "size": pl.Series(["s", "l"], dtype=pl.Enum(["s", "l"])),
    "pair": pl.Series([[1, 2], [3, 4]], dtype=pl.Array(pl.Int8, 2)),
})
UNKNOWN = pl.DataFrame({
    "signed": pl.Series([-(2**100), None], dtype=pl.Int128),
    "positive": pl.Series([2**127, 1], dtype=pl.UInt128),
    "listed": pl.Series([[1], []], dtype=pl.List(pl.Int128)),
    "fixed": pl.Series([[1], [2]], dtype=pl.Array(pl.Int128, 1)),
    "nested": pl.Series([{"a": 1, "b": [2]}, None], dtype=pl.Struct({"a": pl.Int8, "b": pl.List(pl.UInt128)})),
})


@pytest.fixture(scope="module")
def wide(files):
    UNKNOWN.hstack(KNOWN).write_parquet(files / "int128.parquet", metadata={"origin": "test"})
    return f"file://{files}/int128.parquet"


def test_the_other_columns_keep_their_values_types_and_metadata(cache, files, wide):
    KNOWN.write_parquet(files / "no_int128.parquet", metadata={"origin": "test"})
    read = cache.scan(wide, columns=KNOWN.columns).to_arrow()
    assert read.to_pylist() == KNOWN.to_dicts()
    assert read.equals(cache.scan(f"file://{files}/no_int128.parquet", columns=KNOWN.columns).to_arrow(), check_metadata=True)
    for run in (cache.query, cache.sql):
        assert run(f"SELECT count(*) AS c, sum(n) AS s FROM '{wide}'").to_arrow().to_pylist() == [{"c": 2, "s": 3}]


@pytest.mark.parametrize("column", UNKNOWN.columns)
def test_each_use_of_the_column_is_refused(cache, wide, column):
    refusal = f'"{column}" has values of the type U?Int128'
    with pytest.raises(errors.Unsupported, match=refusal):
        cache.scan(wide, columns=[column]).to_arrow()
    for statement in ["SELECT {} FROM {}", "SELECT count({}) FROM {}", "SELECT n FROM {1} WHERE {0} IS NULL", "SELECT n FROM {1} WHERE {0} = 1"]:
        for run in (cache.query, cache.sql):
            with pytest.raises(errors.Error, match=refusal):
                run(statement.format(column, f"'{wide}'")).to_arrow()


def test_one_file_of_a_table_does_not_pass_for_nulls(cache, files):
    (files / "widened").mkdir()
    for at, dtype in enumerate([pl.Int64, pl.Int128, pl.Int64]):
        pl.DataFrame({"n": [at], "v": pl.Series([1], dtype=dtype)}).write_parquet(files / f"widened/{at}.parquet")
    assert cache.query(f"SELECT sum(n) FROM 'file://{files}/widened/'").to_arrow()[0][0].as_py() == 3
    with pytest.raises(errors.Error, match="Int128"):
        cache.query(f"SELECT sum(v) FROM 'file://{files}/widened/'").to_arrow()


@pytest.mark.parametrize(("written", "similar"), [
    (pa.string(), pa.binary()),
    (pa.int16(), pa.int32()),
    (pa.float32(), pa.float64()),
    (pa.timestamp("us"), pa.timestamp("ns")),
    (pa.time64("us"), pa.time64("ns")),
    (pa.duration("us"), pa.duration("ns")),
    (pa.decimal32(5, 2), pa.decimal64(5, 2)),
    (pa.dictionary(pa.int16(), pa.string()), pa.dictionary(pa.int32(), pa.string())),
], ids=str)
def test_an_unknown_type_width_or_unit_fails_only_its_column(cache, files, tmp_path, written, similar):
    table, other = (pa.table({"odd": pa.nulls(1, each), "took": pa.array([5], pa.duration("s"))}) for each in (written, similar))
    schema = table.schema.serialize().to_pybytes()
    # The two schemas differ only in the byte that names the type, its width or its unit.
    unknown = bytes(a if a == b else 99 for a, b in zip(schema, other.schema.serialize().to_pybytes(), strict=True))
    path = files / f"{tmp_path.name}.parquet"
    path.write_bytes(parquet(table).replace(base64.b64encode(schema), base64.b64encode(unknown)))
    assert cache.scan(f"file://{path}", columns=["took"]).to_arrow() == table.select(["took"])
    with pytest.raises(errors.Unsupported, match='"odd"'):
        cache.scan(f"file://{path}").to_arrow()
