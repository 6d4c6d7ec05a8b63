-- Everyday questions about logs, over the tables of `flightcache-bench generate --suite functions`. Run them with `--query-file`.

-- 1 to 10: lists and maps
SELECT count(*), sum(n) FROM many_values WHERE list_contains(tags, 'sport');
SELECT small, count(*) FROM many_values WHERE list_has_any(tags, ['news', 'cars']) AND len(tags) > 2 GROUP BY 1 ORDER BY 1;
SELECT labels['zone'] AS zone, count(*) AS hits FROM many_values WHERE labels['env'] = 'env-3' GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10;
SELECT tag, count(*), sum(n) FROM (SELECT unnest(tags) AS tag, n FROM many_values) GROUP BY 1 ORDER BY 1;
SELECT max(list_max(counts)), sum(len(counts)), sum(counts[1]) FROM many_values;
SELECT tags[1] AS first_tag, count(*), sum(list_sum(counts)) FROM many_values WHERE len(tags) > 0 GROUP BY 1 ORDER BY 1;
SELECT label, count(*) FROM (SELECT unnest(map_keys(labels)) AS label FROM many_values) GROUP BY 1 ORDER BY 1;
SELECT c // 100 AS bucket, count(*) FROM (SELECT unnest(counts) AS c FROM many_values) GROUP BY 1 ORDER BY 1;
SELECT tags, count(*) AS hits FROM few_values WHERE len(tags) = 2 GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10;
SELECT n, tags, labels['app'] AS app FROM many_values WHERE list_contains(counts, 7) ORDER BY seen DESC, n LIMIT 20;

-- 11 to 19: text
SELECT token, count(*) AS hits FROM (SELECT unnest(string_split(line, ' ')) AS token FROM few_values) GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10;
SELECT count(*) FROM many_values WHERE line ILIKE '%dolores%';
SELECT count(*) FROM many_values WHERE line LIKE '%Noor%travel%' OR line LIKE '%took 4 ms%';
SELECT count(*), max(md5(url)) FROM many_values;
SELECT split_part(url, '/', 4) AS section, count(*) FROM many_values GROUP BY 1 ORDER BY 1;
SELECT small, avg(CAST(regexp_extract(line, 'took ([0-9]+) ms', 1) AS INTEGER)) FROM many_values GROUP BY 1 ORDER BY 1;
SELECT regexp_replace(line, '[0-9]+', 'N', 'g') AS pattern, count(*) AS hits FROM few_values GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10;
SELECT lower(left(trim(padded), 3)) AS initials, count(*), max(length(line)) FROM many_values GROUP BY 1 ORDER BY 1;
SELECT count(DISTINCT word || ':' || CAST(small AS VARCHAR)) FROM many_values WHERE n < 200000;

-- 20 to 25: times
SELECT strftime(seen, '%Y-%m-%d %H:00') AS slot, count(*) AS hits FROM many_values GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10;
SELECT CAST(CAST(date_trunc('month', day) AS DATE) AS VARCHAR) AS period, size, sum(price)
FROM many_values JOIN (SELECT small, max(word) AS size FROM few_values GROUP BY 1) AS sizes USING (small) GROUP BY 1, 2 ORDER BY 1, 2 LIMIT 50;
SELECT min(CAST(substr(time_text, 1, 19) AS TIMESTAMP)), count(*) FROM many_values;
SELECT hour(strptime(time_text, '%Y-%m-%d %H:%M:%S')) AS slot, count(*) FROM many_values GROUP BY 1 ORDER BY 1;
SELECT dayname(seen) AS weekday, hour(seen) AS slot, avg(amount) FROM many_values GROUP BY 1, 2 ORDER BY 1, 2;
SELECT date_diff('day', seen, ended) AS days, count(*) FROM many_values GROUP BY 1 ORDER BY 1;

-- 26 to 28: JSON
SELECT doc ->> 'cached' AS cached, sum(CAST(doc ->> 'status' AS INTEGER)), max(doc ->> '$.user.name') FROM many_values GROUP BY 1 ORDER BY 1;
SELECT count(*) FROM many_values WHERE (doc ->> '$.tags[0]') = 'news';
SELECT doc ->> 'status' AS status, avg(CAST(doc ->> 'score' AS DOUBLE)) FROM few_values GROUP BY 1 ORDER BY 1;
