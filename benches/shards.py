"""Measures shuffled epochs by forked workers beside pyarrow.dataset, and a worker's peak memory. Prints Markdown.

The store is the one that the AWS_* variables name, over plain HTTP. Both sides reach it through one proxy, which delays and counts.
"""

import argparse
import io
import multiprocessing
import os
import pathlib
import re
import statistics
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import flightcache
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.fs
import pyarrow.parquet as pq
from reads import Proxy

WORKERS = 4
BATCH_ROWS = 1_024
Read = Callable[[], Iterable[Any]]


def features(rng: np.random.Generator, rows: int) -> dict[str, Any]:
    return {f"f{at}": rng.random(rows, np.float32) for at in range(16)} | {f"c{at}": rng.integers(1_000, size=rows) for at in range(8)}


def images(rng: np.random.Generator, rows: int) -> dict[str, Any]:
    return {"image": [rng.bytes(8_000) for _ in range(rows)], "label": rng.integers(10, size=rows)}


# For each table: the function that generates its columns, the rows per file, and the rows per row group.
TABLES = {"features": (features, 200_000, 20_000), "images": (images, 2_500, 250)}


def upload(endpoint: str, root: str, name: str, files: int) -> int:
    """Uploads the table's missing files, and returns the table's total number of rows."""
    columns, rows, group = TABLES[name]
    store = pyarrow.fs.S3FileSystem(endpoint_override=endpoint)
    for file in range(files):
        if not store.get_file_info(f"{root}/{file:04}.parquet").is_file:
            data = io.BytesIO()
            table = pa.table({"id": np.arange(rows * file, rows * file + rows)} | columns(np.random.default_rng(file), rows))
            pq.write_table(table, data, row_group_size=group, write_page_index=True)
            with store.open_output_stream(f"{root}/{file:04}.parquet") as out:
                out.write(data.getvalue())
    return rows * files


def by_pyarrow(address: str, root: str, seed: int, worker: int) -> Iterator[Any]:
    """Shuffles row groups, and the rows of each, with pyarrow's own read-ahead."""
    dataset = ds.dataset(root, filesystem=pyarrow.fs.S3FileSystem(endpoint_override=f"http://{address}"))
    rng = np.random.default_rng(seed)
    groups = [group for file in list(dataset.get_fragments())[worker::WORKERS] for group in file.split_by_row_group()]
    shuffled = ds.FileSystemDataset([groups[at] for at in rng.permutation(len(groups))], dataset.schema, dataset.format, dataset.filesystem)
    for batch in shuffled.to_batches():
        yield from pa.table(batch.take(rng.permutation(len(batch)))).to_batches(BATCH_ROWS)


def work(read: Read, results: Any) -> None:
    def megabytes(key: str) -> float:
        return int(re.findall(rf"{key}:\s*(\d+)", pathlib.Path("/proc/self/status").read_text())[0]) / 1_000

    before = megabytes("VmRSS")
    total = sum(pc.sum(batch["id"]).as_py() for batch in read())
    results.put((total, megabytes("VmHWM") - before))


def epoch(cut: Callable[[], list[Read]], rows: int, context: Any) -> tuple[float, float]:
    """Reads the table once with all workers. Returns the elapsed seconds, and the largest memory growth of any worker in megabytes."""
    results = context.Queue()
    started = time.perf_counter()
    workers = [context.Process(target=work, args=[read, results]) for read in cut()]
    for worker in workers:
        worker.start()
    totals, grown = zip(*(results.get(timeout=600) for _ in workers), strict=True)
    seconds = time.perf_counter() - started
    for worker in workers:
        worker.join()
    if sum(totals) != rows * (rows - 1) // 2:
        raise SystemExit("an epoch has other rows than the table")
    return seconds, max(grown)


def of_cache(cache: flightcache.Cache, root: str, seed: int) -> list[Read]:
    return [partial(iter, shard) for shard in cache.shards(f"s3://{root}/", WORKERS, seed=seed, batch_rows=BATCH_ROWS)]


def of_pyarrow(address: str, root: str, seed: int) -> list[Read]:
    return [partial(by_pyarrow, address, root, seed, worker) for worker in range(WORKERS)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True, help="the program flightcache-server")
    parser.add_argument("--bucket", required=True, help="the tables are written below shards/ in it")
    parser.add_argument("--delay-ms", type=float, default=30)
    parser.add_argument("--files", type=int, nargs="+", default=[16, 64], help="the tables' sizes, in files of about 20 MB")
    parser.add_argument("--epochs", type=int, default=4)
    options = parser.parse_args()
    endpoint = os.environ["AWS_ENDPOINT_URL"]
    proxy = Proxy(endpoint, options.delay_ms / 1_000)
    # Workers are forks of a process that has imported the libraries, and has no threads.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["__main__", "flightcache", "numpy", "pandas", "pyarrow.dataset"])
    command = [options.server, "--source", f"s3://{options.bucket}/", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--capacity", "4GiB"]
    env = os.environ | {"AWS_ENDPOINT_URL": f"http://{proxy.address}", "AWS_ALLOW_HTTP": "true"}
    print("| table | first epoch, s | later, s | worker, MB | pyarrow: epoch, s | worker, MB | first, times as fast | later |\n|---|" + "--:|" * 7)
    for name, files in [(name, files) for name in TABLES for files in options.files]:
        root = f"{options.bucket}/shards/{name}-{files}"
        rows = upload(endpoint, root, name, files)
        # Run one untimed epoch, to warm up the store and to start the fork server that creates the workers.
        epoch(partial(of_pyarrow, proxy.address, root, 0), rows, context)
        ours, theirs = [], []
        with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
            try:
                cache = flightcache.connect(re.findall(r"flight=(\S+)", server.stdout.readline() if server.stdout else "")[0])
                for seed in range(options.epochs):
                    theirs.append(epoch(partial(of_pyarrow, proxy.address, root, seed), rows, context))
                    ours.append(epoch(partial(of_cache, cache, root, seed), rows, context))
            finally:
                server.terminate()
        first = ours[0][0]
        later, they = (statistics.median(seconds for seconds, _ in epochs) for epochs in (ours[1:], theirs))
        grown = [max(megabytes for _, megabytes in epochs) for epochs in (ours, theirs)]
        cells = f"{first:.2f} | {later:.2f} | {grown[0]:.0f} | {they:.2f} | {grown[1]:.0f} | {they / first:.1f} | {they / later:.1f}"
        print(f"| {name}, {files} files | {cells} |", flush=True)


if __name__ == "__main__":
    main()
