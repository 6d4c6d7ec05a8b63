use super::*;

fn kind(sql: &str) -> Option<ErrorKind> {
    Statement::parse(sql).err().map(|error| error.kind)
}

#[test]
fn questions_are_taken() {
    for sql in [
        "SELECT 1",
        "select * from 's3://lake/t.parquet' where a > ?",
        "WITH x AS (SELECT 1) SELECT * FROM x;",
        "VALUES (1), (2)",
        "EXPLAIN SELECT 1",
        "EXPLAIN ANALYZE VERBOSE SELECT 1",
        "DESCRIBE t",
        "SHOW COLUMNS FROM t",
        "SELECT * FROM range(-1, 10), generate_series(TIMESTAMP '2024-01-01', '2025-01-01'::timestamp, INTERVAL '1' DAY)",
        "SELECT cardinality(range(1, 1 + 1)) FROM range(1 + 1)",
        "EXPLAIN SELECT * FROM prod.sales.orders VERSION AS OF 41 WHERE a > ?",
    ] {
        assert!(matches!(Statement::parse(sql), Ok(Statement::Query(_))), "{sql}: {:?}", Statement::parse(sql));
    }
}

#[test]
fn all_else_is_refused() {
    for sql in [
        "UPDATE t SET a = 1",
        "DELETE FROM t",
        "CREATE EXTERNAL TABLE t (a int DEFAULT 7) STORED AS PARQUET LOCATION 's3://lake/t/'",
        "CREATE EXTERNAL TABLE t STORED AS CSV LOCATION 's3://lake/t/'",
        "CREATE EXTERNAL TABLE t STORED AS PARQUET LOCATION 's3://lake/t/' OPTIONS ('aws.secret_access_key' 'x')",
        "DROP SCHEMA public",
        "DROP TABLE a, b",
        "SET datafusion.execution.batch_size = 1",
        "RESET datafusion.execution.batch_size",
        "SHOW ALL",
        "SHOW datafusion.runtime.temp_directory",
        "PREPARE p AS SELECT 1",
        "EXECUTE p",
        "CREATE FUNCTION f() RETURNS INT RETURN 1",
        "EXPLAIN INSERT INTO t VALUES (1)",
        "EXPLAIN ANALYZE COPY (SELECT 1) TO '/tmp/x.csv'",
        "TRUNCATE TABLE t",
        "EXPLAIN EXPLAIN SELECT 1",
        "EXPLAIN SELECT 1 WHERE 1 IN (SELECT value FROM other(1, 1 + 1))",
    ] {
        assert_eq!(kind(sql), Some(ErrorKind::Unsupported), "{sql}");
    }
    for sql in
        ["", ";", "SELECT", "SELECT 1; SELECT 2", "nonsense", "SELECT * FROM t VERSION AS OF ?", "DROP TABLE other.public.t"]
    {
        assert_eq!(kind(sql), Some(ErrorKind::InvalidRequest), "{sql}");
    }
}

#[test]
fn tables_are_named() {
    let create = Statement::parse("CREATE OR REPLACE EXTERNAL TABLE Trips STORED AS PARQUET LOCATION 's3://lake/trips/'");
    assert!(
        matches!(create, Ok(Statement::Name(NameChange::Create { name, definition: Definition::Table(url, _), or_replace: true, if_not_exists: false, .. })) if name == "trips" && url == "s3://lake/trips/")
    );
    for format in ["ICEBERG", "Delta", "DELTATABLE"] {
        assert_eq!(kind(&format!("CREATE EXTERNAL TABLE t STORED AS {format} LOCATION 's3://lake/t/'")), None, "{format}");
    }
    let drop = Statement::parse("DROP TABLE IF EXISTS flightcache.public.\"Trips\"");
    assert!(matches!(drop, Ok(Statement::Name(NameChange::Drop { name, if_exists: true, .. })) if name == "Trips"));
}
