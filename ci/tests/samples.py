"""Parquet files for the tests: valid and damaged ones that pyarrow writes, and Apache's parquet-testing where it is at hand."""

import decimal
import functools
import io
import os
import pathlib
import random
import struct

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import seed

ROWS = 3_000
# Of Apache's files, the one with rows of a gigabyte.
HUGE = "large_string_map.brotli.parquet"


def column(kind, draw, nulls=0.1):
    chance = random.Random(f"{seed(0)} {kind}")
    return pa.array([None if chance.random() < nulls else draw(chance) for _ in range(ROWS)], kind)


def integers(kind):
    low = -(1 << kind.bit_width - 1) if pa.types.is_signed_integer(kind) else 0
    high = low + (1 << kind.bit_width) - 1
    return column(kind, lambda chance: chance.choice([low, high, 0, chance.randint(low, high)]))


def floats(kind):
    special = [float("nan"), float("inf"), float("-inf"), 0.0, -0.0]
    return column(pa.float64(), lambda chance: chance.choice(special) if chance.random() < 0.1 else chance.gauss(0, 100)).cast(kind)


def decimals(kind):
    most = 10**kind.precision - 1
    return column(kind, lambda chance: decimal.Decimal(f"{chance.randint(-most, most)}e-{kind.scale}"))


def text(chance):
    return chance.choice(["", "épsilon", f"a shared prefix {chance.random()}", "🚀" + chance.randbytes(chance.randrange(60)).hex()])


def some(chance, draw):
    return [None if chance.random() < 0.1 else draw(chance) for _ in range(chance.randrange(4))]


def number(chance):
    return chance.randrange(1 << 30)


def table_of(*columns):
    return pa.table({f"c{at}": values for at, values in enumerate(columns)})


@functools.cache
def tables():
    """A table for each family of types."""
    whole = [pa.int8(), pa.int16(), pa.int32(), pa.int64(), pa.uint8(), pa.uint16(), pa.uint32(), pa.uint64()]
    instants = [pa.timestamp(unit, zone) for unit in ("ms", "us", "ns") for zone in (None, "UTC", "Europe/Zurich")]
    point = pa.struct([("x", pa.int64()), ("tags", pa.list_(pa.string()))])
    return {
        "integers": table_of(*map(integers, whole)),
        "floats": table_of(*map(floats, [pa.float16(), pa.float32(), pa.float64()])),
        "decimals": table_of(*map(decimals, [pa.decimal128(9, 2), pa.decimal128(18, 0), pa.decimal128(38, 10), pa.decimal256(60, 5)])),
        "booleans": table_of(column(pa.bool_(), lambda chance: chance.random() < 0.5)),
        "strings": table_of(*(column(kind, text) for kind in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()))),
        "fixed": table_of(column(pa.binary(5), lambda chance: chance.randbytes(5))),
        "instants": table_of(*(column(kind, lambda chance: chance.randrange(-(10**12), 10**12)) for kind in instants)),
        "times": table_of(
            column(pa.date32(), lambda chance: chance.randrange(-30_000, 30_000)),
            *(column(kind, lambda chance: chance.randrange(86_400_000)) for kind in (pa.time32("ms"), pa.time64("us"), pa.time64("ns"), pa.duration("us"))),
        ),
        "nested": table_of(
            column(pa.list_(pa.int32()), lambda chance: some(chance, number)),
            column(pa.large_list(pa.list_(pa.string())), lambda chance: some(chance, lambda chance: some(chance, text))),
            column(pa.list_(pa.int64(), 2), lambda chance: [number(chance), number(chance)], nulls=0),
            column(point, lambda chance: {"x": number(chance), "tags": some(chance, text)}),
            column(pa.map_(pa.string(), pa.list_(pa.int32())), lambda chance: [(key, some(chance, number)) for key in "abc"[: chance.randrange(4)]]),
        ),
    }


def family(name):
    return lambda: tables()[name]


def mixed():
    return table_of(*(tables()[name].column(at) for name, at in [("integers", 3), ("floats", 2), ("strings", 0), ("booleans", 0), ("nested", 3)]))


def required():
    table = table_of(column(pa.int64(), number, nulls=0), column(pa.string(), text, nulls=0))
    return table.cast(pa.schema([field.with_nullable(False) for field in table.schema]))


def only_nulls():
    return table_of(pa.nulls(ROWS), pa.nulls(ROWS, pa.int32()), pa.nulls(ROWS, pa.string()), pa.array([[]] * ROWS, pa.list_(pa.null())))


def encoded(encoding):
    return {"use_dictionary": False, "column_encoding": encoding}


FAMILIES = ("integers", "floats", "decimals", "booleans", "strings", "fixed", "instants", "times", "nested")
# The name of a file, its table, and the options of `write_table`.
WRITTEN = {
    **{f"{name}-dictionary": (family(name), {}) for name in FAMILIES},
    **{f"{name}-plain-v2": (family(name), {**encoded("PLAIN"), "data_page_version": "2.0"}) for name in FAMILIES},
    **{f"{name}-byte-stream-split": (family(name), encoded("BYTE_STREAM_SPLIT")) for name in ("integers", "floats", "fixed")},
    **{f"{name}-delta-byte-array": (family(name), encoded("DELTA_BYTE_ARRAY")) for name in ("strings", "fixed")},
    **{f"codec-{codec}": (mixed, {"compression": codec}) for codec in ("none", "snappy", "gzip", "brotli", "lz4", "zstd")},
    "integers-delta": (family("integers"), encoded("DELTA_BINARY_PACKED")),
    "strings-delta-length": (family("strings"), encoded("DELTA_LENGTH_BYTE_ARRAY")),
    "booleans-rle": (family("booleans"), encoded("RLE")),
    "decimals-as-integers": (family("decimals"), {"store_decimal_as_integer": True}),
    "int96": (lambda: tables()["instants"].select([6]), {"use_deprecated_int96_timestamps": True, "store_schema": False}),
    "nested-legacy-names": (family("nested"), {"use_compliant_nested_type": False}),
    "format-1.0": (mixed, {"version": "1.0"}),
    "no-arrow-schema-no-statistics": (mixed, {"store_schema": False, "write_statistics": False}),
    "dictionary-overflows": (mixed, {"dictionary_pagesize_limit": 512, "write_batch_size": 64}),
    "tiny-pages-with-index": (mixed, {"data_page_size": 64, "write_batch_size": 7, "write_page_index": True, "row_group_size": 1_100}),
    "checksums": (mixed, {"write_page_checksum": True}),
    "bloom-filters": (mixed, {"bloom_filter_options": {"c0": True, "c2": True}}),
    "required": (required, {}),
    "only-nulls": (only_nulls, {}),
    "only-nulls-v2": (only_nulls, {"use_dictionary": False, "data_page_version": "2.0"}),
    "no-rows": (lambda: mixed().slice(0, 0), {}),
}


PLAIN = {"compression": "none", "use_dictionary": False, "write_statistics": False, "data_page_version": "1.0"}


def thousand(**options):
    """A file of one optional INT64 column `v` with the values 0..1000, uncompressed and plain unless the options say otherwise."""
    out = io.BytesIO()
    pq.write_table(pa.table({"v": range(1_000)}), out, **PLAIN | options)
    return out.getvalue()


def replaced(data, old, new):
    assert old in data and len(old) == len(new), "pyarrow writes the file in another way"
    return data.replace(old, new)


def overwritten(data, at, new):
    return data[:at] + new + data[at + len(new) :]


def footer_start(data):
    return len(data) - 8 - struct.unpack("<I", data[-8:-4])[0]


def damaged():
    """The name of each damaged file, and its bytes. Numbers in Thrift are zigzag varints: 1000 is `d0 0f`."""
    plain, zstd, dictionary = thousand(), thousand(compression="zstd"), thousand(use_dictionary=True)
    return {
        "truncated": plain[: len(plain) // 2],
        "footer-longer-than-file": overwritten(plain, len(plain) - 8, struct.pack("<I", 2 * len(plain))),
        "footer-garbage": overwritten(plain, footer_start(plain), b"\xff" * 16),
        # The schema element of `v`: type, repetition, name.
        "unknown-physical-type": replaced(plain, b"\x15\x04\x25\x02\x18\x01v", b"\x15\x7e\x25\x02\x18\x01v"),
        # The footer's counts of rows and values are its only 64-bit fields of 1000.
        "fewer-rows-than-stated": replaced(plain, b"\x16\xd0\x0f", b"\x16\xd2\x0f"),
        "page-header-garbage": overwritten(plain, 4, b"\xff" * 16),
        # The definition levels: their length, then one run of 1000 ones, which becomes one of 500.
        "too-few-levels": replaced(plain, b"\x03\x00\x00\x00\xd0\x0f\x01", b"\x03\x00\x00\x00\xe8\x07\x01"),
        "wrong-checksum": replaced(thousand(write_page_checksum=True), struct.pack("<q", 777), struct.pack("<q", 778)),
        "no-zstd-frame": replaced(zstd, b"\x28\xb5\x2f\xfd", b"\0\0\0\0"),
        # The indices have 10 bits, and the dictionary has no entry 1023.
        "index-beyond-dictionary": overwritten(dictionary, footer_start(dictionary) - 200, b"\xff" * 4),
    }


def apache():
    """The files of parquet-testing's folder `data`, as parameters of a test."""
    folder = os.environ.get("FLIGHTCACHE_TEST_PARQUET_TESTING")
    if not folder:
        reason = "FLIGHTCACHE_TEST_PARQUET_TESTING does not name the folder `data` of Apache's parquet-testing"
        return [pytest.param(None, id="parquet-testing", marks=pytest.mark.skip(reason=reason))]
    paths = sorted(pathlib.Path(folder).glob("*.parquet"))
    assert paths, f"FLIGHTCACHE_TEST_PARQUET_TESTING: no Parquet files in {folder}"
    return [pytest.param(path, id=path.name, marks=[pytest.mark.slow] if path.name == HUGE else []) for path in paths]


def place(sample, directory):
    """Puts a sample into a directory: a name of `WRITTEN`, or the path of a file."""
    if sample in WRITTEN:
        table, options = WRITTEN[sample]
        path = directory / f"{sample}.parquet"
        pq.write_table(table(), path, **options)
    else:
        path = directory / sample.name
        path.write_bytes(sample.read_bytes())
    return path
