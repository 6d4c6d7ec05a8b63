"""pyarrow's side of a put: writes the Arrow file of its argument to S3, once for each line of its input, and prints the time."""

import json
import os
import sys
import time

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

# The zstd level that the server uses. It is repeated here because a Parquet footer does not record the level.
ZSTD_LEVEL = 1


def write_like(table: pa.Table, store: fs.S3FileSystem, model: str) -> dict[str, float]:
    """Times a write with the row groups and the codec of the object `model`. Exits unless both objects have the table's rows."""
    group = pq.read_metadata(model, filesystem=store).row_group(0)
    codec = group.column(0).compression
    path = f"{model}.pyarrow"
    started = time.perf_counter()
    pq.write_table(table, path, filesystem=store, compression=codec, compression_level=ZSTD_LEVEL, row_group_size=group.num_rows)
    seconds = time.perf_counter() - started
    for written in (model, path):
        if not pq.ParquetFile(written, filesystem=store).read().cast(table.schema).equals(table):
            sys.exit(f"pyarrow reads other rows from s3://{written} than were written")
    size = store.get_file_info(path).size
    store.delete_file(path)
    return {"seconds": seconds, "parquet_bytes": size}


def main() -> None:
    table = pa.ipc.open_file(pa.OSFile(sys.argv[1])).read_all()
    store = fs.S3FileSystem(endpoint_override=os.environ.get("AWS_ENDPOINT_URL"), region=os.environ.get("AWS_REGION"))
    print(json.dumps(pa.__version__), flush=True)
    for line in sys.stdin:
        print(json.dumps(write_like(table, store, json.loads(line)["like"].removeprefix("s3://"))), flush=True)


if __name__ == "__main__":
    main()
