"""Puts of any shape and number take bounded memory, hold up no others, and do not flush the cache."""

import contextlib
import pathlib
import re
from concurrent.futures import ThreadPoolExecutor

import conftest
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from doors import cluster, until
from putting import Put, ids, metric, noise, put


@pytest.fixture
def start(tmp_path):
    root = f"file://{tmp_path}/"
    with contextlib.ExitStack() as stack:
        yield lambda *flags, env=None: stack.enter_context(cluster(conftest, 1, "--source", root, "--writable", root, *flags, env=env or {}))[0]


@contextlib.contextmanager
def growth_below(server, limit_mib):
    def mib(name):
        return int(re.search(rf"{name}:\s*(\d+)", pathlib.Path(f"/proc/{server.process.pid}/status").read_text())[1]) >> 10

    before = mib("VmRSS")
    yield
    print(f"the server grew by {mib('VmHWM') - before} MiB")
    assert mib("VmHWM") - before < limit_mib


def put_repeated(server, url, table, times):
    writing = Put(server, url, table.schema)
    for _ in range(times):
        writing.write(table)
    assert writing.commit()["rows"] == times * len(table)


# A table, and how often it is sent.
SHAPES = {
    "wide": lambda: (pa.table({f"c{at}": np.arange(500) for at in range(5_000)}), 4),
    "huge values": lambda: (pa.table({"c": [b"x" * (30 << 20)]}), 16),
    "a gigabyte in a dictionary": lambda: (pa.table({"c": pa.DictionaryArray.from_arrays(np.zeros(1_000, "int8"), ["x" * (1 << 20)])}), 1),
    "single rows": lambda: (ids(1), 5_000),
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.quick("huge values")
@pytest.mark.seconds(8)
def test_memory_is_bounded(start, tmp_path, shape):
    server = start(env=conftest.EXACT_MEMORY)
    table, times = SHAPES[shape]()
    with growth_below(server, 512):
        put_repeated(server, f"file://{tmp_path}/t", table, times)
    file = pq.ParquetFile(tmp_path / "t")
    assert (file.metadata.num_rows, file.num_row_groups < 40) == (times * len(table), True)
    assert file.read_row_group(0).slice(0, 1).to_pylist() == table.slice(0, 1).to_pylist()


def test_a_row_that_no_scan_could_send_is_refused(start, tmp_path):
    items = pa.DictionaryArray.from_arrays(np.zeros(1_000, "int8"), ["x" * (1 << 20)])
    with pytest.raises(pa.ArrowException, match="100 MiB.*pages"):
        put(start(), f"file://{tmp_path}/t", pa.table({"id": [1], "pages": pa.ListArray.from_arrays([0, 1_000], items)}))
    assert list(tmp_path.iterdir()) == []


def test_stalled_writers_hold_up_no_others(start, tmp_path):
    server = start()
    stalled = [Put(server, f"file://{tmp_path}/{at}", ids().schema).write(noise(2)) for at in range(6)]
    until(lambda: metric(server, "active_puts") == len(stalled), "all are admitted")
    put(server, f"file://{tmp_path}/t", noise(16))
    assert pq.ParquetFile(tmp_path / "t").num_row_groups <= 3
    for at, writing in enumerate(stalled):
        writing.write(ids(at)).commit()
        assert pq.read_table(tmp_path / str(at)) == pa.concat_tables([noise(2), ids(at)])


@pytest.mark.parametrize("has_disk", [False, True])
def test_an_object_too_large_for_memory_evicts_nothing(start, tmp_path, tmp_path_factory, has_disk):
    disk = ["--disk", tmp_path_factory.mktemp("disk"), "--disk-capacity=1GiB"]
    server = start("--capacity=64MiB", *(disk if has_disk else []))
    small, large = noise(1), noise(80)
    put(server, f"file://{tmp_path}/small", small)
    put(server, f"file://{tmp_path}/large", large)
    assert server.scan(f"file://{tmp_path}/small") == small
    assert metric(server, "store_bytes_total") == 0
    assert server.scan(f"file://{tmp_path}/large") == large
    assert (metric(server, "store_bytes_total") == 0) == has_disk


@pytest.mark.parametrize(("puts", "mib"), [(16, 4), pytest.param(64, 16, marks=pytest.mark.slow)])
def test_many_puts_share_one_connection(start, tmp_path, puts, mib):
    server, table = start("--capacity=64MiB", env=conftest.EXACT_MEMORY), noise(1)
    with growth_below(server, 512), ThreadPoolExecutor(puts) as pool:
        list(pool.map(lambda at: put_repeated(server, f"file://{tmp_path}/{at % 4}", table, mib), range(puts)))


@pytest.mark.slow
@pytest.mark.seconds(45)
def test_a_put_beyond_the_limit_is_refused(start, tmp_path):
    server = start()
    admitted = [Put(server, f"file://{tmp_path}/t", ids().schema) for _ in range(64)]
    until(lambda: metric(server, "active_puts") == len(admitted), "all are admitted")
    with pytest.raises(pa.ArrowException, match="64 puts"):
        put(server, f"file://{tmp_path}/t", ids(1))
    for writing in admitted:
        writing.commit()
    assert put(server, f"file://{tmp_path}/t", ids(1))["rows"] == 1


@pytest.mark.slow
@pytest.mark.seconds(45)
def test_five_gigabytes(start, s3):
    server = start("--source=s3://lake/", "--writable=s3://lake/huge/", "--capacity=4GiB", env=s3.env)
    table = noise(1).append_column("key", pa.array([b"k" * 32] * (1 << 17), pa.binary(32)))
    with growth_below(server, 512):
        put_repeated(server, "s3://lake/huge/t", table, 1_000)
    file = pq.ParquetFile("lake/huge/t", filesystem=s3.fs)
    assert file.read_row_group(file.num_row_groups - 1)[-100:] == table[-100:]
