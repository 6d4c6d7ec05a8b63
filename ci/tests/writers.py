"""Parquet files as the bytes that different writers produce. Habits of writers that are not installed are edited into pyarrow's footers."""

import io
import pathlib
import struct
import tempfile

import pyarrow as pa
import pyarrow.parquet as pq
import pyarrow.parquet.encryption as encryption

# Types of Thrift's compact protocol.
TRUE, FALSE, BYTE, I16, I32, I64, DOUBLE, BINARY, LIST, STRUCT = 1, 2, 3, 4, 5, 6, 7, 8, 9, 12
# Field ids of parquet.thrift.
ROW_GROUPS, CREATED_BY, COLUMN_ORDERS = 4, 6, 7
DICTIONARY_PAGE_OFFSET, STATISTICS = 11, 12
MAX, MIN, NULL_COUNT, MAX_VALUE, MIN_VALUE = 1, 2, 3, 5, 6


def by_pyarrow(columns, **options):
    out = io.BytesIO()
    pq.write_table(pa.table(columns), out, **options)
    return out.getvalue()


def like_spark(columns, **options):
    """INT96 timestamps, and no Arrow schema."""
    return by_pyarrow(columns, use_deprecated_int96_timestamps=True, store_schema=False, **options)


def by_pandas(columns, index=None):
    frame = pa.table(columns).to_pandas()
    return (frame if index is None else frame.set_axis(index)).to_parquet()


def by_polars(columns):
    import polars

    out = io.BytesIO()
    polars.from_arrow(pa.table(columns)).write_parquet(out)
    return out.getvalue()


def by_duckdb(rows, options=""):
    """The file of a query's rows, or of columns."""
    import duckdb

    with tempfile.TemporaryDirectory() as directory:
        path = pathlib.Path(directory) / "file"
        if not isinstance(rows, str):
            duckdb.register("given", pa.table(rows))
        duckdb.execute(f"COPY ({rows if isinstance(rows, str) else 'FROM given'}) TO '{path}' (FORMAT parquet{options})")
        return path.read_bytes()


def encrypted(columns, plaintext_footer):
    """A file whose column `secret` is encrypted."""

    class Keys(encryption.KmsClient):
        def wrap_key(self, key, _master):
            return key.hex()

    settings = encryption.EncryptionConfiguration("footer", column_keys={"column": ["secret"]}, plaintext_footer=plaintext_footer, double_wrapping=False)
    properties = encryption.CryptoFactory(lambda _: Keys()).file_encryption_properties(encryption.KmsConnectionConfig(), settings)
    return by_pyarrow(columns, encryption_properties=properties)


def read_varint(stream):
    number = shift = 0
    while (byte := stream.read(1)[0]) & 0x80:
        number |= (byte & 0x7F) << shift
        shift += 7
    return number | byte << shift


def varint(number):
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def read_thrift(stream, kind):
    """A struct is a dict of (type, value) by field id, a list is (type, values), and a number stays in its zigzag form."""
    if kind in (I16, I32, I64):
        return read_varint(stream)
    if kind == BINARY:
        return stream.read(read_varint(stream))
    if kind == LIST:
        size, item = divmod(stream.read(1)[0], 16)
        return item, [read_thrift(stream, item) for _ in range(read_varint(stream) if size == 15 else size)]
    if kind != STRUCT:
        return stream.read({TRUE: 0, FALSE: 0, BYTE: 1, DOUBLE: 8}[kind])
    fields, number = {}, 0
    while header := stream.read(1)[0]:
        step, kind = divmod(header, 16)
        number = number + step if step else read_varint(stream) // 2
        fields[number] = kind, read_thrift(stream, kind)
    return fields


def thrift(kind, value):
    if kind in (I16, I32, I64):
        return varint(value)
    if kind == BINARY:
        return varint(len(value)) + value
    if kind == LIST:
        item, values = value
        header = bytes([len(values) << 4 | item]) if len(values) < 15 else bytes([0xF0 | item]) + varint(len(values))
        return header + b"".join(thrift(item, each) for each in values)
    if kind != STRUCT:
        return value
    out, last = b"", 0
    for number, (kind, field) in sorted(value.items()):
        out += (bytes([number - last << 4 | kind]) if number - last < 16 else bytes([kind]) + varint(2 * number)) + thrift(kind, field)
        last = number
    return out + b"\0"


def edited(file, footer=None, chunk=None, column=-1):
    """The file with these fields of its FileMetaData, and of one column's ColumnMetaData in each row group. `None` removes a field."""

    def update(fields, changes):
        for number, field in (changes or {}).items():
            fields.pop(number, None)
            if field is not None:
                fields[number] = field

    start = len(file) - 8 - struct.unpack("<I", file[-8:-4])[0]
    metadata = read_thrift(io.BytesIO(file[start:-8]), STRUCT)
    for group in metadata[ROW_GROUPS][1][1]:
        update(group[1][1][1][column][3][1], chunk)
    update(metadata, footer)
    written = thrift(STRUCT, metadata)
    return file[:start] + written + struct.pack("<I", len(written)) + b"PAR1"


def with_bounds(file, least, greatest, is_deprecated=False, footer=None):
    """The file with these bounds for its last column, which has no NULLs. Writers of deprecated bounds state no column orders."""
    low, high = (MIN, MAX) if is_deprecated else (MIN_VALUE, MAX_VALUE)
    statistics = {low: (BINARY, least), high: (BINARY, greatest), NULL_COUNT: (I64, 0)}
    old = {COLUMN_ORDERS: None, CREATED_BY: (BINARY, b"parquet-mr version 1.8.1 (build 0)")} if is_deprecated else {}
    return edited(file, old | (footer or {}), {STATISTICS: (STRUCT, statistics)})
