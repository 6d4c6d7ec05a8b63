//! Tests each syntax form on small in-memory tables. `ci/tests/test_dialect.py` compares them with `DuckDB` through a server.

use std::sync::Arc;

use arrow::util::display::array_value_to_string;
use datafusion::common::Result;
use datafusion::logical_expr::LogicalPlan;
use datafusion::prelude::{SessionConfig, SessionContext};
use datafusion::sql::parser::{DFParserBuilder, Statement};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::tokenizer::Tokenizer;

use super::*;

fn parse(sql: &str) -> Result<Statement> {
    let tokens = standard_tokens(Tokenizer::new(&GenericDialect {}, sql).tokenize_with_location().unwrap())?;
    Ok(DFParserBuilder::new(tokens).with_dialect(&Grammar::own()).build()?.parse_statements()?.pop_front().unwrap())
}

async fn session() -> SessionContext {
    let session = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(2));
    for create in [
        "CREATE TABLE t (a BIGINT, b BIGINT) AS VALUES (1, 10), (2, 20), (2, 20), (3, 5), (NULL, 7)",
        "CREATE TABLE u (a BIGINT, c BIGINT) AS VALUES (2, 1), (3, 2), (4, 3)",
        "CREATE TABLE lists (id BIGINT, l BIGINT[]) AS VALUES (1, [7, 8]), (2, []), (3, NULL)",
        "CREATE TABLE \"s3://a\" (x BIGINT) AS VALUES (1)",
        "CREATE TABLE \"s3://b\" (y BIGINT, \"X\" BIGINT) AS VALUES (3, 2)",
    ] {
        session.sql(create).await.unwrap();
    }
    session
}

async fn plan(session: &SessionContext, sql: &str) -> Result<LogicalPlan> {
    let attempt = async |names| {
        let mut statement = parse(sql)?;
        let state = session.state();
        let own = rewrite(&state, &mut statement, names, |_, _| None)?;
        keep_inner_order(own.as_deref().unwrap_or(&state).statement_to_plan(statement).await?)
    };
    match attempt(ColumnNames::AsWritten).await {
        Err(_) => attempt(ColumnNames::Unique).await,
        planned => planned,
    }
}

/// Runs `sql` and formats the result with commas between values and spaces between rows, as in `1,2 3,`. NULL is an empty string.
async fn rows(session: &SessionContext, sql: &str) -> Result<String> {
    let mut rows = Vec::new();
    for batch in session.execute_logical_plan(plan(session, sql).await?).await?.collect().await? {
        for row in 0..batch.num_rows() {
            rows.push(
                batch.columns().iter().map(|column| array_value_to_string(column, row).unwrap()).collect::<Vec<_>>().join(","),
            );
        }
    }
    Ok(rows.join(" "))
}

async fn check(cases: &[(&str, &str)]) {
    let session = session().await;
    let mut faults = Vec::new();
    for (sql, expected) in cases {
        let got = rows(&session, sql).await.unwrap_or_else(|error| error.strip_backtrace());
        faults.extend((got != *expected).then(|| format!("{sql}\n  gave {got}")));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn tokens_become_standard_sql() {
    for (sql, standard) in [
        ("FROM t", "SELECT * FROM t"),
        ("TABLE t ORDER BY a", "SELECT * FROM t ORDER BY a"),
        ("FROM t, u WHERE a > 1 LIMIT 2;", "SELECT * FROM t, u WHERE a > 1 LIMIT 2"),
        ("FROM t SELECT offset, a GROUP BY ALL LIMIT 1", "SELECT offset, a FROM t GROUP BY ALL LIMIT 1"),
        ("FROM t SELECT * EXCEPT (a) WHERE b", "SELECT * EXCEPT (a) FROM t WHERE b"),
        ("FROM t SELECT f(1) WITHIN GROUP (ORDER BY a)", "SELECT f(1) WITHIN GROUP (ORDER BY a) FROM t"),
        (
            "FROM t UNION ALL BY NAME FROM u EXCEPT (FROM v)",
            "SELECT * FROM t UNION ALL BY NAME SELECT * FROM u EXCEPT (SELECT * FROM v)",
        ),
        ("WITH x AS (FROM t) FROM x SELECT (FROM u SELECT 1)", "WITH x AS (SELECT * FROM t) SELECT (SELECT 1 FROM u) FROM x"),
        ("EXPLAIN ANALYZE FROM t", "EXPLAIN ANALYZE SELECT * FROM t"),
        ("CREATE VIEW v AS FROM t", "CREATE VIEW v AS SELECT * FROM t"),
        ("SELECT a ISNULL, isnull, b NOTNULL, 1_000.5 FROM t", "SELECT a IS NULL, isnull, b IS NOT NULL, 1000.5 FROM t"),
        ("SUMMARIZE t", r#"SELECT * FROM (SELECT * FROM t) AS "flightcache.summarize""#),
        (
            "FROM t WHERE a USING SAMPLE 5%",
            r#"SELECT * FROM t, (SELECT 1) AS "flightcache.sample" TABLESAMPLE (5 PERCENT) WHERE a"#,
        ),
    ] {
        assert_eq!(parse(sql).expect(sql).to_string(), standard);
    }
    for sql in [
        "SELECT SUBSTRING((a) FROM 1), EXTRACT(YEAR FROM d), ((a) IS DISTINCT FROM b), sum(summarize) FROM t",
        "SELECT * EXCEPT (a) FROM t WHERE a",
        "SELECT t.from, a AS union FROM t",
        "SHOW COLUMNS FROM t",
        "DELETE FROM t WHERE a",
        "DESCRIBE summarize",
        "CREATE TABLE t (a INT)",
    ] {
        assert_eq!(parse(sql).expect(sql).to_string(), sql);
    }
}

#[tokio::test]
async fn orders_and_limits() {
    check(&[
        ("SELECT b, a FROM t ORDER BY ALL", "5,3 7, 10,1 20,2 20,2"),
        ("FROM u ORDER BY ALL DESC FETCH FIRST 2 ROWS ONLY", "4,3 3,2"),
        ("FROM u ORDER BY a OFFSET 1 ROW FETCH NEXT ROW ONLY", "3,2"),
        ("FROM u UNION SELECT 0, 0 ORDER BY ALL LIMIT 2", "0,0 2,1"),
        ("SELECT DISTINCT ON (2) 0, b FROM t ORDER BY 2", "0,5 0,7 0,10 0,20"),
        ("FROM (FROM t ORDER BY b) LIMIT 2", "3,5 ,7"),
        ("SELECT array_agg(a) FROM (SELECT a FROM t ORDER BY b DESC) s WHERE a > 0", "[2, 2, 1, 3]"),
        ("SELECT a, row_number() OVER () FROM (SELECT a FROM u ORDER BY c DESC) ORDER BY a", "2,3 3,2 4,1"),
        ("WITH RECURSIVE x AS (SELECT a FROM u UNION SELECT 9 ORDER BY a DESC LIMIT 1) FROM x", "9"),
    ])
    .await;
}

#[tokio::test]
async fn groups_windows_and_sets() {
    check(&[
        ("SELECT a, sum(c) FROM u GROUP BY 1 WITH ROLLUP ORDER BY 1", "2,1 3,2 4,3 ,6"),
        ("SELECT sum(b) OVER (w ORDER BY b) FROM t WINDOW w AS (PARTITION BY a) ORDER BY 1", "5 7 10 40 40"),
        ("SELECT b FROM t WINDOW w AS (PARTITION BY a), v AS (w) QUALIFY count(*) OVER v > 1", "20 20"),
        ("SELECT a FROM t EXCEPT ALL SELECT a FROM u ORDER BY a", "1 2 "),
        ("SELECT a FROM t INTERSECT ALL SELECT a FROM u ORDER BY ALL", "2 3"),
        ("SELECT a FROM t INTERSECT ALL SELECT a FROM t ORDER BY ALL", "1 2 2 3 "),
        ("SELECT a FROM u WHERE c > 0 AND NOT a IS DISTINCT FROM 2 AND c = 1 OR c = 3 ORDER BY a", "2 4"),
        ("SELECT c FROM u WHERE (-a, c) IN ((-2, 1), (-3, 1))", "1"),
        ("SELECT TIMESTAMPTZ '2030-01-01 00:00:00Z' AT TIME ZONE '+01:00'", "2030-01-01T01:00:00+01:00"),
        ("SELECT to_unixtime(now() AT TIME ZONE 'Asia/Tokyo') = to_unixtime(now())", "true"),
        ("SELECT false IS DISTINCT FROM false OR true, false AND 1 IS NOT DISTINCT FROM 1 OR true", "true,true"),
    ])
    .await;
}

#[tokio::test]
async fn using_merges_columns() {
    check(&[
        ("SELECT a, c FROM t FULL JOIN u USING (a) ORDER BY a, c", "1, 2,1 2,1 3,2 4,3 ,"),
        ("SELECT a, count(b) FROM t RIGHT JOIN u USING (A) GROUP BY a HAVING a > 2 ORDER BY -a", "4,0 3,1"),
        ("FROM u LEFT JOIN t USING (a) WHERE a > 2 ORDER BY a", "3,2,5 4,3,"),
        ("SELECT a, t.a, u.a FROM t NATURAL FULL JOIN u WHERE a IN (1, 4) ORDER BY 1", "1,1, 4,,4"),
        ("SELECT a, v.c FROM t FULL JOIN u USING (a) JOIN u v USING (a) WHERE a = 4", "4,3"),
        ("SELECT j.* FROM (t RIGHT JOIN u USING (a)) j WHERE j.a = 4", "4,,3"),
        ("SELECT a FROM t FULL JOIN u USING (a) FULL JOIN (SELECT 9 AS a) v USING (a) WHERE a > 3 ORDER BY a", "4 9"),
        ("FROM u ANTI JOIN t USING (a)", "4,3"),
    ])
    .await;
}

#[tokio::test]
async fn unnest_reads_the_left_side() {
    check(&[
        ("SELECT id, x FROM lists CROSS JOIN UNNEST(l) AS u(x) ORDER BY ALL", "1,7 1,8"),
        ("SELECT u.* FROM lists s, UNNEST(s.l, [5]) WITH ORDINALITY u(x, y) WHERE id = 1 ORDER BY 1", "7,5,1 8,,2"),
        (
            "SELECT id, x, n FROM lists LEFT JOIN LATERAL UNNEST(l) WITH ORDINALITY u(x, n) ON true ORDER BY ALL",
            "1,7,1 1,8,2 2,, 3,,",
        ),
        ("SELECT x FROM lists JOIN UNNEST(l) x ON x > 7", "8"),
        ("SELECT sum(x) FROM lists, LATERAL (SELECT unnest(l) AS x) u", "15"),
        ("SELECT unnest, c FROM lists, UNNEST(l) JOIN u ON a = unnest - 5 ORDER BY 1", "7,1 8,2"),
        ("FROM UNNEST([4, 5]) WITH ORDINALITY ORDER BY 1", "4,1 5,2"),
        ("SELECT p, q FROM u, UNNEST([{'f': a, 'g': c}]) s(p, q) WHERE p = 4", "4,3"),
    ])
    .await;
}

#[tokio::test]
async fn wildcards_files_samples_and_summaries() {
    check(&[
        ("SELECT * REPLACE (a + 1 AS A) FROM u WHERE c = 1", "3,1"),
        ("SELECT * ILIKE 'C%' FROM u WHERE a = 4", "3"),
        ("SELECT z FROM (SELECT * EXCLUDE (c) RENAME (a AS z) FROM u) WHERE z = 4", "4"),
        ("FROM read_parquet('s3://a', union_by_name = true)", "1"),
        ("FROM read_parquet(['s3://a', 's3://b']) ORDER BY x", "1, 2,3"),
        ("SELECT count(t.b) FROM t TABLESAMPLE 2", "2"),
        ("SELECT count(*) FROM t, u WHERE true USING SAMPLE reservoir(11 ROWS)", "11"),
        ("SELECT count(*) FROM t AS x TABLESAMPLE BERNOULLI (100), (FROM u) TABLESAMPLE SYSTEM (100)", "15"),
        ("SELECT count(*) FROM t USING SAMPLE 0 PERCENT (bernoulli)", "0"),
        ("SELECT * EXCLUDE (std, q25, q75) FROM (SUMMARIZE t)", "a,Int64,1,3,3,2.0,2,5,20.00 b,Int64,5,20,4,12.4,10,5,0.00"),
        ("SUMMARIZE SELECT c FROM u WHERE false", "c,Int64,,,0,,,,,,0,"),
    ])
    .await;
}

#[tokio::test]
async fn names_may_repeat() {
    let session = session().await;
    for (sql, names, values) in [
        ("SELECT 1, 1", "Int64(1) Int64(1)", "1,1"),
        ("SELECT a, a FROM u ORDER BY a LIMIT 1", "a a", "2,2"),
        ("SELECT a AS x, c AS x FROM u WHERE c = 1", "x x", "2,1"),
        ("SELECT *, -a AS a FROM u ORDER BY a LIMIT 1", "a c a", "4,3,-4"),
        ("SELECT CAST(a AS TEXT), *, u.* FROM u WHERE c = 1", "u.a a c a c", "2,2,1,2,1"),
        ("SELECT count(*), count(*) FROM u", "count(*) count(*)", "3,3"),
        ("SELECT c, c FROM u GROUP BY ALL EXCEPT SELECT a, a FROM u", "c c", "1,1"),
        ("FROM (SELECT 1 AS a), (SELECT 2 AS a)", "a a", "1,2"),
        ("FROM (SELECT a FROM u) JOIN (SELECT a FROM u) USING (a) WHERE a = 2", "a", "2"),
        ("SELECT max(b::TEXT) AS x, max(t.b) AS y FROM t ORDER BY max(b::DOUBLE)", "x y", "7,20"),
        ("FROM (SELECT a, c AS a FROM u) WHERE a = 4", "a a:1", "4,3"),
    ] {
        let plan = plan(&session, sql).await.expect(sql);
        let got: Vec<&str> =
            plan.schema().fields().iter().map(|field| repeated_name(field.name()).unwrap_or(field.name())).collect();
        assert_eq!((got.join(" "), rows(&session, sql).await.expect(sql)), (names.to_owned(), values.to_owned()), "{sql}");
    }
}

#[tokio::test]
async fn headings_are_what_was_typed() {
    let session = session().await;
    for (sql, expected) in [
        ("SELECT 1, a+1, a, u.c, 2 AS x, 'it''s' FROM u", &["1", "a+1", "", "", "", "'it''s'"][..]),
        (
            "SELECT DISTINCT ON (a) round(c,\n  /* none */ 0), *, a IS DISTINCT FROM 1, FROM u",
            &["round(c, 0)", "", "", "a IS DISTINCT FROM 1"],
        ),
        ("FROM u SELECT count(*), [1, 2] LIMIT 1", &["", "[1, 2]"]),
        ("WITH x AS (SELECT 1 UNION SELECT 2) SELECT * FROM (FROM x)", &["1"]),
        ("SELECT unnest({'f': 1, 'g': 2}), 3", &["", "", ""]),
    ] {
        let plan = plan(&session, sql).await.expect(sql);
        let fields = Headings::of(&parse(sql).unwrap(), &Text::new(sql)).apply(plan.schema().fields());
        let got: Vec<&str> = fields.iter().map(|field| field.metadata().get(HEADING).map_or("", String::as_str)).collect();
        assert_eq!(got, expected, "{sql}");
        assert!(Headings::default().apply(&fields).iter().map(Arc::as_ref).all(|field| !field.metadata().contains_key(HEADING)));
    }
}

#[tokio::test]
async fn other_clauses_are_refused_by_name() {
    let session = session().await;
    let mut faults = Vec::new();
    for (sql, word) in [
        ("SELECT TOP 1 a FROM t", "TOP"),
        ("SELECT FROM t", "without columns"),
        ("SELECT a FROM t PREWHERE a > 1", "PREWHERE"),
        ("SELECT a FROM t START WITH a = 1 CONNECT BY a = b", "CONNECT BY"),
        ("SELECT a FROM t DISTRIBUTE BY a", "DISTRIBUTE BY"),
        ("SELECT a FROM t GROUP BY a WITH TOTALS", "TOTALS"),
        ("SELECT a FROM t LIMIT 1 BY a", "LIMIT BY"),
        ("SELECT a FROM t FOR UPDATE", "FOR UPDATE"),
        ("SELECT a FROM t FOR XML AUTO", "FOR XML"),
        ("SELECT a FROM t SETTINGS x = 1", "SETTINGS"),
        ("SELECT a FROM t FORMAT CSV", "FORMAT"),
        ("SELECT a FROM t ORDER BY a WITH FILL", "WITH FILL"),
        ("SELECT DISTINCT ON (a) a FROM t ORDER BY a FETCH FIRST 1 ROWS WITH TIES", "WITH TIES"),
        ("SELECT a FROM t FETCH FIRST 1 PERCENT ROWS ONLY", "PERCENT"),
        ("SELECT a FROM t LIMIT 1 FETCH FIRST 2 ROWS ONLY", "not both"),
        ("SELECT a INTO x FROM t UNION SELECT 1", "INTO"),
        ("SELECT a FROM t WITH (NOLOCK)", "hint"),
        ("SELECT a FROM t PARTITION (p)", "PARTITION"),
        ("FROM range(3) WITH ORDINALITY", "ORDINALITY"),
        ("FROM range(3, SETTINGS x = 1)", "SETTINGS"),
        ("FROM t, LATERAL range(stop => 3)", "named argument"),
        ("FROM t AS x(a INT, b INT)", "type in an alias"),
        ("FROM t POSITIONAL JOIN u", "POSITIONAL"),
        ("FROM t GLOBAL JOIN u ON true", "GLOBAL"),
        ("FROM (TABLE(0) CROSS JOIN t)", "TABLE("),
        ("FROM t PIVOT (sum(b) FOR a IN ((SELECT 1) + 1, 2))", "PIVOT"),
        ("FROM t TABLESAMPLE BERNOULLI (5) REPEATABLE (1)", "seed"),
        ("FROM t USING SAMPLE 5% (system, 1)", "seed"),
        ("FROM t TABLESAMPLE (BUCKET 1 OUT OF 2)", "BUCKET"),
        ("FROM t TABLESAMPLE 101%", "0 to 100"),
        ("FROM t USING SAMPLE 1 JOIN u ON true", "USING SAMPLE"),
        ("FROM lists LEFT JOIN UNNEST(l) u(x) ON x > 7", "ON true"),
        ("FROM lists, UNNEST(l) u(x) WITH OFFSET", "WITH OFFSET"),
        ("FROM read_parquet('t')", "URLs"),
        ("FROM read_parquet('s3://a', file_row_number = true)", "file_row_number"),
        ("FROM read_parquet('s3://a', filename = 'x')", "already"),
        ("SELECT * REPLACE (1 AS z) FROM t", "No field named z"),
        ("SELECT a AS x, b AS x FROM t ORDER BY x", "ambiguous"),
        ("SELECT abs(a) FILTER (WHERE a > 1) FROM t", "FILTER"),
        ("SELECT abs(DISTINCT a) FROM t", "DISTINCT"),
        ("SELECT abs(a) OVER () FROM t", "OVER"),
        ("SELECT abs(a ORDER BY b) FROM t", "ORDER BY"),
        ("SELECT abs(a) IGNORE NULLS FROM t", "IGNORE NULLS"),
        ("SELECT sum(a) RESPECT NULLS OVER () FROM t", "RESPECT NULLS"),
        ("SELECT corr(DISTINCT a, b) FROM t", "DISTINCT"),
        ("SELECT sum(0.5)(a) FROM t", "second list"),
        ("SELECT array_agg(b ORDER BY 1) FROM t", "position"),
        ("SELECT count(u.*) FROM t LEFT JOIN u ON false", "outer join"),
        ("SELECT count(DISTINCT *) FROM t", "DISTINCT *"),
        ("SELECT sum(a) OVER (w PARTITION BY b) FROM t WINDOW w AS ()", "override"),
        ("SELECT sum(a) OVER w FROM t WINDOW w AS (ORDER BY sum(a) OVER w)", "cannot call"),
        ("SELECT 'a' COLLATE nocase", "COLLATE"),
        ("SELECT 'a' SIMILAR TO 'a%'", "SIMILAR TO"),
        ("SELECT trim('a', 'b', 'c')", "TRIM"),
        ("WITH RECURSIVE x AS (SELECT 1 AS n UNION ALL SELECT n FROM x LIMIT 3) FROM x", "LIMIT"),
        ("FROM t |> AGGREGATE sum(b) GROUP BY a DESC", "DESC"),
        ("DESCRIBE EXTENDED t", "EXTENDED"),
    ] {
        let got = plan(&session, sql).await.map_or_else(|error| error.strip_backtrace(), |_| String::new());
        faults.extend((!got.contains(word)).then(|| format!("{sql}: {got}")));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Checks the precedence of standalone expressions, because a scan's filter is parsed without a statement around it.
#[test]
fn a_lone_expression_has_the_precedence_of_statements() {
    use datafusion::sql::sqlparser::ast::Expr;
    for (sql, first, operator) in [
        ("a IS DISTINCT FROM 1 AND b", "a IS DISTINCT FROM 1", "AND"),
        ("'Q' || a + 1", "'Q'", "||"),
        ("a | b & c", "a | b", "&"),
        ("a + 1 NOT IN [1] || l", "a + 1", "NOT IN"),
    ] {
        let Expr::BinaryOp { left, op, .. } = parse_expression(sql).unwrap() else { panic!("{sql}") };
        assert_eq!([left.to_string(), op.to_string()], [first, operator], "{sql}");
    }
}
