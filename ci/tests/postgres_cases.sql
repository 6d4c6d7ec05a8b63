-- Statements for test_postgres_sql.py, one to a line. One that does not begin like a query is a select list over `events`.
-- They show names, types, binary formats and error codes. Where the rows say all, a case belongs in sql/pipeline/cases/postgres.
-- Names and types
SELECT 1, 'a', NULL, true, 1.5, 3000000000, -7, 1e3, 99999999999999999999, 1 + 1, (SELECT 2 AS two), EXISTS (SELECT 1), ARRAY[1, 2]
SELECT 1::text, '1'::int, date '2024-01-02', interval '1 day', CASE WHEN true THEN 1 END, 2::float, 2::real, 'x'::varchar
SELECT count(*), count(n), max(id), min(kind), sum(n), sum(id), sum(price), sum(ratio), avg(n), avg(id), avg(price), avg(ratio) FROM events
SELECT count, max FROM (SELECT count(*), max(n) FROM events) AS totals
SELECT * FROM (SELECT kind, count(*), count(n) AS known FROM events GROUP BY 1) AS totals ORDER BY count, kind
SELECT ID, Kind AS Label, kind AS "Label", e.n FROM Events E ORDER BY 1 LIMIT 2
SELECT at::date FROM events ORDER BY at::time, id LIMIT 5
SELECT at::date, count(*) FROM events GROUP BY at::date HAVING max(at)::time > '12:00' ORDER BY at LIMIT 5
SELECT count(DISTINCT at), count(DISTINCT at::date), count(DISTINCT date_trunc('month', at)), sum(ratio), sum(ratio::int) FROM events
SELECT * FROM (VALUES (1, 'a'), (2, NULL)) AS v
SELECT * FROM clicks ORDER BY id
SELECT public.events.id FROM public.events ORDER BY 1 LIMIT 1
SELECT id FROM flightcache.public.events ORDER BY 1 OFFSET 2 ROWS FETCH FIRST 2 ROWS ONLY
WITH events AS (SELECT id FROM events WHERE id < 2) SELECT * FROM events ORDER BY 1
WITH RECURSIVE up(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM up WHERE n < 3) SELECT * FROM up
SELECT 1 AS a UNION SELECT 2.5 UNION SELECT NULL ORDER BY 1
SELECT DISTINCT ON (kind) kind, id FROM events ORDER BY kind, id DESC
-- Numbers
n / 2, id / 3, -7 / 2, n % 3, n / 2.0, price / 3, ratio / 3, n * 1.5, ratio * 1.1, price * ratio, n + id, 2 ^ 3, n ^ 2
SELECT sum(id) / count(*), sum(n) / count(*), count(*) / 7, count(*) * 100.0 / 7, sum(CASE WHEN ok THEN 1 ELSE 0 END) / 3 FROM events
SELECT avg(n) FILTER (WHERE ok), avg(DISTINCT n), avg(n) FILTER (WHERE false), round(avg(n), 2), round(avg(ratio)::numeric, 1) FROM events
row_number() OVER w / 2, rank() OVER w, dense_rank() OVER w, ntile(3) OVER w, sum(id) OVER w, avg(n) OVER w, lag(n, 1, 0) OVER w
ratio::int, price::int, (-price)::bigint, ok::int, n::bool, n::numeric / 4, ratio::numeric(10, 1), price::float, '12'::smallint
round(ratio), round(price), round(price, 1), round(n), round(n, -1), floor(price), ceil(price), floor(ratio), floor(n), ceiling(ratio)
trunc(price), trunc(ratio), trunc(n), trunc(price, 1), sign(n), abs(n), mod(n, 4), div(price, 2), power(n, 2), sqrt(id), ln(id + 1), log(id + 1)
coalesce(ratio, 0.5), coalesce(n, 0), nullif(n, 2), greatest(n, 3), least(ratio, 1.5), CASE WHEN ok THEN ratio ELSE 0.0 END, coalesce(n, '7')
SELECT 0.1 + 0.2 = 0.3, 2.675::float::numeric(5, 2), round(2.675::float::numeric, 2), 'NaN'::float > 1e300, '-Infinity'::float, 1e-7::float
SELECT count(*) FROM events WHERE ratio IN (0.125, 1.5) OR ratio BETWEEN 3.1 AND 3.3 OR price = 2.70 OR n = '2' OR id IN ('98', '97')
SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY n), percentile_cont(0.9) WITHIN GROUP (ORDER BY price DESC) FROM events
SELECT kind, percentile_cont(0.25) WITHIN GROUP (ORDER BY ratio), percentile_disc(0.5) WITHIN GROUP (ORDER BY id) FROM events GROUP BY 1 ORDER BY 1
SELECT mode() WITHIN GROUP (ORDER BY kind), stddev(ratio), var_pop(ratio), bool_and(ok), string_agg(kind, ',' ORDER BY id) FROM events
-- The order of NULLs
rank() OVER (ORDER BY n), rank() OVER (ORDER BY n DESC), rank() OVER (ORDER BY n NULLS FIRST)
-- Times
date_trunc('second', at), date_trunc('minute', at), date_trunc('hour', at), date_trunc('day', at), date_trunc('week', at), DATE_TRUNC('MONTH', at)
date_trunc('quarter', zoned), date_trunc('year', zoned), date_trunc('day', zoned), date_trunc('month', day), date_trunc('week', day)::date
date_trunc('day', zoned, 'Asia/Tokyo'), zoned AT TIME ZONE 'America/New_York', at AT TIME ZONE 'UTC', timezone('Asia/Kolkata', zoned)
extract(year FROM at), extract(quarter FROM at), extract(month FROM day) / 5, extract(week FROM at), extract(day FROM zoned), extract(hour FROM zoned)
extract(minute FROM at), extract(second FROM at), extract(milliseconds FROM at), extract(microseconds FROM at), extract(epoch FROM at)
extract(dow FROM at), extract(isodow FROM day), extract(doy FROM at), extract(isoyear FROM at), extract(epoch FROM zoned), extract(epoch FROM day)
extract(century FROM at), extract(decade FROM at), date_part('second', at), date_part('year', day), date_part('epoch', zoned), extract(hour FROM at::time)
extract(day FROM at - '2024-01-01'), extract(hour FROM at - '2024-01-01'), extract(epoch FROM at - timestamp '2024-01-01'), extract(second FROM at - day)
SELECT extract(epoch FROM interval '1 year 2 mons 3 days 4.5 seconds'), extract(month FROM interval '14 months'), extract(hour FROM interval '30 hours')
day + 1, day - 7, 1 + day, day - date '2024-01-01', day + interval '1 day', day - interval '1 month', day + time '01:02:03', at - day
at + interval '1 month 2 hours', at - '90 minutes'::interval, at + '1 day', zoned + interval '1 day', zoned - interval '1 year', at - timestamp '2024-03-01'
at + n * interval '1 day', at - interval '1 hour' * ratio, interval '1 month' * 1.5, interval '1 day' / 3, (at - day) / 2, -interval '1 day'
at + (id || ' days')::interval, at + interval '2' day, zoned - zoned, at - day > interval '100 hours', (at - day) + interval '1 day', age(at, day)
to_timestamp(id * 86400), to_date('2024-03-01', 'YYYY-MM-DD'), to_timestamp('2024-03-01 10:00', 'YYYY-MM-DD HH24:MI'), make_date(2024, 2, 29), date(at)
at::date, zoned::date, day::timestamp, day::timestamptz, zoned::timestamp, at::timestamptz, at::time, at::timestamp(0), CAST(at AS timestamp without time zone)
SELECT '2024-10-27 02:30'::timestamptz, '2024-03-31 02:30'::timestamptz, '2024-01-01 00:00 Asia/Tokyo'::timestamptz, '9999-12-31'::timestamp, 'epoch'::timestamptz
SELECT count(*) FROM events WHERE day < '2024-03-11 12:00' OR at BETWEEN '2024-06-01' AND '2024-06-30T23:59:59.999Z' OR zoned >= '2025-03-01'
-- Text and arrays
'#' || id, kind || '-' || n + 1, at || '', concat(kind, n, ok, at), concat_ws('/', kind, day), kind::varchar(3), length(kind), upper(kind), left(kind, -1)
substring(kind FROM 2 FOR 2), substr(kind, 0, 3), substring(kind FROM '[aeiou].'), position('i' IN kind), trim(both 'c' FROM kind), split_part(kind, '_', 2)
SELECT (ARRAY[5, 6])[2], array_length(ARRAY[1, 2], 1), array_length('{}'::int[], 1), cardinality(ARRAY[1]), array_to_string(ARRAY[1, 2], '-'), '{"a b",NULL}'::text[]
SELECT k, ARRAY(SELECT id FROM events WHERE n = k ORDER BY id DESC), 3 = ANY (ints), 2 = ANY (ints), ints[1] FROM types ORDER BY k
SELECT d::date FROM generate_series(timestamp '2024-01-01', '2024-01-03', interval '1 day') AS d
SELECT generate_series::int FROM generate_series(1, 5, 2)
SELECT x::int, y FROM generate_series(1, (SELECT 2)) x, unnest(ARRAY['a', 'b']) y ORDER BY 1, 2
SELECT k FROM types WHERE id = '80000000-0000-0000-0000-000000000001' OR bytes = '\x' OR flag = 'f' ORDER BY 1
SELECT (SELECT id FROM types WHERE k = 1), (SELECT to_json(ints) FROM types WHERE k = 1), (SELECT to_json(u.ints) FROM types u WHERE u.k = t.k) FROM types t ORDER BY k
SELECT id::text, bytes::text, id::text::uuid, '{"a": 1}'::json, to_json(ints), json_build_object('k', k), '{"a": "b"}'::json ->> 'a' FROM types ORDER BY k
-- Errors
SELECT nothing FROM events
SELECT * FROM nothing
SELECT nothing(1)
SELEC 1
SELECT 1 +
SELECT 1 / 0
SELECT id / (n - n) FROM events
SELECT 2147483647 + 1
SELECT 'x'::int
SELECT kind::int FROM events
SELECT 'x'::date
SELECT 70000::smallint
SELECT id FROM events a, events b
SELECT kind, count(*) FROM events
SELECT (SELECT id FROM events)
SELECT 'nothing'::regclass
SELECT current_setting('nothing')
SELECT 1::nothing
SELECT 'nothing'::regnamespace
SELECT 'x'::interval
SELECT at::int FROM events
SELECT id FROM events WHERE count(*) > 1
SELECT kind ~ '(' FROM events
SELECT ok + 1 FROM events
SELECT to_char(at) FROM events
SELECT (price * 1000)::smallint FROM events
SELECT abs((n - n - 32768)::smallint) FROM events
SELECT kind::time FROM events
SELECT at AT TIME ZONE 'Mars/X' FROM events
SELECT ('1000000000000000000000000000'::numeric(38, 0) / 10)::numeric(38, 0)
SELECT count(*) FROM events WHERE 100 / (n - 2) > 1
SELECT sum(100 / (n - 2)) FROM events
SELECT count(*) FROM events WHERE kind::int > 1
-- Quoted words change no error's code
SELECT 'ambiguous'::int
SELECT 'overflow'::int
SELECT 'ParserError: division by zero'::int
SELECT 'flightcache error, denied: no'::int
SELECT (kind || ' is out of range')::int FROM events
SELECT count(*) FROM events WHERE (kind || ' table ''t'' not found')::date > day
SELECT "more than one row" FROM events
SELECT * FROM "no field named x"
SELECT "already exists"(1)
-- The catalog
SELECT current_database(), current_schema(), current_schema, current_user, session_user, current_setting('a.b', true), to_regclass('nothing') IS NULL
SELECT table_schema::text, table_name::text, table_type::text FROM information_schema.tables WHERE table_schema = 'public' ORDER BY 2
SELECT column_name::text, data_type::text, udt_name::text, ordinal_position::int, is_nullable::text, numeric_precision::int, numeric_scale::int FROM information_schema.columns WHERE table_name = 'types' ORDER BY 4
SELECT attname::text, format_type(atttypid, atttypmod), atttypid::regtype::text FROM pg_attribute WHERE attrelid = 'public.types'::regclass AND attnum > 0 ORDER BY attnum
SELECT c.oid::regclass::text, relnamespace::regnamespace::text, pg_table_is_visible(c.oid) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = 'public' ORDER BY 1
SELECT tablename::text FROM pg_tables WHERE schemaname = current_schema AND has_table_privilege(schemaname || '.' || tablename, 'SELECT') ORDER BY 1
SELECT typname::text, typlen::int, typarray::int, typreceive::text FROM pg_type WHERE oid IN (16, 17, 20, 114, 1082, 1184, 1700, 2950, 1007, 1043) ORDER BY oid
SELECT count(*), max(indexrelid::int) FROM pg_index JOIN pg_class c ON c.oid = indrelid WHERE relname = 'events'
SELECT relname::text, indexrelid::int FROM pg_class c LEFT JOIN pg_index ON c.oid = indrelid WHERE relname = 'events'
SELECT relname::text, (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0) FROM pg_class c WHERE relname IN ('events', 'clicks') ORDER BY 1
-- Extremes
SELECT k FROM types WHERE nanos < 'infinity' AND nanos > '0001-01-01' ORDER BY 1
SELECT percentile_cont(0.1234567) WITHIN GROUP (ORDER BY id * 1e9) FROM events GROUP BY ok ORDER BY ok
-- Differences of times, and other intervals
extract(day FROM coalesce(at - timestamp '2024-02-29', interval '0')), greatest(at - day, interval '0')::text, timestamptz '2024-01-01' + (zoned - timestamptz '2024-01-01')
sum(n) OVER (ORDER BY day RANGE BETWEEN interval '30 days' PRECEDING AND CURRENT ROW), count(*) OVER (ORDER BY at RANGE '100 hours' PRECEDING)
make_time(13, 5, 7.5), make_timestamp(2024, 2, 29, 1, 2, 3.5), date_bin('15 minutes', at, '2024-01-01'), age(at, timestamp '2020-01-31')::text
-- Zones
zoned AT TIME ZONE '-08:00', zoned AT TIME ZONE '+05:30', at AT TIME ZONE '-8', zoned AT TIME ZONE 'UTC+3'
day AT TIME ZONE 'Asia/Tokyo', '2024-01-01 00:00' AT TIME ZONE 'Asia/Tokyo', (day AT TIME ZONE 'UTC')::date, timezone('Asia/Tokyo', day), zoned AT TIME ZONE 'CET'
SELECT x::date, x::timestamp, x::timestamptz FROM (VALUES ('2024-01-05T23:30:00-08:00'), ('2024-01-05 00:30+09')) AS t(x)
-- Patterns
SELECT regexp_split_to_array('a, b', ',\s*'), regexp_split_to_array('ab', ''), regexp_count('aXa', 'a'), regexp_instr('abc', 'c'), regexp_like(E'a\nb', 'a.b'), regexp_like('A', 'a', 'i')
-- Arrays
SELECT array_position(ARRAY[1, NULL], NULL), array_position(ARRAY['a'], 'a'), array_ndims(ARRAY[1]), string_to_array('a,,b', ',', ''), string_to_array('', ',')
SELECT array_remove(array_agg(kind ORDER BY id), NULL), json_agg(n ORDER BY id) FILTER (WHERE id < 3) FROM events
-- Functions that the engine has under the same names
SELECT encode(sha256('a'), 'hex'), encode('a'::bytea, 'base64'), decode('YQ==', 'base64'), decode('ff', 'hex'), md5('\x00'::bytea), to_hex(255::bigint), length('\x0001'::bytea)
bit_length(kind), octet_length(kind), char_length(kind), ascii(kind), strpos(kind, ''), ltrim(kind, 'cv'), substr(kind, -1), format('%s %L', ok, ok)
-n ^ 2, -2 ^ 2, 2 ^ -1, cbrt(n), log10(id + 1), degrees(n), atan2(n, 2), exp(n), n & 3, n | 8
lag(n, 1, 0.5) OVER w, lead(price, 2, 0) OVER w, lag(day, 1, '2000-01-01') OVER w, nth_value(n, 2) OVER w, percent_rank() OVER w, cume_dist() OVER w
SELECT bit_and(n), bit_or(n), bit_xor(n), corr(n, id), covar_pop(n, id), regr_count(n, id), regr_slope(n, id), regr_r2(n, id), variance(ratio), every(ok) FROM events
SELECT place ->> 'city', tags ->> 'a', place -> 'zip', place #>> '{city}', nested #> '{0}', json_extract_path_text(place, 'city') FROM types ORDER BY k
SELECT has_table_privilege('nothing', 'select')
SELECT parse_ident('public."A b"')
