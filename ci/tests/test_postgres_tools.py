"""Statements shaped like those of BI tools and database browsers give PostgreSQL's results. The tools themselves do not run here.

The shapes follow the sources of Grafana, Metabase, Npgsql, pgAdmin and DBeaver, Tableau's connector SDK, and published statements of Tableau,
Power BI and DataGrip. Looker's follow reports of its connection test.
"""

import psycopg
import pytest
from beside_postgres import sides  # noqa: F401
from test_postgres_sql import outcome

# ruff: noqa: F811

ON_PATH = """quote_ident(table_schema) IN (
    SELECT CASE WHEN trim(path[i]) = '"$user"' THEN user ELSE trim(path[i]) END
    FROM generate_series(1, array_upper(string_to_array(current_setting('search_path'), ','), 1)) AS i, string_to_array(current_setting('search_path'),
        ',') path)"""
QUOTED = """'"' || replace(r.schemaname, '"', '""') || '"."' || r.name || '"'"""

# A case that does not begin like a query is a select list over `events`.
GRAFANA = {
    "extension": "SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'",
    "schemas": "SELECT schema_name FROM information_schema.schemata WHERE schema_name NOT IN ('pg_catalog', 'pg_toast') ORDER BY schema_name",
    "tables": f"""SELECT CASE WHEN {ON_PATH} THEN quote_ident(table_name) ELSE table_schema || '.' || table_name END AS "table" FROM information_schema.tables
        WHERE table_schema NOT IN ('pg_catalog', 'information_schema') ORDER BY CASE WHEN {ON_PATH} THEN 0 ELSE 1 END, 1""",
    **{f"columns of {name}": f"""SELECT quote_ident(column_name) AS "column", data_type FROM information_schema.columns
        WHERE CASE WHEN array_length(parse_ident('{name}'), 1) = 2 THEN table_schema = (parse_ident('{name}'))[1] AND table_name = (parse_ident('{name}'))[2]
        ELSE quote_ident(table_name) = '{name}' AND {ON_PATH} END ORDER BY ordinal_position""" for name in ("events", "public.events")},
    "series": """SELECT floor(extract(epoch from zoned)/2.592e+06)*2.592e+06 AS "time", kind AS metric, sum(price) FROM events
        WHERE zoned BETWEEN '2024-03-01T08:15:30.123Z' AND '2024-09-01T08:15:30.123Z' AND kind IN ('view','click') GROUP BY 1, 2 ORDER BY 1, 2""",
    "short buckets": "floor(extract(epoch from at)/0.2)*0.2, floor((id)/60)*60",
}
METABASE = {
    "tables": """SELECT s.nspname AS "schema", r.relname AS "name", CASE r.relkind WHEN 'r' THEN 'TABLE' WHEN 'v' THEN 'VIEW' ELSE NULL END AS "type",
        note.description, NULLIF(used.n_live_tup, 0) < 0 IS TRUE AS "negative" FROM pg_catalog.pg_class r INNER JOIN pg_catalog.pg_namespace s
        ON r.relnamespace = s.oid
        LEFT JOIN pg_catalog.pg_description note ON r.oid = note.objoid AND note.objsubid = 0 AND note.classoid = 'pg_class'::regclass
        LEFT JOIN pg_stat_user_tables used ON s.nspname = used.schemaname AND r.relname = used.relname
        WHERE s.nspname !~ '^pg_' AND s.nspname <> 'information_schema' AND r.relkind IN ('r', 'p', 'v', 'f', 'm') ORDER BY "type", "schema", "name" """,
    "privileges": f"""WITH allowed AS (
        SELECT NULL AS role, r.name AS table, pg_catalog.has_any_column_privilege(current_user, {QUOTED}, 'select') AS select,
            pg_catalog.has_table_privilege(current_user, {QUOTED}, 'delete') IS NOT NULL AS delete
        FROM (SELECT schemaname, tablename AS name FROM pg_catalog.pg_tables UNION SELECT schemaname, viewname FROM pg_catalog.pg_views
            UNION SELECT schemaname, matviewname FROM pg_catalog.pg_matviews) r
        WHERE r.schemaname !~ '^pg_|^information' AND pg_catalog.has_schema_privilege(current_user, r.schemaname, 'usage')) SELECT a.* FROM allowed a
        ORDER BY 2""",
    "enums": "SELECT nspname, typname FROM pg_type t JOIN pg_namespace s ON s.oid = typnamespace WHERE t.oid IN (SELECT DISTINCT enumtypid FROM pg_enum)",
    "fields": """SELECT f.table_name AS "table-name", CAST(f.ordinal_position - 1 AS bigint) AS "position", f.column_name,
        keyed.column_name IS NOT NULL AS "pk?",
            CASE WHEN f.udt_schema IN ('pg_catalog', 'public') THEN FORMAT('%s', f.udt_name) ELSE FORMAT('"%s"."%s"', f.udt_schema, f.udt_name) END AS "type",
            COL_DESCRIPTION(CAST(CAST(FORMAT('%I.%I', CAST(f.table_schema AS TEXT), CAST(f.table_name AS TEXT)) AS REGCLASS) AS OID),
        f.ordinal_position) AS note,
            column_default, (column_default IS NOT NULL AND LOWER(column_default) LIKE '%nextval(%') OR is_identity <> 'NO' AS counts,
        is_generated = 'ALWAYS' AS made
        FROM information_schema.columns f LEFT JOIN (
            SELECT k.table_name, k.column_name FROM information_schema.table_constraints c INNER JOIN information_schema.key_column_usage k
            ON c.constraint_name = k.constraint_name AND c.table_schema = k.table_schema WHERE c.constraint_type = 'PRIMARY KEY'
        ) keyed ON f.table_name = keyed.table_name AND f.column_name = keyed.column_name WHERE f.table_schema !~ '^information_schema|pg_'
        UNION ALL SELECT r.relname, a.attnum - 1, a.attname, FALSE, FORMAT('%s', t.typname), COL_DESCRIPTION(r.oid, a.attnum), NULL, FALSE, FALSE
        FROM pg_catalog.pg_class r JOIN pg_catalog.pg_attribute a ON a.attrelid = r.oid JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
        WHERE r.relkind = 'm' AND a.attnum >= 1 ORDER BY "table-name", "position" """,
    "foreign keys": """SELECT child.attname AS "fk-column", parent.attname AS "pk-column" FROM pg_constraint k JOIN pg_namespace s ON k.connamespace = s.oid
        JOIN pg_attribute child ON k.conrelid = child.attrelid JOIN pg_attribute parent ON k.confrelid = parent.attrelid
        WHERE k.contype = 'f'::char AND child.attnum = ANY(k.conkey) AND parent.attnum = ANY(k.confkey) AND s.nspname IN ('public')""",
    "sample": """SELECT "source"."head" FROM (SELECT SUBSTRING("public"."events"."kind", 1, 1234) AS "head" FROM "public"."events") AS "source"
        ORDER BY 1 LIMIT 10000""",
    "buckets": """CAST(extract(dow from at) AS integer) + 1, COALESCE(NULLIF((CAST(extract(dow from zoned) AS integer) + 6) % 7, 0), 7),
        CAST(CAST(zoned AS date) AS timestamptz)""",
    "week of year": "CEIL(CAST(extract(doy from (DATE_TRUNC('week', at + INTERVAL '1 day') + INTERVAL '-1 day')) AS integer) / 7.0)",
    "time of day": "MAKE_TIME(extract(hour from at::time)::integer, extract(minute from at::time)::integer, 0.0)",
    "relative dates": "zoned >= DATE_TRUNC('month', NOW() + INTERVAL '-3 month'), day < CAST(NOW() + INTERVAL '1 day' AS date)",
    "differences": """CAST(extract(month from AGE(DATE_TRUNC('day', zoned), DATE_TRUNC('day', at))) + extract(year from AGE(DATE_TRUNC('day', zoned),
        DATE_TRUNC('day', at))) * 12 AS integer) / 3,
        CAST(TRUNC(extract(epoch from zoned) - extract(epoch from at)) AS integer) / 3600""",
    "zones": "TIMEZONE('Asia/Seoul', TIMEZONE('America/Denver', at)), TO_TIMESTAMP(id / 1000.0), TO_TIMESTAMP('20240301101500', 'YYYYMMDDHH24MISS')",
    "running totals": """SELECT CAST(DATE_TRUNC('month', day) AS date) AS month, SUM(COUNT(*)) OVER (ORDER BY CAST(DATE_TRUNC('month',
        day) AS date) ASC ROWS UNBOUNDED PRECEDING),
        SUM(CASE WHEN ok = TRUE THEN 1 ELSE 0.0 END) / COUNT(*) AS share, STDDEV_POP(ratio) FROM events GROUP BY CAST(DATE_TRUNC('month', day) AS date)
        ORDER BY 1""",
    "fields of JSON": """SELECT ("types"."place"#>> (array['city']::text[]))::text AS city, ("types"."place"#>> (array['zip']::text[]))::bigint AS zip,
        LENGTH(CAST(place AS text)) FROM types ORDER BY k""",
}
TABLEAU = {
    "constant groups": """SELECT "q"."one" FROM (SELECT 1 AS "one" FROM "public"."events" "events" GROUP BY 1) "q" LIMIT 1""",
    "weeks": """CAST(FLOOR((EXTRACT(DOY FROM at) + EXTRACT(DOW FROM DATE_TRUNC('YEAR', at)) + 6) / 7) AS INTEGER),
        CAST('1900-01-01' AS DATE) + ratio * INTERVAL '1 DAY'""",
    "numbers": """CAST(CEIL(ratio) AS BIGINT), ROUND(CAST(ratio AS NUMERIC), CAST(1 AS INTEGER)), CAST(SIGN(ratio) AS SMALLINT),
        CAST(ratio / SQRT(3.0) AS NUMERIC(18, 0))""",
    "guarded numbers": "CASE WHEN n = 0 THEN NULL ELSE id / n END, CASE WHEN n > 0 THEN LN(n) END, CASE WHEN n < 0 THEN NULL ELSE SQRT(n) END",
    "logarithms": "CAST(CASE WHEN n > 0 THEN LOG(CAST(2 AS NUMERIC), CAST(n AS NUMERIC)) END AS DOUBLE PRECISION)",
    "text": """STRPOS(CAST(kind AS TEXT), CAST('i' AS TEXT)), SUBSTR(RTRIM(kind, ' '), GREATEST(1, CAST(FLOOR(ratio) AS INTEGER)), 2), BTRIM(kind, ' '),
        ASCII(kind),
        CHR(CAST(id + 32 AS INTEGER)), REPEAT(' ', n), REGEXP_REPLACE(kind, '[aeiou]', '-', 'g')""",
    "top groups": """SELECT "e"."kind", SUM("e"."price") AS "sum:price:ok" FROM "public"."events" "e" INNER JOIN (
        SELECT "kind", COUNT(DISTINCT "n") AS "$__alias__0" FROM "public"."events" GROUP BY 1 ORDER BY 2 DESC NULLS LAST, 1 ASC NULLS FIRST LIMIT 3
        ) "t0" ON ("e"."kind" IS NOT DISTINCT FROM "t0"."kind") WHERE "e"."at" >= (TIMESTAMP '2024-04-01 00:00:00.000') GROUP BY 1 ORDER BY 1""",
}
POWER_BI = {
    "composite types": """SELECT t.oid::bigint, attname, atttypid::bigint FROM pg_type t JOIN pg_class r ON r.oid = t.typrelid JOIN pg_attribute a
        ON a.attrelid = t.typrelid
        WHERE t.typtype = 'c' AND r.relkind = 'c' AND attnum > 0 AND NOT attisdropped ORDER BY t.oid, a.attnum""",
    "enums": "SELECT pg_type.oid, enumlabel /*** labels ***/ FROM pg_enum JOIN pg_type ON enumtypid = pg_type.oid ORDER BY oid, enumsortorder",
    "encoding": "SELECT character_set_name FROM INFORMATION_SCHEMA.character_sets",
    "tables": """SELECT TABLE_SCHEMA, TABLE_NAME, TABLE_TYPE FROM INFORMATION_SCHEMA.tables WHERE TABLE_SCHEMA NOT IN ('pg_catalog', 'information_schema')
        ORDER BY 1, 2""",
    "columns": """SELECT COLUMN_NAME, IS_NULLABLE, CASE WHEN data_type LIKE '%unsigned%' THEN DATA_TYPE || '!' ELSE DATA_TYPE END AS DATA_TYPE
        FROM INFORMATION_SCHEMA.columns WHERE TABLE_NAME = 'types' ORDER BY TABLE_SCHEMA, TABLE_NAME, ORDINAL_POSITION""",
    "foreign keys": """SELECT parent.COLUMN_NAME, child.ORDINAL_POSITION AS ORDINAL, link.CONSTRAINT_SCHEMA || '_' || link.CONSTRAINT_NAME AS LABEL FROM (
        SELECT DISTINCT constraint_catalog, constraint_schema, constraint_name, unique_constraint_schema, unique_constraint_name
        FROM INFORMATION_SCHEMA.REFERENTIAL_CONSTRAINTS) link
        JOIN INFORMATION_SCHEMA.KEY_COLUMN_USAGE child ON link.CONSTRAINT_SCHEMA = child.CONSTRAINT_SCHEMA AND link.CONSTRAINT_NAME = child.CONSTRAINT_NAME
        JOIN INFORMATION_SCHEMA.KEY_COLUMN_USAGE parent ON link.UNIQUE_CONSTRAINT_NAME = parent.CONSTRAINT_NAME WHERE parent.TABLE_NAME = 'events'
        ORDER BY LABEL, child.ORDINAL_POSITION""",
    "keys": """SELECT c.CONSTRAINT_SCHEMA || '_' || c.CONSTRAINT_NAME AS LABEL, k.COLUMN_NAME
        FROM INFORMATION_SCHEMA.table_constraints c JOIN INFORMATION_SCHEMA.key_column_usage k
        ON c.CONSTRAINT_NAME = k.CONSTRAINT_NAME WHERE c.TABLE_NAME = 'events' AND c.CONSTRAINT_TYPE IN ('UNIQUE', 'PRIMARY KEY')
        ORDER BY c.CONSTRAINT_SCHEMA || '_' || c.CONSTRAINT_NAME, k.TABLE_SCHEMA, k.ORDINAL_POSITION""",
    "preview": 'SELECT "$Ordered"."id", "$Ordered"."at" FROM "public"."events" "$Ordered" ORDER BY "$Ordered"."id" LIMIT 4096',
    "visual": """SELECT "_"."kind", "_"."a0" FROM (SELECT "rows"."kind", sum(cast("rows"."n" as decimal)) AS "a0" FROM (
        SELECT "_"."kind", "_"."n" FROM "public"."events" "_" WHERE "_"."at" < timestamp '2024-09-01 00:00:00') "rows" GROUP BY "kind") "_"
        WHERE not "_"."a0" is null ORDER BY "_"."kind" LIMIT 1000001""",
}
PUBLIC = "2200::oid"
RECENT = "coalesce(nullif(greatest(pg_catalog.age('0'::varchar::xid), -1), -1), 2147483647)"
DATAGRIP = {
    "start": """SELECT round(extract(epoch FROM pg_postmaster_start_time() AT TIME ZONE 'UTC')) BETWEEN 1e9 AND extract(epoch FROM now()) + 1 AS known,
        pg_postmaster_start_time() < now() AS past, CASE WHEN NOT pg_is_in_recovery() THEN (txid_current() % 4294967296)::varchar::bigint > 0 END AS id""",
    "oldest lock": "SELECT k.transactionid::varchar::bigint AS id FROM pg_catalog.pg_locks k WHERE k.pid < 0 ORDER BY pg_catalog.age(k.transactionid) LIMIT 1",
    "schemas": """SELECT s.oid::bigint, s.xmin::varchar::bigint > 0 AS versioned, nspname FROM pg_catalog.pg_namespace s
        LEFT JOIN pg_catalog.pg_shdescription note ON s.oid = note.objoid WHERE nspname = 'public'
        ORDER BY CASE WHEN nspname = pg_catalog.current_schema() THEN -1::bigint ELSE s.oid::bigint END, age(s.xmin)""",
    "zones": "SELECT name FROM pg_timezone_names WHERE name = '' UNION DISTINCT SELECT abbrev FROM pg_timezone_abbrevs WHERE is_dst AND abbrev = ''",
    "tables": f"""SELECT pg_catalog.translate(relkind, 'p', 'r') AS kind, relname, r.xmin IS NULL AS lost, pg_catalog.pg_get_partkeydef(r.oid) AS key,
        (SELECT pg_catalog.array_agg(inhparent::bigint ORDER BY inhseqno)::varchar FROM pg_catalog.pg_inherits WHERE inhrelid = r.oid) AS parents
        FROM pg_catalog.pg_class r WHERE relnamespace = {PUBLIC} AND pg_catalog.age(r.xmin) <= {RECENT} ORDER BY kind, relname""",
    "columns": f"""WITH changed AS (SELECT DISTINCT r.oid AS id, relname FROM pg_class r, pg_attribute a
            WHERE relnamespace = {PUBLIC} AND a.attrelid = r.oid AND (age(a.xmin) <= {RECENT} OR age(r.xmin) <= {RECENT}))
        SELECT relname, attname, a.xmin IS NULL AS lost, format_type(atttypid, atttypmod), pg_get_expr(d.adbin, changed.id), d.xmin IS NULL AS plain
        FROM changed JOIN pg_attribute a ON changed.id = a.attrelid LEFT JOIN pg_attrdef d ON (a.attrelid, a.attnum) = (d.adrelid, d.adnum)
        WHERE attnum > 0 ORDER BY relname, attnum""",
    "changed views": f"""SELECT relname FROM pg_class r WHERE relnamespace = {PUBLIC} AND relkind = 'v'
        AND (age(r.xmin) < 0 OR EXISTS (SELECT a.attrelid FROM pg_attribute a WHERE a.attrelid = r.oid AND age(a.xmin) <= {RECENT}))""",
    "objects": f"""SELECT relname AS name, relkind::text AS kind FROM pg_class WHERE relnamespace IN ({PUBLIC})
        UNION ALL SELECT oprname, 'O' FROM pg_operator WHERE oprnamespace IN ({PUBLIC})
        UNION ALL SELECT opfname, 'F' FROM pg_opfamily WHERE opfnamespace IN ({PUBLIC}) ORDER BY 1""",
    "states": """SELECT count(*) FROM (SELECT DISTINCT oid, xmin::text FROM pg_namespace WHERE oid = 2200
        UNION SELECT oid, xmin::text FROM pg_event_trigger UNION SELECT oid, xmin::text FROM pg_user_mapping) states""",
    "argument types": f"""WITH routines AS (SELECT proargtypes, xmin FROM pg_proc WHERE pronamespace = {PUBLIC}),
        totals AS (SELECT aggtranstype FROM pg_aggregate JOIN pg_proc p ON aggfnoid = p.oid WHERE pronamespace = {PUBLIC}),
        used AS (SELECT DISTINCT unnest(proargtypes) AS id FROM routines UNION SELECT aggtranstype::oid FROM totals)
        SELECT id, format_type(id, NULL) FROM used WHERE id <> 0""",
    "routines": f"""WITH languages AS (SELECT oid AS language, lanname FROM pg_language),
        routines AS (SELECT prolang AS language, xmin AS state, proargtypes::int[] AS takes FROM pg_proc WHERE pronamespace = {PUBLIC})
        SELECT * FROM routines NATURAL JOIN languages""",
    "extensions": """SELECT extname, ARRAY(SELECT unnest FROM unnest(known) WHERE unnest > extversion) AS newer FROM pg_extension
        LEFT JOIN (SELECT name, array_agg(version) AS known FROM pg_available_extension_versions() GROUP BY name) v ON name = extname WHERE extname = ''""",
    "rights": """SELECT count(*) FROM (SELECT oid, fdwacl AS acl FROM pg_foreign_data_wrapper UNION ALL SELECT oid, nspacl FROM pg_namespace WHERE oid = 2200
        UNION ALL SELECT oid, lanacl FROM pg_language WHERE lanname = '') rights""",
}
PGADMIN = {
    "settings": "SELECT set_config('bytea_output', 'hex', false) FROM pg_show_all_settings() WHERE name = 'bytea_output'",
    "encryption": "SELECT encrypted FROM pg_catalog.pg_stat_gssapi WHERE pid = pg_backend_pid() AND gss_authenticated",
    "recovery": """SELECT CASE WHEN usesuper AND pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE FALSE END AS paused FROM pg_user
        WHERE usename = current_user""",
    "replication": "SELECT CASE WHEN (SELECT count(*) FROM pg_catalog.pg_replication_slots) > 0 THEN 'log' END AS kind",
    "memberships": """SELECT me.rolname, 'pg_signal_backend' = ANY (ARRAY(WITH RECURSIVE held AS (SELECT oid, rolname FROM pg_roles WHERE pg_roles.oid = me.oid
        UNION ALL SELECT m.roleid, r.rolname FROM held JOIN pg_auth_members m ON m.member = held.oid JOIN pg_roles r ON r.oid = m.roleid)
        SELECT rolname FROM held)) AS signals FROM pg_roles me WHERE rolname = current_user""",
    "tables": f"""SELECT relname, (SELECT count(1) FROM pg_inherits WHERE inhrelid = r.oid LIMIT 1) AS parents,
        (SELECT array_agg(provider || label) FROM pg_seclabels WHERE objoid = r.oid) AS labels FROM pg_class r WHERE relnamespace = {PUBLIC} ORDER BY 1""",
    "sessions": "SELECT state, array_to_string(pg_blocking_pids(pid), ', ') AS blockers FROM pg_stat_activity WHERE pid = pg_backend_pid()",
    "tablespace": "SELECT current_setting('default_tablespace')",
    "grantees": "SELECT (item).grantee::bigint FROM (SELECT aclexplode(relacl) AS item FROM pg_class WHERE relname = 'events') items",
    "grants": "SELECT (SELECT count(*) FROM aclexplode(r.relacl)) AS grants FROM pg_class r WHERE relname = 'events'",
}
DBEAVER = {
    "indexes": f"""SELECT i.*, i.indkey AS keys, pg_get_expr(i.indpred, i.indrelid) AS condition, pg_relation_size(i.indexrelid) AS size,
        pg_catalog.pg_stat_get_numscans(i.indexrelid) AS scans FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class r ON r.oid = i.indexrelid
        WHERE r.relnamespace = {PUBLIC} ORDER BY r.relname""",
    "constraints": f"""SELECT k.oid, k.*, CASE WHEN k.contype = 'c' THEN "substring"(pg_get_constraintdef(k.oid), 7) END AS source
        FROM pg_catalog.pg_constraint k JOIN pg_catalog.pg_class r ON r.oid = k.conrelid WHERE r.relnamespace = {PUBLIC} ORDER BY k.oid""",
    "aggregates": f"SELECT p.proname, a.* FROM pg_aggregate a, pg_proc p WHERE p.oid = a.aggfnoid AND p.pronamespace = {PUBLIC} ORDER BY p.proname",
    "wrappers": "SELECT w.oid, w.*, p.pronamespace FROM pg_foreign_data_wrapper w LEFT JOIN pg_proc p ON p.oid = w.fdwhandler ORDER BY w.fdwname",
    "policies": "SELECT * FROM pg_catalog.pg_policies WHERE schemaname = 'public' AND tablename = 'events'",
    "default rights": f"SELECT * FROM pg_default_acl WHERE defaclnamespace = {PUBLIC}",
}
LOOKER = {
    "own statement": "SELECT count(*) FROM pg_stat_activity WHERE usename = 'analyst' AND query LIKE '%a marker%' AND pid = pg_backend_pid()",
    "cancel": "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE '%a marker%' AND pid < 0",
}
CATALOG = {
    "regproc and numbers": """SELECT typname, typreceive::text AS name, typreceive != 0 AS has, 0 = typsend AS lacks, typsend::oid > 0 AS number,
        typanalyze IN (0, 1) AS plain, typanalyze::text AS none FROM pg_type
        WHERE typname IN ('int4', 'date') AND (typreceive <> 0 OR typsend <> 0) ORDER BY 1""",
    "regproc from a subquery": "SELECT count(*) FROM (SELECT typsend AS f FROM pg_type WHERE typinput = 'boolin'::regproc) t WHERE f > 0",
    "regproc in a join": "SELECT proname FROM pg_type t JOIN pg_proc p ON p.oid = t.typreceive::oid WHERE typname = '_int4'",
    "system columns": """SELECT count(xmin), min(tableoid::bigint) = 'pg_namespace'::regclass::bigint AS own,
        (SELECT count(r.xmin) FROM pg_namespace s LEFT JOIN pg_class r ON false) AS unmatched FROM pg_namespace WHERE nspname = 'public'""",
    "a column named xmin": "SELECT xmin, b.xmin + 1 AS next FROM (SELECT 5 AS xmin) b WHERE EXISTS (SELECT 1 FROM pg_class r WHERE b.xmin = 5)",
    "an empty table of one's own": "WITH nothing AS (SELECT NULL AS x WHERE false) SELECT count(*) FROM (SELECT id + 1 FROM events, nothing) t",
    "roles": "SELECT pg_has_role(relowner, 'USAGE'), pg_has_role(current_user, 'analyst', 'MEMBER') AS member FROM pg_class WHERE relname = 'events'",
}
TOOLS = {
    "Grafana": GRAFANA, "Metabase": METABASE, "Tableau": TABLEAU, "Power BI": POWER_BI, "DataGrip": DATAGRIP, "pgAdmin": PGADMIN, "DBeaver": DBEAVER,
    "Looker": LOOKER, "any tool": CATALOG,
}
CASES = {f"{tool}: {name}": sql for tool, cases in TOOLS.items() for name, sql in cases.items()}
# Npgsql knows an array by its receive function, and needs each element type before its array.
TYPES = """SELECT s.nspname, t.oid, t.typname, t.kind, t.typnotnull, element.oid FROM (
        SELECT own.oid, typnamespace, typname, typnotnull, relkind, CASE WHEN f.proname = 'array_recv' THEN 'a' ELSE own.typtype END AS kind,
            CASE WHEN f.proname = 'array_recv' THEN own.typelem WHEN own.typtype = 'r' THEN rngsubtype WHEN own.typtype = 'd' THEN own.typbasetype
                WHEN own.typtype = 'm' THEN (SELECT rngtypid FROM pg_range WHERE rngmultitypid = own.oid) END AS inner_oid
        FROM pg_type own LEFT JOIN pg_class r ON r.oid = own.typrelid LEFT JOIN pg_proc f ON f.oid = own.typreceive LEFT JOIN pg_range
        ON pg_range.rngtypid = own.oid
    ) t LEFT JOIN pg_type element ON element.oid = inner_oid JOIN pg_namespace s ON s.oid = t.typnamespace
    WHERE kind IN ('a', 'b', 'r', 'm', 'e', 'd') OR (kind = 'c' AND relkind = 'c') ORDER BY CASE WHEN kind = 'a' THEN 1 ELSE 0 END"""
# Npgsql 4.0, which Power BI ships, also drops each type whose receive function is not in `pg_proc`.
OLD_TYPES = """SELECT s.nspname, t.oid, t.typname, CASE WHEN pg_proc.proname = 'array_recv' THEN 'a' ELSE t.typtype END AS type, t.typrelid,
        CASE WHEN pg_proc.proname = 'array_recv' THEN t.typelem WHEN t.typtype = 'r' THEN rngsubtype ELSE 0 END AS inner_oid
    FROM pg_type t JOIN pg_namespace s ON s.oid = t.typnamespace JOIN pg_proc ON pg_proc.oid = t.typreceive
    LEFT OUTER JOIN pg_type element ON element.oid = t.typelem LEFT OUTER JOIN pg_range ON pg_range.rngtypid = t.oid
    WHERE t.typtype IN ('b', 'r', 'e', 'd') ORDER BY CASE WHEN pg_proc.proname IN ('array_recv', 'oidvectorrecv') THEN 3 ELSE 0 END"""


@pytest.mark.parametrize("sql", CASES.values(), ids=CASES)
def test_a_statement_gives_what_postgresql_gives(sides, sql):
    with psycopg.connect(sides.ours) as ours, psycopg.connect(sides.reference) as reference:
        expected, message = outcome(reference, sql)
        assert not message
        found, message = outcome(ours, sql)
        # A column over the catalog's empty tables has no type.
        if not expected["rows"] and "columns" in found:
            found["columns"], expected["columns"] = ([name for name, _ in side["columns"]] for side in (found, expected))
        assert found == expected, message


@pytest.mark.parametrize("statements", [
    ["-- ping", ";", "SET extra_float_digits = 3", "SET application_name = 'Metabase v1 [a-b]'", "show timezone;"],
    ["SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL READ UNCOMMITTED", "SET SESSION TIMEZONE TO 'Asia/Seoul'", "BEGIN READ ONLY", "SHOW TimeZone"],
    ["SET ROLE NONE", "-- Metabase:: userID: 1 queryType: MBQL\nSELECT 1"],
    ["SHOW TRANSACTION ISOLATION LEVEL", "SHOW standard_conforming_strings", "SET DateStyle = 'ISO'", "show lc_collate"],
    ["SET TimeZone = 'Asia/Seoul'", "DISCARD ALL", "SHOW TimeZone"],
    ["SET TimeZone = 'Asia/Seoul'", "SET SESSION AUTHORIZATION DEFAULT", "RESET ALL", "CLOSE ALL", "UNLISTEN *", "DISCARD SEQUENCES", "DISCARD TEMP",
        "SHOW TimeZone"],
    ["SELECT pg_advisory_unlock_all()", "SELECT 1"],
], ids=["connect", "Metabase's session", "Metabase's query", "Tableau's settings", "Npgsql's reset", "Npgsql's reset in parts", "Npgsql's locks"])
def test_a_connection_is_prepared_and_reset(sides, statements):
    def call(url):
        with psycopg.connect(url, autocommit=True) as connection:
            cursors = [connection.execute(sql) for sql in statements]
            return [cursor.statusmessage for cursor in cursors], cursors[-1].fetchall()

    sides.agree(call)


@pytest.mark.parametrize("sql", [TYPES, OLD_TYPES], ids=["current", "4.0"])
def test_npgsql_finds_the_type_of_each_column(sides, sql):
    def call(url):
        with psycopg.connect(url) as connection:
            used = {column.type_code for column in connection.execute("SELECT * FROM types").description}
            cursor = connection.execute(f"SELECT version(); {sql}")
            assert cursor.fetchone()[0].startswith("PostgreSQL ") and cursor.nextset()
            rows = cursor.fetchall()
            order = [row[1] for row in rows]
            assert all(row[-1] in order[:at] for at, row in enumerate(rows) if row[1] in used and row[-1])
            return sorted(row for row in rows if row[1] in used)

    assert sides.agree(call)


@pytest.mark.parametrize("sql", [
    'CREATE LOCAL TEMPORARY TABLE "#probe" ("x" INTEGER) ON COMMIT PRESERVE ROWS',
    'SELECT * INTO TEMPORARY TABLE "#probe" FROM (SELECT 1 AS x) AS one LIMIT 1',
])
def test_tableau_learns_that_there_are_no_temporary_tables(sides, sql):
    """It then uses subqueries. A table that other sessions could see would be worse than the error."""
    with psycopg.connect(sides.ours, autocommit=True) as connection:
        with pytest.raises(psycopg.NotSupportedError):
            connection.execute(sql)
        assert connection.execute("SELECT count(*) FROM pg_class WHERE relname = '#probe'").fetchone() == (0,)


def test_each_table_of_pg_catalog_has_postgresqls_columns(sides):
    with psycopg.connect(sides.reference) as reference:
        names = reference.execute("SELECT relname FROM pg_class WHERE relnamespace = 11 AND relkind IN ('r', 'v')").fetchall()

    def call(url):
        with psycopg.connect(url) as connection:
            return {name: [column.name for column in connection.execute(f"SELECT * FROM {name} LIMIT 0").description] for (name,) in names}

    assert len(sides.agree(call)) > 130


def test_pgadmin_gets_oids_that_it_can_compare(sides):
    """It reads a `bigint` as text."""
    with psycopg.connect(sides.ours, application_name="pgAdmin 4 - DB:flightcache") as connection:
        connection.adapters.register_loader("int8", psycopg.types.string.TextLoader)
        assert connection.execute("SELECT oid, nspowner FROM pg_namespace WHERE oid = 2200::oid").fetchall() == [(2200, 10)]


def test_only_the_weakest_lock_is_accepted(sides):
    with psycopg.connect(sides.ours) as connection:
        assert connection.execute("LOCK TABLE public.events, types IN ACCESS SHARE MODE NOWAIT").statusmessage == "LOCK TABLE"
        with pytest.raises(psycopg.NotSupportedError):
            connection.execute("LOCK TABLE events IN EXCLUSIVE MODE")


def test_a_users_table_comes_before_a_later_table_of_the_catalog(sides):
    with psycopg.connect(sides.ours, autocommit=True) as connection:
        connection.execute("CREATE VIEW pg_locks AS SELECT 7 AS pid")
        connection.execute("CREATE VIEW over_locks AS SELECT pid FROM pg_locks")
        try:
            found = [connection.execute(f"SELECT pid FROM {name}").fetchall() for name in ("PG_LOCKS", "over_locks", "pg_catalog.pg_locks")]
        finally:
            connection.execute("DROP VIEW over_locks")
            connection.execute("DROP VIEW pg_locks")
    assert found == [[(7,)], [(7,)], []]


def test_rails_connects_and_loads_its_types(sides):
    """The statements follow those of ActiveRecord 6.1."""
    settings = ["SET client_min_messages TO 'warning'", "SET standard_conforming_strings = on", "SET intervalstyle = iso_8601", "SET SESSION timezone TO 'UTC'"]
    types = """SELECT t.oid, t.typname, t.typelem, t.typdelim, t.typinput, r.rngsubtype, t.typtype, t.typbasetype FROM pg_type as t
        LEFT JOIN pg_range as r ON oid = rngtypid WHERE t.typname IN ('int4', 'uuid') OR t.typinput = 'array_in(cstring,oid,integer)'::regprocedure"""

    def call(url):
        with psycopg.connect(url, autocommit=True) as connection:
            tags = [connection.execute(sql).statusmessage for sql in settings]
            found = {row[1]: row for row in connection.execute(types)}
            shown = connection.execute("SELECT 'pg_catalog.array_in(cstring,oid,integer)'::regprocedure::text").fetchall()
            return tags, [found[name] for name in ("int4", "_int4", "uuid", "_uuid")], "text" in found, shown

    sides.agree(call)


def test_intervals_are_written_in_the_style_of_the_connection(sides):
    spans = "'0', '1 year 2 mons 3 days 04:05:06.789', '-14 mons', '-1 day +02:00', '1 day -00:00:00.000001', '100 hours', '-90.5 seconds', 'P-1Y-2M3DT-4H'"
    queries = [
        f"SELECT i, i::text, 'in ' || i, concat(i), to_json(i), ARRAY[i], ARRAY[i]::text[], i::text::interval FROM unnest(ARRAY[{spans}]::interval[]) i",
        "SELECT span, span::text, row_to_json(t) FROM (SELECT span FROM types WHERE k = 1) t",
        "SELECT * FROM span_texts",
    ]

    def call(url):
        found = []
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("CREATE VIEW span_texts AS SELECT span::text AS span FROM types WHERE k = 1")
            for setting in ("RESET intervalstyle", "SET IntervalStyle = 'ISO_8601'", "SET intervalstyle TO DEFAULT"):
                connection.execute(setting)
                found.append(connection.info.parameter_status("IntervalStyle"))
                # The second run may reuse the plan and the result of the first.
                for sql in queries * 2:
                    result = connection.pgconn.exec_(sql.encode())
                    assert not result.error_message
                    found.append([[result.get_value(row, at) for at in range(result.nfields)] for row in range(result.ntuples)])
                with connection.cursor().copy("COPY (SELECT span FROM types ORDER BY k) TO STDOUT") as copy:
                    found.append([bytes(line) for line in copy])
            connection.execute("DROP VIEW span_texts")
        return found

    sides.agree(call)
    with psycopg.connect(sides.ours) as connection, pytest.raises(psycopg.errors.FeatureNotSupported, match="postgres or iso_8601"):
        connection.execute("SET intervalstyle = sql_standard")
