"""A table of the cache in DuckDB, by the name of the variable that holds it.

python examples/with_duckdb.py grpc://127.0.0.1:50051 s3://lake/trips/
"""

import sys

import duckdb
import flightcache

server, url = sys.argv[1:3]
cache = flightcache.connect(server)

# DuckDB passes its columns and filters to the server, and pulls the rows while it runs.
trips = cache.dataset(url)
print(duckdb.sql("SELECT payer, count(*) AS trips, round(avg(tip), 2) AS tip FROM trips WHERE fare < 20 GROUP BY payer ORDER BY payer"))
