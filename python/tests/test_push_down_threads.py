"""Python code in a DataFrame of `push_down` may use the cache, and may block, without stopping the package's requests.

Each case runs in its own interpreter with one worker thread, so that one call on that thread would stop all requests.
"""

import os
import subprocess
import sys

import pyarrow as pa
import pytest
from conftest import parquet

SETUP = """
import concurrent.futures, sys, threading
import datafusion, flightcache, pyarrow as pa
from datafusion.user_defined import WindowEvaluator

location, url = sys.argv[1:]
cache = flightcache.connect(location)

def session(function=None):
    ctx = datafusion.SessionContext(datafusion.SessionConfig().with_target_partitions(4))
    ctx.register_table("t", cache.table(url))
    if function:
        ctx.register_udf(datafusion.udf(lambda ids: pa.array([function()] * len(ids)), [pa.int64()], pa.int64(), "volatile", "f"))
    return ctx

def pushed(ctx, text):
    df = ctx.sql(text)
    result = cache.push_down(ctx, df)
    assert result is not df
    return result.to_arrow_table()[0][0].as_py()

def rows():
    return cache.query(f"SELECT count(*) FROM '{url}'").to_arrow()[0][0].as_py()

def through(function):
    return pushed(session(function), "SELECT max(f(id)) FROM t")
"""
CASES = {
    "query": "assert through(rows) == 40",
    "many_requests": "assert through(lambda: sum(rows() for _ in range(40))) == 1600",
    "sql": """assert through(lambda: cache.sql(f"SELECT count(id + 1) FROM '{url}'").to_arrow()[0][0].as_py()) == 40""",
    "another_thread": "assert through(lambda: concurrent.futures.ThreadPoolExecutor().submit(rows).result()) == 40",
    "nested_push_down": "assert through(lambda: through(rows)) == 40",
    "blocked_function": """
entered, released = threading.Event(), threading.Event()
running = concurrent.futures.ThreadPoolExecutor().submit(through, lambda: (entered.set(), released.wait(), 7)[-1])
entered.wait()
assert rows() == 40
released.set()
assert running.result() == 7
""",
    "aggregate": """
class Rows(datafusion.Accumulator):
    def update(self, values): rows()
    def merge(self, states): rows()
    def state(self): return [self.evaluate()]
    def evaluate(self): return pa.scalar(rows())
ctx = session()
ctx.register_udaf(datafusion.udaf(Rows, [pa.int64()], pa.int64(), [pa.int64()], "volatile", "f"))
assert pushed(ctx, "SELECT f(id) FROM t") == 40
""",
    "window": """
class Rows(WindowEvaluator):
    def evaluate_all(self, values, num_rows): return pa.array([rows()] * num_rows)
ctx = session()
ctx.register_udwf(datafusion.udwf(Rows, [pa.int64()], pa.int64(), "volatile", "f"))
assert pushed(ctx, "SELECT f(id) OVER () FROM t") == 40
""",
    "table": """
import pyarrow.dataset, pyarrow.fs
class Files(pyarrow.fs.FSSpecHandler):
    def __init__(self): self.fs = None
    def get_type_name(self): return "files"
    def normalize_path(self, path): return path
    def get_file_info(self, paths): return [pyarrow.fs.FileInfo(path, pyarrow.fs.FileType.File) for path in paths]
    def open_input_file(self, path): return pa.BufferReader(f"id\\n{rows() - 1}\\n".encode())
    open_input_stream = open_input_file
ctx = session()
ctx.register_dataset("d", pyarrow.dataset.dataset(["d.csv"], format="csv", filesystem=pyarrow.fs.PyFileSystem(Files())))
assert pushed(ctx, "SELECT t.id FROM t JOIN d USING (id)") == 39
""",
}


@pytest.fixture(scope="module")
def ids(s3):
    for part in range(2):
        url = s3.put(f"push_down/ids/{part}.parquet", parquet(pa.table({"id": range(20 * part, 20 * part + 20)})))
    return url.removesuffix("1.parquet")


@pytest.mark.parametrize("case", CASES)
@pytest.mark.quick("query", "nested_push_down", "blocked_function", "table")
def test_python_code_in_a_plan_stops_no_request(server, ids, case):
    program = f"{SETUP}\n{CASES[case]}\nassert rows() == 40"
    subprocess.run([sys.executable, "-c", program, server.uri, ids], env=os.environ | {"TOKIO_WORKER_THREADS": "1"}, check=True, timeout=120)
