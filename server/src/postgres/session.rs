//! A connection's caller, settings and transaction.
//!
//! A transaction scopes settings, cursors and, under `REPEATABLE READ`, snapshots. Writes are rejected in an explicit
//! transaction. Outside of one, the statements up to the next `ReadyForQuery` form an implicit transaction. Writes are allowed
//! there but cannot be undone, and a later error or `ROLLBACK` tells the client so.

use std::sync::Arc;
use std::time::SystemTime;

use flightcache_base::caller::{PostgresSession, Session as CallerSession, StartTimes, Transactions};
use flightcache_postgres::split_names;
use flightcache_statements::settings::{ISOLATION, READ_ONLY, REPEATABLE_READ, SEARCH_PATH};
use flightcache_statements::{Assignment, CATALOG, SCHEMA, Snapshots};
use pgwire::messages::response::TransactionStatus;

use super::PostgresPort;
use super::failure::{Failure, NOT_SUPPORTED, Result, refuse_if};
use super::settings::Settings;
use crate::access::{Access, Caller};
use crate::flight::RequestBytes;

pub(super) struct Session {
    caller: Caller,
    database: String,
    pub(super) settings: Settings,
    /// The settings at the start of the transaction, which a rollback restores.
    before: Settings,
    /// The cached session that statements see, and the settings from which it was built.
    shown: Option<(Arc<CallerSession>, Settings)>,
    transactions: Arc<Transactions>,
    pub(super) status: TransactionStatus,
    savepoints: Vec<(String, Settings, RequestBytes)>,
    /// Whether the implicit transaction has written data or changed the catalog.
    has_changed: bool,
    /// Whether the transaction has run a query, after which its isolation level cannot change.
    has_read: bool,
    pub(super) snapshots: Option<Snapshots>,
    /// When the latest message arrived that plans or runs a statement.
    received_at: SystemTime,
    /// When the first message that plans or runs a statement arrived in this transaction.
    began_at: Option<SystemTime>,
}

impl Session {
    pub(super) fn new(caller: Caller, database: String, settings: Settings) -> Self {
        Self {
            caller,
            database,
            before: settings.clone(),
            settings,
            shown: None,
            transactions: Arc::default(),
            status: TransactionStatus::Idle,
            savepoints: Vec::new(),
            has_changed: false,
            has_read: false,
            snapshots: None,
            received_at: SystemTime::now(),
            began_at: None,
        }
    }

    /// Notes the arrival of a message that plans or runs statements. It begins an implicit transaction, if there is none.
    pub(super) fn receive(&mut self) {
        self.received_at = SystemTime::now();
        self.start_times();
    }

    /// Returns the start times of the transaction and the statement. As in `PostgreSQL`, a transaction that follows a `COMMIT` in
    /// the same message starts at that message's time.
    fn start_times(&mut self) -> StartTimes {
        StartTimes { transaction: *self.began_at.get_or_insert(self.received_at), statement: self.received_at }
    }

    /// Returns the caller for a query, with the transaction's snapshots. `is_planning` is true if the query is only planned and
    /// not run.
    pub(super) fn reader(&mut self, port: &PostgresPort, is_planning: bool) -> Result<Caller> {
        let caller = self.caller(&port.access)?;
        self.has_read |= !is_planning;
        if !is_planning && self.snapshots.is_none() && self.settings.get(ISOLATION) == REPEATABLE_READ {
            self.snapshots = Some(port.sql.snapshots());
        }
        Ok(match &self.snapshots {
            Some(snapshots) => snapshots.give_to(caller, is_planning),
            None => caller,
        })
    }

    /// Returns the caller with its current rights and session, marked as read-only.
    pub(super) fn caller(&mut self, access: &Access) -> Result<Caller> {
        let caller = access.renew(&self.caller).map_err(|error| Failure::from(error).fatal())?;
        let unchanged = self.shown.take().filter(|(_, settings)| *settings == self.settings);
        let session = unchanged.map_or_else(|| self.for_statements(), |(session, _)| Ok(session))?;
        self.shown = Some((Arc::clone(&session), self.settings.clone()));
        let session = session.started_at(self.start_times());
        let caller = caller.on(&self.transactions).in_session(session);
        caller.transaction().set_read_only(true);
        Ok(caller)
    }

    fn for_statements(&self) -> Result<Arc<CallerSession>> {
        let session = PostgresSession {
            database: self.database.clone(),
            search_path: self.search_path(),
            settings: self.settings.all(),
            ..PostgresSession::default()
        };
        Ok(CallerSession::of_postgres(self.settings.zone()?, session))
    }

    /// Returns a caller that may write. Fails if the connection's transaction or settings do not allow writes.
    pub(super) fn writer(&mut self, access: &Access) -> Result<Caller> {
        let refusal = if self.status != TransactionStatus::Idle {
            "a change is refused inside a transaction, as ROLLBACK could not undo it: turn on autocommit"
        } else if self.settings.get(READ_ONLY) == "on" {
            "a change is refused in a read-only transaction"
        } else if self.database != CATALOG || !self.search_path().iter().any(|schema| schema == SCHEMA) {
            "changes are made in the schema public of the database flightcache only"
        } else {
            let caller = self.caller(access)?;
            caller.transaction().set_read_only(false);
            return Ok(caller);
        };
        Err(Failure::new("25006", refusal))
    }

    /// Returns the schemas of `search_path`. It omits `pg_catalog`, which is always searched first, and `$user` and `pg_temp`,
    /// which do not exist.
    fn search_path(&self) -> Vec<String> {
        let mut schemas = split_names(self.settings.get(SEARCH_PATH), ',');
        schemas.retain(|schema| !["", "$user", "pg_catalog", "pg_temp"].contains(&schema.as_str()));
        schemas
    }

    pub(super) fn record_change(&mut self) {
        self.has_changed = true;
        // Discard the transaction's table snapshots, so that later queries see this write.
        self.snapshots = None;
    }

    pub(super) fn set(&mut self, Assignment { name, value, is_local }: Assignment) -> Result<()> {
        let mut settings = self.settings.clone();
        settings.set(&name, value.as_deref(), is_local)?;
        let changes_level = name.eq_ignore_ascii_case(ISOLATION) && settings.get(ISOLATION) != self.settings.get(ISOLATION);
        let is_late = changes_level && (self.has_read || !self.savepoints.is_empty());
        refuse_if(is_late, "25001", "SET TRANSACTION ISOLATION LEVEL must be called before any query or savepoint")?;
        self.settings = settings;
        Ok(())
    }

    /// Applies a statement's calls of `set_config`.
    pub(super) fn apply_requests(&mut self) -> Result<()> {
        self.take_requests()
            .into_iter()
            .try_for_each(|(name, value, is_local)| self.set(Assignment { name, value: Some(value), is_local }))
    }

    fn take_requests(&self) -> Vec<(String, String, bool)> {
        let session = self.shown.as_ref().and_then(|(session, _)| session.postgres());
        session.map_or_default(|session| std::mem::take(&mut *session.requests.lock()))
    }

    /// Aborts the transaction after an error. If earlier writes remain in effect, it adds that to the error's message.
    pub(super) fn fail(&mut self, failure: &mut Failure) {
        self.take_requests();
        if std::mem::take(&mut self.has_changed) {
            failure.message.push_str(". The changes that were sent together with this statement, before it, stay");
        }
        if self.status == TransactionStatus::Idle {
            self.settings = self.before.clone();
        } else {
            self.status = TransactionStatus::Error;
        }
    }

    /// Begins an explicit transaction, unless one of `modes` is rejected. Unspecified modes take their current defaults.
    pub(super) fn begin(&mut self, modes: Vec<Assignment>) -> Result<()> {
        self.settings.modes().into_iter().chain(modes).try_for_each(|mode| self.set(mode))?;
        self.start_times();
        self.status = TransactionStatus::Transaction;
        Ok(())
    }

    /// Ends the implicit or explicit transaction. A rollback fails if there was a write, which it cannot undo.
    pub(super) fn end(&mut self, is_commit: bool) -> Result<()> {
        if !is_commit {
            self.settings = self.before.clone();
        }
        self.settings.end_transaction();
        self.before = self.settings.clone();
        self.status = TransactionStatus::Idle;
        self.savepoints.clear();
        self.has_read = false;
        self.began_at = None;
        self.snapshots = None;
        let cannot_undo = std::mem::take(&mut self.has_changed) && !is_commit;
        refuse_if(cannot_undo, NOT_SUPPORTED, "ROLLBACK has undone nothing: the changes before it took effect at once")
    }

    pub(super) fn check_in_transaction(&self, statement: &str) -> Result<()> {
        let is_idle = self.status == TransactionStatus::Idle;
        refuse_if(is_idle, "25P01", format_args!("{statement} can only be used in transaction blocks"))
    }

    pub(super) fn save(&mut self, name: String, bytes: RequestBytes) -> Result<()> {
        self.check_in_transaction("SAVEPOINT")?;
        bytes.grow(size_of::<(String, Settings, RequestBytes)>() + name.len() + self.settings.bytes())?;
        self.savepoints.push((name, self.settings.clone(), bytes));
        Ok(())
    }

    /// Rolls back to or releases the latest savepoint called `name`. Both remove all later savepoints, and a release also removes
    /// this one.
    pub(super) fn leave(&mut self, name: &str, is_rollback: bool) -> Result<()> {
        self.check_in_transaction(if is_rollback { "ROLLBACK TO SAVEPOINT" } else { "RELEASE SAVEPOINT" })?;
        let at = self.savepoints.iter().rposition(|(known, ..)| known == name);
        let at = at.ok_or_else(|| Failure::new("3B001", format!("savepoint \"{name:.100}\" does not exist")))?;
        if is_rollback {
            self.settings = self.savepoints[at].1.clone();
            self.status = TransactionStatus::Transaction;
        }
        self.savepoints.truncate(at + usize::from(is_rollback));
        Ok(())
    }
}
