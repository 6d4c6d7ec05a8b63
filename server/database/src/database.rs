//! One interface to both databases.

use std::path::PathBuf;
use std::time::Duration;

use flightcache_proto::text::quote_identifier;
use flightcache_proto::{Error, Result};

use crate::address::{Address, Location};
use crate::rows::{Column, Row};
use crate::{postgres, sqlite};

/// Maximum memory of the rows of a query outside a transaction.
const MAX_SMALL_RESULT_BYTES: u64 = 64 << 20;

/// A database that is only read.
///
/// | kind of error | cause |
/// |---|---|
/// | `Unavailable` | The database is unreachable, busy, shutting down or too slow, or its file is missing. |
/// | `Denied` | A password is wrong or missing, a right is missing, or TLS cannot be set up as the address demands. |
/// | `Changed` | A table or column is missing, or the transaction conflicts with another. |
/// | `InvalidRequest` | The server has no such database, or a password or certificate file is unreadable. |
/// | `Corrupt` | The file is damaged, or is not a database. |
///
/// `SQLite` has one error code for missing tables, missing columns and malformed statements, so all three are `Changed` there.
pub struct Database {
    client: Client,
    schema: Option<String>,
}

enum Client {
    Postgres(Box<postgres::Pool>),
    Sqlite(sqlite::DatabaseFile),
}

impl Database {
    /// Creates a client without connecting. Fails if a password or certificate file is unreadable.
    ///
    /// `password_file` is read for each new connection, and takes precedence over a password in the address. `timeout` bounds
    /// connecting and each wait for the database.
    pub fn new(address: Address, schema: Option<String>, password_file: Option<PathBuf>, timeout: Duration) -> Result<Self> {
        let client = match address.location {
            Location::Postgres(address) => Client::Postgres(Box::new(postgres::Pool::new(address, password_file, timeout)?)),
            Location::Sqlite(_) if password_file.is_some() => return Err(Error::invalid("a SQLite database has no password")),
            Location::Sqlite(_) if schema.as_ref().is_some_and(|schema| !schema.eq_ignore_ascii_case("main")) => {
                return Err(Error::invalid("a SQLite database has only the schema `main`"));
            }
            Location::Sqlite(path) => Client::Sqlite(sqlite::DatabaseFile::new(path, timeout)),
        };
        Ok(Self { client, schema })
    }

    /// Returns the quoted name of a table, qualified by the schema. Without a schema, the role's `search_path` applies.
    pub fn table(&self, name: &str) -> String {
        match &self.schema {
            Some(schema) => format!("{}.{}", quote_identifier(schema), quote_identifier(name)),
            None => quote_identifier(name),
        }
    }

    /// Returns a string constant. Neither database has NUL in its texts, so another character takes its place.
    pub fn literal(&self, text: &str) -> String {
        let text = text.replace('\'', "''").replace('\0', "\u{fffd}");
        match self.client {
            Client::Postgres(_) => format!("E'{}'", text.replace('\\', r"\\")),
            Client::Sqlite(_) => format!("'{text}'"),
        }
    }

    /// Runs one statement outside a transaction. Its rows may take at most 64 MiB.
    ///
    /// The session's own settings apply, so the text of a date or a float depends on the server's configuration.
    pub async fn query(&self, sql: &str) -> Result<Vec<Row>> {
        match &self.client {
            Client::Postgres(pool) => pool.query(sql, MAX_SMALL_RESULT_BYTES).await,
            Client::Sqlite(file) => file.query(sql, MAX_SMALL_RESULT_BYTES).await,
        }
    }

    /// Begins a read-only transaction, whose queries all see the same state of the database.
    pub async fn begin(&self) -> Result<Transaction> {
        let session = match &self.client {
            Client::Postgres(pool) => Session::Postgres(Box::new(pool.begin(self.schema.clone()).await?)),
            Client::Sqlite(file) => Session::Sqlite(Box::new(file.begin().await?)),
        };
        Ok(Transaction { session })
    }
}

/// A read-only transaction. Dropping it ends it, and closes its connection.
///
/// After a query has failed or was cancelled, further queries may fail too.
pub struct Transaction {
    session: Session,
}

enum Session {
    Postgres(Box<postgres::Transaction>),
    Sqlite(Box<sqlite::Transaction>),
}

impl Transaction {
    /// Runs one statement. Fails with `ResourceExhausted` as soon as the memory of its rows exceeds `max_bytes`.
    pub async fn query(&mut self, sql: &str, max_bytes: u64) -> Result<Vec<Row>> {
        match &mut self.session {
            Session::Postgres(transaction) => transaction.query(sql, max_bytes).await,
            Session::Sqlite(transaction) => transaction.query(sql, max_bytes).await,
        }
    }

    /// Returns the columns of the table with the unquoted name `table`, in order. Returns no columns if the table does not exist
    /// in the state that the transaction sees.
    pub async fn columns(&mut self, table: &str) -> Result<Vec<Column>> {
        match &mut self.session {
            Session::Postgres(transaction) => transaction.columns(table, MAX_SMALL_RESULT_BYTES).await,
            Session::Sqlite(transaction) => transaction.columns(table, MAX_SMALL_RESULT_BYTES).await,
        }
    }

    /// Ends the transaction, and returns its connection to the pool if the connection is still usable.
    pub async fn finish(self) {
        match self.session {
            Session::Postgres(transaction) => transaction.finish().await,
            Session::Sqlite(transaction) => transaction.finish().await,
        }
    }
}
