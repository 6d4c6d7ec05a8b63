"""Uploads a DataFrame and joins it with a table in the lake. The server must run with --scratch-capacity.

python examples/put_and_join.py grpc://127.0.0.1:50051 s3://lake/trips/
"""

import sys

import flightcache
import polars as pl

server, trips = sys.argv[1:3]
cache = flightcache.connect(server)

# Every client can query these rows as the table `example_rates` for ten minutes.
cache.put("scratch://example_rates", pl.DataFrame({"payer": ["card", "voucher"], "rate": [0.02, 0.05]}), ttl="10m")
cache.register("trips", trips)
print(pl.DataFrame(cache.sql("SELECT payer, sum(fare * rate) AS fees FROM trips JOIN example_rates USING (payer) GROUP BY payer")))
cache.delete("scratch://example_rates")
