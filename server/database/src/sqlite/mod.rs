//! The `SQLite` client. Each query or transaction opens the file anew, so that it sees a file that was replaced.
//!
//! A connection owns the file's shared lock while a statement or transaction is open, and closing the connection releases the
//! lock. During a call, a blocking task owns the connection. If the call is cancelled or times out, the statement is interrupted,
//! and the task closes the connection when the statement has returned.
//!
//! A reader of a database in WAL mode creates its `-wal` and `-shm` files, and a writer that runs as another user then fails. So
//! a database without them is read without locks, and a query fails if the file has changed meanwhile.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, InterruptHandle, OpenFlags};

use crate::address::unsupported;
use crate::rows::{Column, Row, RowBuffer, Value};

/// Maximum busy timeout. rusqlite panics if the milliseconds exceed 31 bits.
const MAX_BUSY_TIMEOUT: Duration = Duration::from_hours(24);
/// Time by which a wait may exceed the busy timeout, so that a locked file is reported as locked and not as slow.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// The file of a database.
#[derive(Clone)]
pub(crate) struct DatabaseFile {
    path: Arc<Path>,
    timeout: Duration,
    /// The file from which the header is read. It stays open until it is replaced, because closing any descriptor of a file
    /// releases all POSIX locks that the process has on it. The lock guards one read.
    opened: Arc<Mutex<Option<File>>>,
}

impl DatabaseFile {
    pub(crate) fn new(path: PathBuf, timeout: Duration) -> Self {
        Self { path: Arc::from(path), timeout: timeout.min(MAX_BUSY_TIMEOUT), opened: Arc::default() }
    }

    pub(crate) async fn query(&self, sql: &str, max_bytes: u64) -> Result<Vec<Row>> {
        let mut transaction = self.begin().await?;
        let rows = transaction.query(sql, max_bytes).await;
        transaction.finish().await;
        rows
    }

    pub(crate) async fn begin(&self) -> Result<Transaction> {
        let (connection, unlocked) = self.run_blocking(|file, _| file.open()).await?;
        Ok(Transaction { file: self.clone(), connection: Some(connection), unlocked })
    }

    /// Runs `work` on a blocking thread. `work` counts its rows, and the call fails if the count stands still for a whole
    /// timeout.
    async fn run_blocking<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Self, &AtomicU64) -> Result<T> + Send + 'static,
    {
        let file = self.clone();
        let row_count = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&row_count);
        let mut task = tokio::task::spawn_blocking(move || work(&file, &counter));
        loop {
            let count_before = row_count.load(Ordering::Relaxed);
            if let Ok(result) = tokio::time::timeout(self.timeout + TIMEOUT_MARGIN, &mut task).await {
                return result.map_err(Error::internal_from)?;
            }
            if row_count.load(Ordering::Relaxed) == count_before {
                return Err(
                    self.error(ErrorKind::Unavailable, &format!("no response within {:.1} s", self.timeout.as_secs_f64()))
                );
            }
        }
    }

    /// Opens the file, and begins a transaction. Also returns the time of modification if the transaction holds no lock.
    fn open(&self) -> Result<(Connection, Option<SystemTime>)> {
        let modified = self.modified();
        let path = self.path.canonicalize().map_err(|error| self.failed_open(&error))?;
        let is_wal = self.header().map_err(|error| self.failed_open(&error))?[18] == 2;
        let mut log = path.clone().into_os_string();
        log.push("-wal");
        let unlocked = modified.filter(|_| is_wal && !Path::new(&log).exists());
        let path = percent_encode(path.as_os_str().as_bytes(), NON_ALPHANUMERIC);
        let uri = format!("file:{path}?immutable={}", unlocked.is_some());
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI;
        let connection = Connection::open_with_flags(uri, flags).map_err(|error| self.convert(&error))?;
        begin(&connection, self.timeout).map_err(|error| self.convert(&error))?;
        Ok((connection, unlocked))
    }

    fn read(&self, connection: &Connection, sql: &str, max_bytes: u64, row_count: &AtomicU64) -> Result<Vec<Row>> {
        let mut statement = connection.prepare(sql).map_err(|error| self.convert(&error))?;
        let width = statement.column_count();
        let mut cursor = statement.raw_query();
        let mut rows = RowBuffer::new(max_bytes);
        while let Some(row) = cursor.next().map_err(|error| self.convert(&error))? {
            let mut values = Vec::with_capacity(width);
            for index in 0..width {
                values.push(decode(row.get_ref(index).map_err(|error| self.convert(&error))?));
            }
            rows.push(values)?;
            row_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(rows.into_rows())
    }

    fn convert(&self, error: &rusqlite::Error) -> Error {
        let (code, message) = match error {
            // This variant's own text would repeat the whole statement.
            rusqlite::Error::SqlInputError { error, msg, .. } => (Some(error.code), msg.clone()),
            _ => (error.sqlite_error_code(), error.to_string()),
        };
        let kind = match code {
            Some(ErrorCode::NotADatabase) if self.header().is_ok_and(|header| header[8..12] == *b"DUCK") => {
                return unsupported(&format!("a DuckDB file, such as {},", self.path.display()));
            }
            Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => ErrorKind::Corrupt,
            // `Unknown` is SQLITE_ERROR, which is the code of a missing table or column.
            Some(ErrorCode::Unknown | ErrorCode::SchemaChanged) => ErrorKind::Changed,
            Some(ErrorCode::PermissionDenied) => ErrorKind::Denied,
            Some(ErrorCode::OutOfMemory | ErrorCode::TooBig) => ErrorKind::ResourceExhausted,
            // The file is locked or cannot be read, or a writer must first recover its journal.
            Some(_) => ErrorKind::Unavailable,
            None => ErrorKind::Internal,
        };
        self.error(kind, &message)
    }

    fn failed_open(&self, cause: &io::Error) -> Error {
        let kind = if cause.kind() == io::ErrorKind::PermissionDenied { ErrorKind::Denied } else { ErrorKind::Unavailable };
        self.error(kind, &cause.to_string())
    }

    fn modified(&self) -> Option<SystemTime> {
        self.path.metadata().ok()?.modified().ok()
    }

    /// Returns the first bytes of the file, padded with zeros.
    fn header(&self) -> io::Result<[u8; 20]> {
        let mut opened = self.opened.lock();
        let inode = self.path.metadata()?.ino();
        let known = opened.take().filter(|file| file.metadata().is_ok_and(|known| known.ino() == inode));
        let mut header = [0; 20];
        opened.insert(known.map_or_else(|| File::open(&self.path), Ok)?).read_at(&mut header, 0)?;
        Ok(header)
    }

    fn error(&self, kind: ErrorKind, cause: &str) -> Error {
        Error::new(kind, format!("SQLite database {}: {cause}", self.path.display()))
    }
}

fn begin(connection: &Connection, busy_timeout: Duration) -> rusqlite::Result<()> {
    connection.busy_timeout(busy_timeout)?;
    // By default, a quoted name that matches no column is read as a string.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    // `BEGIN` alone reads nothing. The first read takes the shared lock, and fixes the state that the transaction sees.
    connection.execute_batch("BEGIN; SELECT 1 FROM sqlite_schema LIMIT 1")
}

fn decode(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Text(real.to_string()),
        ValueRef::Text(bytes) => {
            String::from_utf8(bytes.to_vec()).map_or_else(|error| Value::Bytes(error.into_bytes()), Value::Text)
        }
        ValueRef::Blob(bytes) => Value::Bytes(bytes.to_vec()),
    }
}

/// A transaction, which holds the file's shared lock until it is finished or dropped.
pub(crate) struct Transaction {
    file: DatabaseFile,
    /// The connection. It is `None` during a query, and stays `None` if that query is cancelled or times out.
    connection: Option<Connection>,
    /// The file's time of modification when the transaction began, if it holds no lock.
    unlocked: Option<SystemTime>,
}

impl Transaction {
    pub(crate) async fn query(&mut self, sql: &str, max_bytes: u64) -> Result<Vec<Row>> {
        let Some(connection) = self.connection.take() else {
            return Err(self.file.error(ErrorKind::Unavailable, "the transaction ended when an earlier query was interrupted"));
        };
        let _interrupt = InterruptOnDrop(connection.get_interrupt_handle());
        let (sql, unlocked) = (sql.to_owned(), self.unlocked);
        let reading = self.file.run_blocking(move |file, row_count| {
            let rows = file.read(&connection, &sql, max_bytes, row_count);
            if unlocked.is_some() && unlocked != file.modified() {
                return Err(file.error(ErrorKind::Changed, "it was written while it was read"));
            }
            Ok((connection, rows))
        });
        let (connection, rows) = reading.await?;
        self.connection = Some(connection);
        rows
    }

    pub(crate) async fn columns(&mut self, table: &str, max_bytes: u64) -> Result<Vec<Column>> {
        let sql = format!("SELECT name FROM pragma_table_info('{}') ORDER BY cid", table.replace('\'', "''"));
        let rows = self.query(&sql, max_bytes).await?;
        let columns = rows.into_iter().flatten().map(|name| match name {
            Value::Text(name) => Ok(Column { name, needs_cast: false }),
            _ => Err(self.file.error(ErrorKind::Corrupt, &format!("the name of a column of {table} is not UTF-8"))),
        });
        columns.collect()
    }

    pub(crate) async fn finish(self) {
        let connection = self.connection;
        let closing = self.file.run_blocking(move |_, _| {
            drop(connection);
            Ok(())
        });
        // If closing hangs, the task still releases the lock as soon as it can, and the caller's rows are valid in any case.
        let _ = closing.await;
    }
}

/// Interrupts the connection's running statement when it is dropped. If no statement is running, it has no effect.
struct InterruptOnDrop(InterruptHandle);

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        self.0.interrupt();
    }
}

#[cfg(test)]
mod tests;
