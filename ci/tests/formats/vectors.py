"""Deletion vectors, whose bytes are the same in Delta and Iceberg."""

import struct
import zlib

from pyroaring import BitMap64

MAGIC = struct.pack("<I", 1681511377)


def bitmap(positions):
    return MAGIC + BitMap64(positions).serialize()


def framed(data):
    """A bitmap as a file has it: between its length and its checksum."""
    return struct.pack(">I", len(data)) + data + struct.pack(">I", zlib.crc32(data))
