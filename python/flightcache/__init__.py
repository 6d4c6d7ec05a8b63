"""Flightcache: a shared columnar cache in front of Parquet on S3.

>>> import flightcache
>>> cache = flightcache.open("s3://lake/")  # or connect("grpc://127.0.0.1:50051")
>>> cache.query("SELECT payer, avg(fare) FROM trips GROUP BY payer").to_pandas()
>>> fares = cache.scan("s3://lake/trips/", columns=["fare"], filter="fare > 100")
>>> pyarrow.table(fares), polars.DataFrame(fares), duckdb.sql("FROM fares")
>>> trips = cache.dataset("s3://lake/trips/")
>>> duckdb.sql("SELECT max(tip) FROM trips WHERE fare > 100")
>>> cache.scan_polars("s3://lake/trips/").filter(polars.col("fare") > 100).collect()
>>> cache.put("scratch://fares", fares, ttl="2h")

Nobody but the server needs access to the store.
"""

from . import _interpreter as _interpreter
from ._local import open as open
from ._native import Batches, Cache, Rows, Shard, Table, connect
from ._native import __version__ as __version__
from ._servers import LocalServer, servers
from .errors import (
    Cancelled,
    Changed,
    Corrupt,
    Denied,
    Error,
    Internal,
    InvalidRequest,
    Moved,
    NotFound,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
    Unsupported,
)

# `open` is left out, as `import *` would hide the built-in function.
__all__ = [
    "Batches",
    "Cache",
    "Cancelled",
    "Changed",
    "Corrupt",
    "Denied",
    "Error",
    "Internal",
    "InvalidRequest",
    "LocalServer",
    "Moved",
    "NotFound",
    "ResourceExhausted",
    "Rows",
    "Shard",
    "Table",
    "Unauthenticated",
    "Unavailable",
    "Unsupported",
    "connect",
    "servers",
]
