-- Flightcache's created definitions. Replay them with `flightcache sql --file FILE`.
-- Scratch datasets, and what the configuration file declares, are not included. Dump version 1.
CREATE EXTERNAL TABLE kept (id BIGINT) STORED AS PARQUET LOCATION 's3://lake/orders.parquet';
CREATE VIEW numbers WITH (dialect = 'postgres') AS SELECT id::int AS n FROM kept;
CREATE VIEW "totals" AS SELECT sum(n) AS total, 'two
lines' AS note FROM numbers;
ALTER VIEW "totals" OWNER TO steward;
GRANT SELECT ON "totals" TO red;
CREATE OR REPLACE WARM RULE hot ON 'kept' ("id") EVERY '1h';
