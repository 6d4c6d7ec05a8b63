"""Reads folders of samples in which large files are compressed. The tests of the Python package use this module too."""

import lzma


def unpacked(folder):
    """The contents of a folder's files by their relative paths. A file NAME.xz stands for NAME."""
    files = {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    return {name.removesuffix(".xz"): lzma.decompress(data) if name.endswith(".xz") else data for name, data in files.items()}


def unpack(folder, target):
    for name, data in unpacked(folder).items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes(data)
    return target
