use datafusion::prelude::SessionContext;
use datafusion::sql::sqlparser::dialect::{BigQueryDialect, GenericDialect};
use datafusion::sql::sqlparser::tokenizer::Tokenizer;

use super::*;
use crate::{answer_schema, identifiers};

fn parse_as(sql: &str, dialect: &dyn Dialect) -> Result<Statement> {
    let tokens = Tokenizer::new(dialect, sql).tokenize_with_location().unwrap();
    Ok(parse_statements(tokens, dialect)?.pop_front().unwrap())
}

fn parse(sql: &str) -> Result<Statement> {
    parse_as(sql, &GenericDialect {})
}

/// Returns the tables that the planner would open for `sql`, sorted by name, each with its time travel clause.
fn tables(sql: &str) -> Vec<(String, Option<AsOf>)> {
    let references = SessionContext::new().state().resolve_table_references(&parse(sql).expect(sql)).unwrap();
    references.iter().map(|reference| split_name(reference.table())).map(|(name, as_of)| (name.to_owned(), as_of)).collect()
}

fn version(table: &str, version: &str) -> (String, Option<AsOf>) {
    (table.to_owned(), Some(AsOf::Version(version.to_owned())))
}

#[test]
fn every_spelling_reaches_its_table() {
    let at_midnight = || ("t".to_owned(), Some(AsOf::Timestamp("2026-12-01".to_owned())));
    for (from, expected) in [
        ("T version as of 41", version("t", "41")),
        ("t FOR VERSION AS OF -9223372036854775808 AS old", version("t", "-9223372036854775808")),
        ("\"T\" FOR SYSTEM_VERSION /* why */ AS\nOF 'it''s' old", version("T", "it's")),
        ("'s3://lake/T/' VERSION AS OF 0;", version("s3://lake/T/", "0")),
        ("prod.\"a.b\".t VERSION AS OF 'main' WHERE true", version("t", "main")),
        ("(SELECT * FROM t VERSION AS OF 1)", version("t", "1")),
        ("version VERSION AS OF 1", version("version", "1")),
        ("t TIMESTAMP AS OF '2026-12-01'", at_midnight()),
        ("t FOR TIMESTAMP AS OF TIMESTAMP '2026-12-01'", at_midnight()),
        ("t FOR SYSTEM_TIME AS OF DATE '2026-12-01' LIMIT 1", at_midnight()),
    ] {
        assert_eq!(tables(&format!("SELECT * FROM {from}")), [expected], "{from}");
    }
    for sql in [
        "EXPLAIN ANALYZE SELECT * FROM t VERSION AS OF 1",
        "DESCRIBE t VERSION AS OF 1",
        "SELECT 1 WHERE EXISTS (SELECT 1 FROM t VERSION AS OF 1)",
        "WITH t AS (SELECT * FROM t VERSION AS OF 1) SELECT 1",
        "WITH a AS (SELECT * FROM t VERSION AS OF 1), t AS (SELECT 1) SELECT 1",
        "SELECT * FROM (WITH t AS (SELECT 1) SELECT 1), t VERSION AS OF 1",
        "SELECT version AS of FROM t VERSION AS OF 1",
    ] {
        assert_eq!(tables(sql), [version("t", "1")], "{sql}");
    }
    assert_eq!(tables("SELECT * FROM t VERSION AS OF 1 a, t VERSION AS OF 2 b"), [version("t", "1"), version("t", "2")]);
}

#[test]
fn the_same_words_may_be_names() {
    for sql in
        ["SELECT version AS of, timestamp AS of FROM t", "SELECT * FROM version AS of WHERE true", "SELECT 't VERSION AS OF 1'"]
    {
        assert_eq!(parse(sql).expect(sql).to_string(), sql);
    }
}

#[test]
fn no_clause_is_dropped() {
    let no_literal = ["?", "$1", "1.5", "1 + 1", "9223372036854775808", "main", "(SELECT 1)", ""]
        .map(|value| format!("VERSION AS OF {value}"));
    let no_time = ["now()", "1700000000", "'2026-12-01' - INTERVAL '1' DAY"].map(|value| format!("FOR TIMESTAMP AS OF {value}"));
    for clause in no_literal.iter().chain(&no_time) {
        let error = parse(&format!("SELECT * FROM t {clause}")).unwrap_err().to_string();
        assert!(error.contains(NOT_A_LITERAL), "{clause}: {error}");
    }
    for (sql, expected) in [
        ("SELECT * FROM t old VERSION AS OF 1", MISPLACED),
        ("SELECT * FROM t VERSION AS OF 1 TIMESTAMP AS OF '2026-12-01'", MISPLACED),
        ("SELECT * FROM (SELECT 1) VERSION AS OF 1", MISPLACED),
        ("SELECT * FROM range(3) VERSION AS OF 1", MISPLACED),
        ("SELECT * FROM t WHERE a = b VERSION AS OF 1", MISPLACED),
        ("SHOW COLUMNS FROM t VERSION AS OF 1", MISPLACED),
        ("CREATE EXTERNAL TABLE t STORED AS DELTA LOCATION 's3://lake/t/' VERSION AS OF 1", MISPLACED),
        ("WITH t AS (SELECT 1) SELECT * FROM T VERSION AS OF 1", "common table expression"),
        ("WITH t AS (SELECT 1), u AS (SELECT * FROM (SELECT * FROM t VERSION AS OF 1)) SELECT 1", "common table expression"),
        ("WITH RECURSIVE t AS (SELECT 1 UNION SELECT * FROM t VERSION AS OF 1) SELECT 1", "common table expression"),
    ] {
        let error = parse(sql).unwrap_err().to_string();
        assert!(error.contains(expected), "{sql}: {error}");
    }
    let error = parse_as("SELECT * FROM t FOR SYSTEM_TIME AS OF now()", &BigQueryDialect {}).unwrap_err().to_string();
    assert!(error.contains(NOT_A_LITERAL), "{error}");
}

#[tokio::test]
async fn columns_are_found_and_named_as_without_a_clause() {
    let session = SessionContext::new();
    for name in ["orders VERSION AS OF '1'", "s3://lake/t/ VERSION AS OF '1'", "orders TIMESTAMP AS OF '2026-12-01'"] {
        session.sql(&format!(r#"CREATE TABLE "{name}" (id INT, "Version" INT, "Timestamp" INT)"#)).await.unwrap();
    }
    for (sql, expected) in [
        ("SELECT max(orders.id) FROM orders VERSION AS OF 1", "max(id)"),
        ("SELECT max(id) FROM 's3://lake/t/' VERSION AS OF 1", "max(id)"),
        ("SELECT version FROM orders VERSION AS OF 1 ORDER BY version", "Version"),
        ("SELECT timestamp FROM orders TIMESTAMP AS OF TIMESTAMP '2026-12-01' o JOIN (SELECT 1 AS id) b USING (id)", "Timestamp"),
        ("SELECT * EXCLUDE (id, version) FROM orders VERSION AS OF 1", "Timestamp"),
    ] {
        let plan = identifiers::plan_statement(&session.state(), parse(sql).unwrap(), sql).await.expect(sql);
        let schema = answer_schema(&plan);
        assert_eq!(schema.fields().iter().map(|field| field.name().as_str()).collect::<Vec<_>>(), [expected], "{sql}");
    }
}
