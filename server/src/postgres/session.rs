//! A connection's caller, settings and transaction.
//!
//! A transaction groups settings and cursors, and under `REPEATABLE READ` snapshots. Changes are refused within one.
//! Outside of one, the statements up to the next `ReadyForQuery` form an implicit transaction. Changes are allowed there, and no
//! error or `ROLLBACK` hides that they stay.

use std::sync::{Arc, PoisonError};
use std::time::SystemTime;

use flightcache_base::caller::{PostgresSession, Session as CallerSession, StartTimes, Transactions};
use flightcache_postgres::split_names;
use flightcache_statements::settings::{ISOLATION, READ_ONLY, REPEATABLE_READ, SEARCH_PATH};
use flightcache_statements::{Assignment, CATALOG, SCHEMA, Snapshots};
use pgwire::messages::response::TransactionStatus;

use super::PostgresPort;
use super::failure::{Failure, NOT_SUPPORTED, Result};
use super::settings::Settings;
use crate::access::{Access, Caller};
use crate::flight::RequestBytes;

pub(super) struct Session {
    caller: Caller,
    database: String,
    pub(super) settings: Settings,
    /// As they were when the transaction began.
    before: Settings,
    /// What statements see, and the settings that it was made of.
    shown: Option<(Arc<CallerSession>, Settings)>,
    transactions: Arc<Transactions>,
    pub(super) status: TransactionStatus,
    savepoints: Vec<(String, Settings, RequestBytes)>,
    /// The implicit transaction has made a change.
    has_changed: bool,
    /// The transaction has run a query, so its isolation level is fixed.
    has_read: bool,
    pub(super) snapshots: Option<Snapshots>,
    /// When the latest message arrived that plans or runs a statement.
    received_at: SystemTime,
    /// When the transaction's first such message arrived.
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

    /// A transaction that follows a `COMMIT` within one message has the time of that message, as in `PostgreSQL`.
    fn start_times(&mut self) -> StartTimes {
        StartTimes { transaction: *self.began_at.get_or_insert(self.received_at), statement: self.received_at }
    }

    /// The caller of a query that runs, or else `is_planning` only.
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

    /// The caller with the rights of now. The engine refuses it any change.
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

    /// The caller of a change, if the connection may make one now.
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

    /// `pg_catalog` comes first anyway, and no user has a schema.
    fn search_path(&self) -> Vec<String> {
        let mut schemas = split_names(self.settings.get(SEARCH_PATH), ',');
        schemas.retain(|schema| !["", "$user", "pg_catalog", "pg_temp"].contains(&schema.as_str()));
        schemas
    }

    pub(super) fn record_change(&mut self) {
        self.has_changed = true;
        // The queries that follow have to see the change.
        self.snapshots = None;
    }

    pub(super) fn set(&mut self, Assignment { name, value, is_local }: Assignment) -> Result<()> {
        let mut settings = self.settings.clone();
        settings.set(&name, value.as_deref(), is_local)?;
        let changes_level = name.eq_ignore_ascii_case(ISOLATION) && settings.get(ISOLATION) != self.settings.get(ISOLATION);
        if changes_level && (self.has_read || !self.savepoints.is_empty()) {
            return Err(Failure::new("25001", "SET TRANSACTION ISOLATION LEVEL must be called before any query or savepoint"));
        }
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
        session
            .map(|session| std::mem::take(&mut *session.requests.lock().unwrap_or_else(PoisonError::into_inner)))
            .unwrap_or_default()
    }

    /// Takes an error into account, and adds to it what stays.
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

    /// A mode that is refused begins no transaction. Those that are not given keep the defaults of now.
    pub(super) fn begin(&mut self, modes: Vec<Assignment>) -> Result<()> {
        self.settings.modes().into_iter().chain(modes).try_for_each(|mode| self.set(mode))?;
        self.start_times();
        self.status = TransactionStatus::Transaction;
        Ok(())
    }

    /// Ends the transaction, be it implicit or not. A rollback fails if there is a change that it cannot undo.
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
        if std::mem::take(&mut self.has_changed) && !is_commit {
            return Err(Failure::new(NOT_SUPPORTED, "ROLLBACK has undone nothing: the changes before it took effect at once"));
        }
        Ok(())
    }

    pub(super) fn check_in_transaction(&self, statement: &str) -> Result<()> {
        if self.status == TransactionStatus::Idle {
            return Err(Failure::new("25P01", format!("{statement} can only be used in transaction blocks")));
        }
        Ok(())
    }

    pub(super) fn save(&mut self, name: String, bytes: RequestBytes) -> Result<()> {
        self.check_in_transaction("SAVEPOINT")?;
        bytes.grow(size_of::<(String, Settings, RequestBytes)>() + name.len() + self.settings.bytes())?;
        self.savepoints.push((name, self.settings.clone(), bytes));
        Ok(())
    }

    /// Drops the savepoints after the latest of a name. It returns to that one, or else drops it too.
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
