//! Ensures that the rows of a prepared statement match the last `RowDescription` that the client received.
//!
//! Drivers decode rows with a cached description. But a statement's columns can vary between executions, because its parameters
//! determine which files are read. `docs/decisions/0049-descriptions.md` gives the reasons for these steps:
//!
//! 1. Each `Describe` of a statement or of its portal is recorded in [`ClientView`].
//! 2. The rows of each execution are converted to that description (`description.rs`). If that is impossible, the execution
//!    fails with [`Failure::outdated`], and the driver prepares the statement again. If rows were sent already, the error
//!    does not ask for that, and the driver reports it.
//! 3. The node stores a description with wider types, which fits the failed execution, in [`WidenedDescriptions`]. The next
//!    `Describe` returns the wider description.
//!
//! Tests: `ci/tests/test_prepared.py`.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arrow::array::RecordBatch;
use arrow::datatypes::DataType;
use flightcache_postgres::Type;
use lru::LruCache;
use xxhash_rust::xxh3::xxh3_128;

use super::command::Command;
use super::connection::Connection;
use super::description::Description;
use super::failure::{Failure, Result};
use super::rows::Rows;
use crate::flight::RequestBytes;
use crate::request::cast_exactly;

/// Maximum size in bytes of `WidenedDescriptions`, the node's cache of result column types that were widened after a type
/// mismatch.
const MAX_WIDENED_BYTES: usize = 16 << 20;
/// Estimated bytes of an entry of [`WidenedDescriptions`], without its columns.
const WIDENED_ENTRY_BYTES: usize = 128;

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
    /// Whether `description` was never sent on this connection. The client is then assumed to have received it on another
    /// connection, through a connection pooler.
    is_assumed: bool,
    /// Hash of the SQL text and parameter values of an execution that failed with a type mismatch after `BindComplete` was
    /// sent. See [`Prepared::check_bind`].
    late_failure: Option<u128>,
}

impl Prepared {
    fn view(&self) -> MutexGuard<'_, ClientView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn description(&self) -> Option<Description> {
        self.view().description.as_ref().map(|(description, _)| description.clone())
    }

    /// Fails a `Bind` if the previous execution with the same parameter values failed because its column types had changed.
    ///
    /// This applies only if the earlier error was sent after `BindComplete`. The driver postgres.js prepares a statement again
    /// only if `Bind` itself fails, so the error is repeated here.
    pub(super) fn check_bind(&self, sql: &str) -> Result<()> {
        match self.view().late_failure.take_if(|hash| *hash == xxh3_128(sql.as_bytes())) {
            Some(_) => Err(Failure::outdated()),
            None => Ok(()),
        }
    }
}

/// Caches wider result column types for prepared statements whose rows did not match their `RowDescription`. The lock is held
/// only for map operations.
///
/// All connections of a node share this cache, because a client behind a connection pooler may prepare the statement again on
/// another connection.
pub(super) struct WidenedDescriptions(Mutex<Entries>);

struct Entries {
    by_key: LruCache<u128, Widened>,
    weight_bytes: usize,
}

#[derive(Clone)]
struct Widened {
    /// The result columns that the planner produced, before their types were widened. This cache entry is valid only while the
    /// planner still produces the same columns.
    planned: Description,
    widened: Description,
}

impl Widened {
    fn weight_bytes(&self) -> usize {
        WIDENED_ENTRY_BYTES + self.planned.weight_bytes() + self.widened.weight_bytes()
    }
}

impl WidenedDescriptions {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Entries { by_key: LruCache::unbounded(), weight_bytes: 0 }))
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_empty(&self) -> bool {
        self.lock().by_key.is_empty()
    }

    fn get(&self, key: u128) -> Option<Widened> {
        self.lock().by_key.get(&key).cloned()
    }

    /// Applies `widen` to the cached description for `key`, or to `planned` if there is no valid entry, and caches the result.
    fn widen(&self, key: u128, planned: Description, widen: impl FnOnce(&Description) -> Description) {
        let Entries { by_key: entries, weight_bytes: bytes } = &mut *self.lock();
        let known = entries.pop(&key).inspect(|known| *bytes -= known.weight_bytes());
        let widened = widen(known.as_ref().filter(|known| known.planned == planned).map_or(&planned, |known| &known.widened));
        if widened != planned {
            let entry = Widened { planned, widened };
            *bytes += entry.weight_bytes();
            entries.put(key, entry);
        }
        while *bytes > MAX_WIDENED_BYTES
            && let Some((_, oldest)) = entries.pop_lru()
        {
            *bytes -= oldest.weight_bytes();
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
        *statement.view() = ClientView { description: Some((description.clone(), bytes)), ..ClientView::default() };
        Ok(())
    }

    /// Returns the result columns of a statement whose parameters are not bound yet, or `None` if the statement has no result
    /// set.
    pub(super) async fn describe(&mut self, statement: &Prepared) -> Result<Option<Description>> {
        let Some(planned) = self.planned_description(statement).await? else { return Ok(None) };
        let known = self.widened_entry(statement)?.filter(|known| known.planned == planned);
        Ok(Some(known.map_or(planned, |known| known.widened)))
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
        if !statement.parameters.is_empty() && (statement.description().is_none() || statement.view().is_assumed) {
            // This statement's column types have been widened, and this client may have cached either the old or the new types.
            // Make it prepare the statement again.
            if self.widened_entry(statement)?.is_some() {
                return Err(Failure::outdated());
            }
            // Plan the statement to learn which result columns the client was told to expect. A planning error can be ignored:
            // the client's `Describe` would have failed too, so the client expects no particular columns.
            if statement.description().is_none()
                && let Ok(Some(description)) = self.planned_description(statement).await
            {
                self.record_description(statement, &description)?;
                statement.view().is_assumed = true;
            }
        }
        Ok(statement.description())
    }

    /// Widens a portal's column types before they are described to the client. If earlier executions of the statement failed
    /// with a type mismatch, the wider types fit their results too.
    ///
    /// This does nothing on a connection that has had no mismatch. A client that sends `Describe` for every portal never has a
    /// mismatch.
    pub(super) async fn widen_for_later_runs(&mut self, statement: &Prepared, rows: &mut Rows) -> Result<()> {
        if self.has_had_mismatch
            && self.widened_entry(statement)?.is_some()
            && let Ok(Some(description)) = self.describe(statement).await
        {
            rows.send_as(&description.widened(&rows.schema, |_| true), true)?;
        }
        Ok(())
    }

    /// Records a mismatch between a result and its `RowDescription`, so that the driver succeeds when it prepares the statement
    /// again. `sql` is the statement with the failed execution's parameter values.
    pub(super) async fn prepare_recovery(&mut self, statement: &Prepared, sql: &str, rows: Rows) {
        // PostgreSQL reports this error at `Bind`, and postgres.js retries only in that case. So try to withdraw the buffered
        // `BindComplete`. If it was already sent, fail the next `Bind` instead.
        if !self.writer.retract() {
            statement.view().late_failure = Some(xxh3_128(sql.as_bytes()));
        }
        self.has_had_mismatch = true;
        let (schema, batch) = rows.into_mismatch();
        // Only statements with parameters need wider column types. Without parameters, the next `Describe` plans exactly the
        // query that will run.
        if !statement.parameters.is_empty()
            && let Ok(Some(planned)) = self.planned_description(statement).await
            && let Ok(key) = self.widened_key(statement)
        {
            let fitting = batch.as_ref().map(columns_that_fit_a_double).unwrap_or_default();
            self.registration.port.widened.widen(key, planned, |known| known.widened(&schema, |name| fitting.contains(name)));
        }
    }

    async fn planned_description(&mut self, statement: &Prepared) -> Result<Option<Description>> {
        match self.unbound(&statement.text, |index| Some(statement.parameters[index]))? {
            Command::Query(sql) => Ok(Some(Description::of(&self.plan(sql, &statement.text, true).await?.schema))),
            command => self.local_description(&command),
        }
    }

    fn widened_entry(&mut self, statement: &Prepared) -> Result<Option<Widened>> {
        if statement.parameters.is_empty() || self.registration.port.widened.is_empty() {
            return Ok(None);
        }
        let key = self.widened_key(statement)?;
        Ok(self.registration.port.widened.get(key))
    }

    /// Hashes a statement with everything that determines which tables it reads. The key includes the caller, so that column
    /// names cannot leak between users.
    fn widened_key(&mut self, statement: &Prepared) -> Result<u128> {
        let caller = self.session.caller(&self.registration.port.access)?;
        let roles: Vec<&str> = caller.role_names().collect();
        let key = (caller.name(), roles, caller.plan_context()?, &statement.parameters, xxh3_128(statement.text.as_bytes()));
        Ok(xxh3_128(format!("{key:?}").as_bytes()))
    }
}

/// Returns the names of the numeric columns whose values in `batch` a double holds exactly.
fn columns_that_fit_a_double(batch: &RecordBatch) -> HashSet<&str> {
    let columns = batch.schema_ref().fields().iter().zip(batch.columns());
    let fitting =
        columns.filter(|(field, array)| field.data_type().is_numeric() && cast_exactly(array, &DataType::Float64).is_some());
    fitting.map(|(field, _)| field.name().as_str()).collect()
}
