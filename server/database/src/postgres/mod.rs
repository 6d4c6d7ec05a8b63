//! The `PostgreSQL` client: a small pool of connections, and transactions on them.
//!
//! `syntax.rs`, `keywords.rs` and `address.rs` parse a connection string. `connect.rs` and `tls.rs` open a connection, and
//! `connection.rs` runs requests on it. `errors.rs` classifies failures.
//!
//! Statements are unnamed and settings are local to a transaction, so a pooler such as `PgBouncer` may give each transaction
//! another session. `tokio_postgres` logs the text of statements and the server's notices, but no credentials.

mod address;
mod connect;
mod connection;
mod errors;
mod keywords;
mod syntax;
mod tls;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use self::address::PostgresAddress;
use self::connect::Connector;
use self::connection::{Connection, DECODED_TYPES, Request, State};
use self::errors::unavailable;
use crate::rows::{Column, Row, Value};

/// Maximum number of connections to one database.
const MAX_CONNECTIONS: usize = 4;

/// Begins a transaction in which values that are cast to text have a fixed and exact format.
const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY; SET LOCAL DateStyle = 'ISO'; SET LOCAL TimeZone = 'UTC'; \
                     SET LOCAL IntervalStyle = 'postgres'; SET LOCAL extra_float_digits = 3";

/// The connections that are outside a transaction and not in use. The lock is held only to push or pop one, and never across an
/// `await`, so a cancelled request cannot hold it.
type IdleConnections = Arc<Mutex<Vec<Connection>>>;

/// The connections to one database.
pub(crate) struct Pool {
    connector: Arc<Connector>,
    /// One permit for each connection that is in use or being opened. A request owns its permit through a [`Lease`], and a
    /// cancelled request releases the permit when it is dropped.
    permits: Arc<Semaphore>,
    idle: IdleConnections,
    timeout: Duration,
}

impl Pool {
    pub(crate) fn new(address: PostgresAddress, password_file: Option<PathBuf>, timeout: Duration) -> Result<Self> {
        let connector = Arc::new(Connector::new(address, password_file, timeout)?);
        Ok(Self { connector, permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)), idle: Arc::default(), timeout })
    }

    pub(crate) async fn query(&self, sql: &str, max_bytes: u64) -> Result<Vec<Row>> {
        let (lease, rows) = self.lease(Request::Query { sql, max_bytes }).await?;
        lease.release();
        Ok(rows)
    }

    pub(crate) async fn begin(&self, schema: Option<String>) -> Result<Transaction> {
        let (lease, _) = self.lease(Request::Batch(BEGIN)).await?;
        Ok(Transaction { lease, schema })
    }

    /// Leases a connection, and runs a first request on it. If an idle connection turns out to be lost, the request is repeated
    /// once on a new connection. A connection whose first request fails is closed.
    async fn lease(&self, request: Request<'_>) -> Result<(Lease, Vec<Row>)> {
        let permit = tokio::time::timeout(self.timeout, Arc::clone(&self.permits).acquire_owned()).await;
        let permit = permit.map_err(|_| unavailable(format!("all {MAX_CONNECTIONS} connections to PostgreSQL stayed busy")))?;
        let permit = permit.map_err(Error::internal_from)?;
        let idle = Arc::clone(&self.idle);
        if let Some(mut connection) = self.pop_idle() {
            match connection.run(request).await {
                Ok(rows) => return Ok((Lease { connection, idle, _permit: permit }, rows)),
                Err(_) if connection.state() == State::Lost => {}
                Err(error) => return Err(error),
            }
        }
        // Connecting is rare, and its large future would otherwise be part of every request.
        let mut connection = Box::pin(Arc::clone(&self.connector).connect()).await?;
        let rows = connection.run(request).await?;
        Ok((Lease { connection, idle, _permit: permit }, rows))
    }

    /// Takes the most recently used idle connection, and discards those that are known to be lost.
    fn pop_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|connection| connection.state() == State::Ready);
        idle.pop()
    }
}

/// A connection that is in use. Dropping the lease closes the connection, so only [`Lease::release`] lets a connection be reused.
struct Lease {
    connection: Connection,
    idle: IdleConnections,
    _permit: OwnedSemaphorePermit,
}

impl Lease {
    /// Returns the connection to the pool, and then releases the permit. The connection must be outside a transaction.
    fn release(self) {
        self.idle.lock().push(self.connection);
    }
}

/// A transaction, which owns a connection of the pool until it is finished or dropped.
pub(crate) struct Transaction {
    lease: Lease,
    schema: Option<String>,
}

impl Transaction {
    pub(crate) async fn query(&mut self, sql: &str, max_bytes: u64) -> Result<Vec<Row>> {
        self.lease.connection.run(Request::Query { sql, max_bytes }).await
    }

    /// Reads a table's columns from the system tables, which obey the transaction's snapshot. Functions such as `to_regclass` do
    /// not obey it: they would report a table as missing although it was dropped only after the snapshot.
    pub(crate) async fn columns(&mut self, table: &str, max_bytes: u64) -> Result<Vec<Column>> {
        let schemas = match &self.schema {
            Some(schema) => format!("ARRAY[{}]", name_literal(schema)),
            None => "pg_catalog.current_schemas(false)".to_owned(),
        };
        let sql = format!(
            "SELECT a.attname, CAST(a.atttypid AS bigint) FROM pg_catalog.pg_attribute a \
             WHERE a.attnum > 0 AND NOT a.attisdropped AND a.attrelid = (\
               SELECT c.oid FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
               WHERE c.relname = {} AND c.relkind IN ('r', 'p', 'v', 'm', 'f') AND n.nspname = ANY ({schemas}) \
               ORDER BY pg_catalog.array_position({schemas}, n.nspname) LIMIT 1) \
             ORDER BY a.attnum",
            name_literal(table)
        );
        let rows = self.query(&sql, max_bytes).await?;
        rows.iter().map(|row| column(row)).collect()
    }

    pub(crate) async fn finish(mut self) {
        // `ROLLBACK` would have to wait for a request that is still in flight, so such a connection is closed instead.
        let connection = &mut self.lease.connection;
        if connection.state() == State::Ready && connection.run(Request::Batch("ROLLBACK")).await.is_ok() {
            self.lease.release();
        }
    }
}

/// Converts a row that has a column's name and the OID of its type.
fn column(row: &[Value]) -> Result<Column> {
    let [Value::Text(name), Value::Integer(oid)] = row else {
        return Err(Error::internal("PostgreSQL described a column without a name or a type"));
    };
    let is_decoded = DECODED_TYPES.iter().any(|decoded| i64::from(decoded.oid()) == *oid);
    Ok(Column { name: name.clone(), needs_cast: !is_decoded })
}

/// Returns a constant of the type `name`. The escape syntax means the same whatever `standard_conforming_strings` is.
fn name_literal(name: &str) -> String {
    format!("CAST(E'{}' AS pg_catalog.name)", name.replace('\\', r"\\").replace('\'', "''"))
}
