//! Ensures that the rows of a prepared statement match the last `RowDescription` that the client received.
//!
//! Drivers decode rows with a cached description. But a statement's columns can vary between executions, because its parameters
//! determine which files are read. `docs/decisions/0049-descriptions.md` gives the reasons for these steps:
//!
//! 1. Each `Describe` of a statement or of its portal is recorded in [`ClientView`].
//! 2. The rows of each execution are converted to that description (`description.rs`). If that is impossible, the execution
//!    fails with [`Failure::outdated`], and the driver prepares the statement again. If rows were sent already, the error
//!    does not ask for that, and the driver reports it.
//!
//! A description depends on the state of the tables alone, because a pooler may run the statement on another connection.
//!
//! Tests: `ci/tests/test_prepared.py`.

use std::sync::Arc;

use flightcache_postgres::Type;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::command::Command;
use super::connection::Connection;
use super::description::Description;
use super::failure::{Failure, Result};
use crate::flight::RequestBytes;

/// A parsed statement. Each of its portals has a clone.
#[derive(Clone)]
pub(super) struct Prepared {
    pub(super) text: Arc<str>,
    pub(super) parameters: Arc<[Type]>,
    /// For each parameter, whether the client has left its type to the server.
    pub(super) is_inferred: Arc<[bool]>,
    pub(super) view: SharedView,
    /// Whether the client has sent `Describe` for this prepared statement, as opposed to one of its portals. If so, every
    /// execution must return the columns in that response, even if the client also describes the portal.
    pub(super) is_described: bool,
}

/// A shared handle to a `ClientView`. Only the connection's task takes the lock, and never holds it across an await.
pub(super) type SharedView = Arc<Mutex<ClientView>>;

/// The last `RowDescription` that the client received for a prepared statement.
///
/// Unnamed statements with the same text and parameter types share one instance.
#[derive(Default)]
pub(super) struct ClientView {
    description: Option<(Description, RequestBytes)>,
    /// Hash of the SQL text and parameter values of an execution that failed with a type mismatch after `BindComplete` was
    /// sent. See [`Prepared::check_bind`].
    late_failure: Option<u128>,
}

impl Prepared {
    pub(super) fn description(&self) -> Option<Description> {
        self.view.lock().description.as_ref().map(|(description, _)| description.clone())
    }

    /// Fails a `Bind` if the previous execution with the same parameter values failed because its column types had changed.
    ///
    /// This applies only if the earlier error was sent after `BindComplete`. The driver postgres.js prepares a statement again
    /// only if `Bind` itself fails, so the error is repeated here.
    pub(super) fn check_bind(&self, sql: &str) -> Result<()> {
        match self.view.lock().late_failure.take_if(|hash| *hash == xxh3_128(sql.as_bytes())) {
            Some(_) => Err(Failure::outdated()),
            None => Ok(()),
        }
    }
}

impl Connection {
    /// Records the description that the client receives for a statement.
    pub(super) fn record_description(&mut self, statement: &Prepared, description: &Description) -> Result<()> {
        let bytes = RequestBytes::new(&self.budget);
        bytes.grow(description.weight_bytes()).or_else(|_| {
            self.unnamed_views.clear();
            bytes.grow(description.weight_bytes())
        })?;
        *statement.view.lock() = ClientView { description: Some((description.clone(), bytes)), ..ClientView::default() };
        Ok(())
    }

    /// Returns the result columns of a statement whose parameters are not bound yet, or `None` if the statement has no result
    /// set.
    pub(super) async fn describe(&mut self, statement: &Prepared) -> Result<Option<Description>> {
        match self.unbound(&statement.text, |index| Some(statement.parameters[index]))? {
            Command::Query(sql) => Ok(Some(Description::of(&self.plan(sql, &statement.text, true).await?.schema))),
            command => self.local_description(&command),
        }
    }

    /// Returns the description that a portal's rows must match, or `None` if they can be sent with their own types.
    ///
    /// `is_describing` says that the client is about to receive the portal's description.
    pub(super) async fn required_description(
        &mut self,
        statement: &Prepared,
        is_describing: bool,
    ) -> Result<Option<Description>> {
        if is_describing && !statement.is_described {
            return Ok(None);
        }
        // A connection pooler replays `Parse` on each server connection, but not `Describe`. The client may therefore rely on a
        // `RowDescription` that it received on another connection.
        // Plan the statement to learn which columns that was. If planning fails, the client's `Describe` has failed too.
        if !statement.parameters.is_empty()
            && statement.description().is_none()
            && let Ok(Some(description)) = self.describe(statement).await
        {
            self.record_description(statement, &description)?;
        }
        Ok(statement.description())
    }

    /// Makes the driver prepare a statement again, after a result did not match its `RowDescription`. `sql` is the statement with
    /// the failed execution's parameter values.
    pub(super) fn prepare_recovery(&mut self, statement: &Prepared, sql: &str) {
        // PostgreSQL reports this error at `Bind`, and postgres.js retries only in that case. So try to withdraw the buffered
        // `BindComplete`. If it was already sent, fail the next `Bind` instead.
        if !self.writer.retract() {
            statement.view.lock().late_failure = Some(xxh3_128(sql.as_bytes()));
        }
    }
}
