use tempfile::TempDir;

use super::*;
use crate::{Address, Database};

const MAX_BYTES: u64 = 1 << 20;
const PATIENT: Duration = Duration::from_secs(30);
const ONE_ROW: &str = "CREATE TABLE t (a); INSERT INTO t VALUES (1)";
const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT a FROM t UNION ALL SELECT i + 1 FROM n)";

struct Fixture {
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { directory: TempDir::new().unwrap() }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("lake.sqlite")
    }

    /// Runs statements on a new connection, which fails at once if the file is locked.
    fn write(&self, sql: &str) -> rusqlite::Result<Connection> {
        let writer = Connection::open(self.path())?;
        writer.busy_timeout(Duration::ZERO)?;
        writer.execute_batch(sql)?;
        Ok(writer)
    }

    fn database(&self, timeout: Duration) -> Database {
        let address = Address::parse(&format!("sqlite:{}", self.path().display())).unwrap();
        Database::new(address, None, None, timeout).unwrap()
    }
}

fn one_integer(integer: i64) -> Vec<Row> {
    vec![vec![Value::Integer(integer)]]
}

#[test]
fn clients_can_move_between_tasks() {
    fn shared<T: Send + Sync + 'static>(_: &T) {}
    fn sent<T: Send>(_: T) {}
    let database = Fixture::new().database(PATIENT);
    shared(&database);
    sent(async move {
        database.query("").await.unwrap();
        let mut transaction = database.begin().await.unwrap();
        transaction.query("", 0).await.unwrap();
        transaction.columns("").await.unwrap();
        transaction.finish().await;
    });
}

#[tokio::test]
async fn values_arrive_without_loss() {
    let fixture = Fixture::new();
    fixture.write(ONE_ROW).unwrap();
    let sql = "SELECT NULL, -7, 0.1 + 0.2, 'é', x'00ff', CAST(x'ff' AS TEXT)";
    let expected = vec![
        Value::Null,
        Value::Integer(-7),
        Value::Text("0.30000000000000004".to_owned()),
        Value::Text("é".to_owned()),
        Value::Bytes(vec![0, 255]),
        Value::Bytes(vec![255]),
    ];
    assert_eq!(fixture.database(PATIENT).query(sql).await.unwrap(), vec![expected]);
}

#[tokio::test]
async fn columns_are_listed_and_quoted() {
    let fixture = Fixture::new();
    fixture.write(r#"CREATE TABLE "it's" (z, "a""b"); INSERT INTO "it's" VALUES (1, 2)"#).unwrap();
    let database = fixture.database(PATIENT);
    let mut transaction = database.begin().await.unwrap();
    assert!(transaction.columns("missing").await.unwrap().is_empty());
    let columns = transaction.columns("it's").await.unwrap();
    assert_eq!(columns.iter().map(|column| column.name.as_str()).collect::<Vec<_>>(), ["z", "a\"b"]);
    let sql = format!("SELECT {} FROM {}", columns[1].selected(), database.table("it's"));
    assert_eq!(transaction.query(&sql, MAX_BYTES).await.unwrap(), one_integer(2));
}

#[tokio::test]
async fn missing_tables_and_columns_are_changes() {
    let fixture = Fixture::new();
    fixture.write(ONE_ROW).unwrap();
    for sql in ["SELECT a FROM missing", r#"SELECT "missing" FROM t"#] {
        let error = fixture.database(PATIENT).query(sql).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Changed, "{error}");
        assert!(error.message.contains("missing"), "{error}");
    }
}

#[tokio::test]
async fn each_query_sees_the_current_file() {
    let fixture = Fixture::new();
    let database = fixture.database(PATIENT);
    assert_eq!(database.query("SELECT a FROM t").await.unwrap_err().kind, ErrorKind::Unavailable);
    assert!(!fixture.path().exists());
    for (header, kind) in [("12345678DUCK", ErrorKind::Unsupported), ("plain text. ", ErrorKind::Corrupt)] {
        std::fs::write(fixture.path(), header.repeat(400)).unwrap();
        assert_eq!(database.query("SELECT a FROM t").await.unwrap_err().kind, kind);
    }
    std::fs::remove_file(fixture.path()).unwrap();
    fixture.write(ONE_ROW).unwrap();
    assert!(database.query("DELETE FROM t").await.is_err());
    assert_eq!(database.query("SELECT a FROM t").await.unwrap(), one_integer(1));
}

#[tokio::test]
async fn a_locked_file_is_unavailable() {
    let fixture = Fixture::new();
    fixture.write(ONE_ROW).unwrap();
    let _writer = fixture.write("BEGIN EXCLUSIVE").unwrap();
    let error = fixture.database(Duration::from_millis(20)).query("SELECT a FROM t").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable);
}

#[tokio::test]
async fn a_transaction_keeps_its_state_in_wal_mode() {
    let fixture = Fixture::new();
    let writer = fixture.write(&format!("PRAGMA journal_mode = WAL; {ONE_ROW}")).unwrap();
    let database = fixture.database(PATIENT);
    let mut transaction = database.begin().await.unwrap();
    writer.execute_batch("UPDATE t SET a = 2").unwrap();
    assert_eq!(transaction.query("SELECT a FROM t", MAX_BYTES).await.unwrap(), one_integer(1));
    assert_eq!(database.query("SELECT a FROM t").await.unwrap(), one_integer(2));
}

#[tokio::test]
async fn a_result_is_limited_while_it_streams() {
    let fixture = Fixture::new();
    fixture.write(ONE_ROW).unwrap();
    let mut transaction = fixture.database(PATIENT).begin().await.unwrap();
    let error = transaction.query(&format!("{ENDLESS} SELECT i FROM n"), MAX_BYTES).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::ResourceExhausted);
}

#[tokio::test]
async fn finishing_or_dropping_releases_the_lock() {
    let fixture = Fixture::new();
    fixture.write(ONE_ROW).unwrap();
    let database = fixture.database(PATIENT);
    let transaction = database.begin().await.unwrap();
    assert!(fixture.write("UPDATE t SET a = 2").is_err());
    transaction.finish().await;
    fixture.write("UPDATE t SET a = 3").unwrap();
    drop(database.begin().await.unwrap());
    fixture.write("UPDATE t SET a = 4").unwrap();
}

#[tokio::test]
async fn a_statement_that_hangs_is_interrupted() {
    let fixture = Fixture::new();
    let writer = fixture.write(ONE_ROW).unwrap();
    let mut transaction = fixture.database(Duration::from_secs(1)).begin().await.unwrap();
    let error = transaction.query(&format!("{ENDLESS} SELECT count(*) FROM n"), MAX_BYTES).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable);
    writer.busy_timeout(PATIENT).unwrap();
    writer.execute_batch("UPDATE t SET a = 2").unwrap();
}
