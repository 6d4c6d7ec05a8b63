//! Keeps the rows of a prepared statement in line with the last description that its client received.
//!
//! Drivers decode rows by a description that they have cached, but the columns of a run depend on the files that its parameters
//! choose. `docs/decisions/0049-descriptions.md` gives the reasons for these steps:
//!
//! 1. Each `Describe` of a statement or of its portal is recorded in [`ClientView`].
//! 2. A run is converted to that description (`description.rs`). If it does not fit, it fails with [`Failure::outdated`], and the
//!    driver prepares the statement again.
//! 3. The node records a description that fits the failed run in [`WidenedDescriptions`]. The next `Describe` returns that one.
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

/// Maximum bytes of all widened descriptions of a node.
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
    /// Whether the client has sent `Describe` for the statement itself. Its portals must then match that description, even if
    /// they are described too.
    pub(super) is_described: bool,
}

/// A shared handle to a `ClientView`. Only the connection's task takes the lock, and never holds it across an await.
pub(super) type SharedView = Arc<Mutex<ClientView>>;

/// The last description that a client received for a statement.
///
/// Unnamed statements with the same text and parameter types share one view.
#[derive(Default)]
pub(super) struct ClientView {
    description: Option<(Description, RequestBytes)>,
    /// Whether `description` was never sent on this connection. The client is assumed to have it from another connection of a
    /// pooler.
    is_assumed: bool,
    /// The hash of the text and values of a run that failed after `BindComplete` was sent. See [`Prepared::check_bind`].
    late_failure: Option<u128>,
}

impl Prepared {
    fn view(&self) -> MutexGuard<'_, ClientView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn description(&self) -> Option<Description> {
        self.view().description.as_ref().map(|(description, _)| description.clone())
    }

    /// Fails if the last execution with these values had a type mismatch after `BindComplete`. This repeats the error at `Bind`,
    /// which is the only point at which postgres.js prepares a statement again.
    pub(super) fn check_bind(&self, sql: &str) -> Result<()> {
        match self.view().late_failure.take_if(|hash| *hash == xxh3_128(sql.as_bytes())) {
            Some(_) => Err(Failure::outdated()),
            None => Ok(()),
        }
    }
}

/// A node's cache of descriptions that were widened after a run did not fit. The lock guards map operations only.
///
/// All connections share this cache, because behind a pooler the second preparation may arrive on another connection.
pub(super) struct WidenedDescriptions(Mutex<Entries>);

struct Entries {
    by_key: LruCache<u128, Widened>,
    weight_bytes: usize,
}

#[derive(Clone)]
struct Widened {
    /// The description before widening. The entry applies only while planning still produces this description.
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

    /// Describes a statement without values. Returns `None` if it has no rows.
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
        // A pooler repeats only `Parse` on its other connections, so the client may have a description from one of those.
        if !statement.parameters.is_empty() && (statement.description().is_none() || statement.view().is_assumed) {
            // Clients have received two different descriptions, and it is unknown which of them this client has.
            if self.widened_entry(statement)?.is_some() {
                return Err(Failure::outdated());
            }
            // Some statements cannot be planned without their values, and no client has a description of these.
            if statement.description().is_none()
                && let Ok(Some(description)) = self.planned_description(statement).await
            {
                self.record_description(statement, &description)?;
                statement.view().is_assumed = true;
            }
        }
        Ok(statement.description())
    }

    /// Widens the column types of a portal that is being described anew, so that they also cover earlier executions that had a
    /// type mismatch.
    ///
    /// A client that describes each portal never has such a failure. Its portals keep their own types.
    pub(super) async fn widen_for_later_runs(&mut self, statement: &Prepared, rows: &mut Rows) -> Result<()> {
        if self.has_had_mismatch
            && self.widened_entry(statement)?.is_some()
            && let Ok(Some(description)) = self.describe(statement).await
        {
            rows.send_as(&description.widened(&rows.schema, |_| true), true)?;
        }
        Ok(())
    }

    /// Makes sure that a driver can recover from a run that did not fit its description. `sql` has the run's values.
    pub(super) async fn prepare_recovery(&mut self, statement: &Prepared, sql: &str, rows: Rows) {
        // PostgreSQL fails at `Bind`, and postgres.js prepares a statement again only then.
        if !self.writer.retract() {
            statement.view().late_failure = Some(xxh3_128(sql.as_bytes()));
        }
        self.has_had_mismatch = true;
        let (schema, batch) = rows.into_mismatch();
        // A statement without parameters needs no widening, because its next description is planned exactly like its execution.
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
