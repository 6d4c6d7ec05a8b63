//! One connection: runs a request with a timeout on each wait, and decodes the rows.

use std::pin::pin;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, Result};
use futures::TryStreamExt as _;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_postgres::error::{DbError, Severity};
use tokio_postgres::types::Type;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::errors::{at_server, convert, describe, timed_out};
use crate::rows::{Row, RowBuffer, Value};

/// The types that [`decode_value`] converts. A column of another type must be cast to text.
pub(super) const DECODED_TYPES: [Type; 9] =
    [Type::BOOL, Type::INT2, Type::INT4, Type::INT8, Type::TEXT, Type::VARCHAR, Type::BPCHAR, Type::NAME, Type::BYTEA];

/// What is sent to the server in one round trip.
#[derive(Clone, Copy)]
pub(super) enum Request<'a> {
    /// One unnamed statement, whose rows may take at most `max_bytes` of memory.
    Query { sql: &'a str, max_bytes: u64 },
    /// Statements that return no rows.
    Batch(&'a str),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The server has responded to every request.
    Ready,
    /// The server may still be working on a request, which is running, was cancelled, timed out, or returned too many rows.
    InFlight,
    /// The server ended the session, or the socket failed.
    Lost,
}

/// An open connection. Dropping it closes the socket, and the server then rolls back any transaction.
pub(super) struct Connection {
    client: Client,
    /// The task that owns the socket.
    task: AbortHandle,
    /// The runtime of that task, since the connection may be dropped on any thread.
    runtime: Handle,
    /// The TLS configuration for a cancel request, which needs a connection of its own.
    tls: MakeRustlsConnect,
    /// The server's host and port, for messages.
    server: String,
    timeout: Duration,
    state: State,
}

impl Connection {
    pub(super) fn new(client: Client, task: AbortHandle, tls: MakeRustlsConnect, server: String, timeout: Duration) -> Self {
        Self { client, task, runtime: Handle::current(), tls, server, timeout, state: State::Ready }
    }

    pub(super) fn state(&self) -> State {
        if self.client.is_closed() { State::Lost } else { self.state }
    }

    /// Sends a request, and returns its rows. If the future is dropped, the connection stays in the state `InFlight`.
    pub(super) async fn run(&mut self, request: Request<'_>) -> Result<Vec<Row>> {
        self.state = State::InFlight;
        let result = match request {
            Request::Query { sql, max_bytes } => self.query(sql, max_bytes).await,
            Request::Batch(sql) => {
                let response = timeout(self.timeout, self.client.batch_execute(sql)).await;
                self.check(response).map(|()| Vec::new())
            }
        };
        if result.is_ok() {
            self.state = State::Ready;
        }
        result.map_err(|error| at_server(&self.server, &error))
    }

    async fn query(&mut self, sql: &str, max_bytes: u64) -> Result<Vec<Row>> {
        let no_parameters: Vec<(i32, Type)> = Vec::new();
        let response = timeout(self.timeout, self.client.query_typed_raw(sql, no_parameters)).await;
        let mut stream = pin!(self.check(response)?);
        let mut rows = RowBuffer::new(max_bytes);
        loop {
            let response = timeout(self.timeout, stream.try_next()).await;
            match self.check(response)? {
                Some(row) => rows.push(decode_row(&row)?)?,
                None => return Ok(rows.into_rows()),
            }
        }
    }

    /// Converts the outcome of a wait for the server. After an error, records whether the session has survived.
    fn check<T>(&mut self, response: Result<Result<T, tokio_postgres::Error>, Elapsed>) -> Result<T> {
        response.map_err(|_| timed_out(self.timeout))?.map_err(|error| {
            let has_survived = error.as_db_error().and_then(DbError::parsed_severity) == Some(Severity::Error);
            self.state = if has_survived { State::Ready } else { State::Lost };
            convert(&error)
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The task of a ready connection ends the session in order when the client is dropped. In any other state, the task would
        // first wait for the rest of the response, which may never come.
        if self.state != State::Ready {
            self.task.abort();
        }
        // A server that is waiting for a lock does not notice a closed socket, and would keep the session and its transaction.
        if self.state == State::InFlight {
            let token = self.client.cancel_token();
            let tls = self.tls.clone();
            let limit = self.timeout;
            self.runtime.spawn(async move { timeout(limit, Box::pin(token.cancel_query(tls))).await.is_ok() });
        }
    }
}

fn decode_row(row: &tokio_postgres::Row) -> Result<Row> {
    let mut values = Vec::with_capacity(row.len());
    for (index, column) in row.columns().iter().enumerate() {
        values.push(decode_value(row, index, column.type_()).map_err(|error| {
            Error::new(ErrorKind::Unsupported, format!("the column {} cannot be read: {}", column.name(), describe(&error)))
        })?);
    }
    Ok(values)
}

fn decode_value(row: &tokio_postgres::Row, index: usize, data_type: &Type) -> Result<Value, tokio_postgres::Error> {
    let value = match *data_type {
        Type::BOOL => row.try_get::<_, Option<bool>>(index)?.map(i64::from).map(Value::Integer),
        Type::INT2 => row.try_get::<_, Option<i16>>(index)?.map(i64::from).map(Value::Integer),
        Type::INT4 => row.try_get::<_, Option<i32>>(index)?.map(i64::from).map(Value::Integer),
        Type::INT8 => row.try_get::<_, Option<i64>>(index)?.map(Value::Integer),
        Type::BYTEA => row.try_get::<_, Option<Vec<u8>>>(index)?.map(Value::Bytes),
        // The library refuses every type that is not text.
        _ => row.try_get::<_, Option<String>>(index)?.map(Value::Text),
    };
    Ok(value.unwrap_or(Value::Null))
}
