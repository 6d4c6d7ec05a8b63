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

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flightcache_postgres::Type;
use lru::LruCache;
use xxhash_rust::xxh3::xxh3_128;

use super::command::Command;
use super::connection::Connection;
use super::description::Description;
use super::failure::{Failure, Result};
use super::rows::Rows;
use crate::flight::RequestBytes;

/// Maximum bytes of all widened descriptions of a node.
const MAX_WIDENED_BYTES: usize = 16 << 20;
/// Estimated bytes of an entry of [`WidenedDescriptions`], without its columns.
const WIDENED_ENTRY_BYTES: usize = 128;

/// A parsed statement. Each of its portals has a clone.
#[derive(Clone)]
pub(super) struct Prepared {
    pub(super) text: Arc<str>,
    pub(super) parameters: Arc<[Type]>,
    pub(super) view: SharedView,
    /// The statement itself was described. Its portals then keep to that description, even if they are described too.
    pub(super) is_described: bool,
}

/// Only the connection's task takes this lock, and never across an await.
pub(super) type SharedView = Arc<Mutex<ClientView>>;

/// What a client knows of a statement's rows. Unnamed statements with the same text share it.
#[derive(Default)]
pub(super) struct ClientView {
    description: Option<(Description, RequestBytes)>,
    /// The hash of a statement with its values, whose run turned out not to fit after `BindComplete` had been sent.
    late_failure: Option<u128>,
}

impl Prepared {
    fn view(&self) -> MutexGuard<'_, ClientView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn description(&self) -> Option<Description> {
        self.view().description.as_ref().map(|(description, _)| description.clone())
    }

    /// Fails at `Bind` if the last run with these values has failed too late for postgres.js to prepare the statement again.
    pub(super) fn check_bind(&self, sql: &str) -> Result<()> {
        match self.view().late_failure.take_if(|hash| *hash == xxh3_128(sql.as_bytes())) {
            Some(_) => Err(Failure::outdated()),
            None => Ok(()),
        }
    }
}

/// The statements of a node whose runs need wider columns than planning without values finds. The lock guards map operations only.
///
/// All connections share this cache, because behind a pooler the second preparation may arrive on another connection.
pub(super) struct WidenedDescriptions(Mutex<(LruCache<u128, Widened>, usize)>);

#[derive(Clone)]
struct Widened {
    /// The description that planning found. The entry is outdated once planning finds another one.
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
        Self(Mutex::new((LruCache::unbounded(), 0)))
    }

    fn lock(&self) -> MutexGuard<'_, (LruCache<u128, Widened>, usize)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_empty(&self) -> bool {
        self.lock().0.is_empty()
    }

    fn get(&self, key: u128) -> Option<Widened> {
        self.lock().0.get(&key).cloned()
    }

    /// Replaces the entry of `key` by what `widen` makes of the description so far.
    fn widen(&self, key: u128, planned: Description, widen: impl FnOnce(&Description) -> Description) {
        let (entries, bytes) = &mut *self.lock();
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
        *statement.view() = ClientView { description: Some((description.clone(), bytes)), late_failure: None };
        Ok(())
    }

    /// Describes a statement without values. Returns `None` if it has no rows.
    pub(super) async fn describe(&mut self, statement: &Prepared) -> Result<Option<Description>> {
        let Some(planned) = self.planned_description(statement).await? else { return Ok(None) };
        let known = self.widened_entry(statement)?.filter(|known| known.planned == planned);
        Ok(Some(known.map_or(planned, |known| known.widened)))
    }

    /// Returns the description that a portal's rows have to keep to, or `None` if they may have their own.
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
        if statement.description().is_none() && !statement.parameters.is_empty() {
            // A pooler repeats only `Parse` on its other connections, so the client may have a description from one of those.
            // Some statements cannot be planned without their values, and no client has a description of these.
            if let Ok(Some(description)) = self.describe(statement).await {
                self.record_description(statement, &description)?;
            }
        }
        Ok(statement.description())
    }

    /// Widens the columns of a portal that gets a new description, so that this also fits the runs that have failed before.
    pub(super) async fn widen_for_later_runs(&mut self, statement: &Prepared, rows: &mut Rows) -> Result<()> {
        if self.widened_entry(statement)?.is_some()
            && let Ok(Some(description)) = self.describe(statement).await
        {
            rows.send_as(&description.widened(&rows.schema, None), true)?;
        }
        Ok(())
    }

    /// Makes sure that a driver can recover from a run that did not fit its description. `sql` has the run's values.
    pub(super) async fn prepare_recovery(&mut self, statement: &Prepared, sql: &str, rows: Rows) {
        // PostgreSQL fails at `Bind`, and postgres.js prepares a statement again only then.
        if !self.writer.retract() {
            statement.view().late_failure = Some(xxh3_128(sql.as_bytes()));
        }
        let (schema, too_narrow) = rows.into_mismatch();
        // Without parameters, the next description is planned as the run was.
        if !statement.parameters.is_empty()
            && let Ok(Some(planned)) = self.planned_description(statement).await
            && let Ok(key) = self.widened_key(statement)
        {
            self.registration.port.widened.widen(key, planned, |known| known.widened(&schema, too_narrow.as_ref()));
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

    /// Hashes a statement with all that decides which tables it reads. No caller sees the names of columns in another's entry.
    fn widened_key(&mut self, statement: &Prepared) -> Result<u128> {
        let caller = self.session.caller(&self.registration.port.access)?;
        let roles: Vec<&str> = caller.role_names().collect();
        let key = (caller.name(), roles, caller.plan_context()?, &statement.parameters, xxh3_128(statement.text.as_bytes()));
        Ok(xxh3_128(format!("{key:?}").as_bytes()))
    }
}
