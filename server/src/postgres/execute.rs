//! Runs the command of a portal.

use std::sync::Arc;

use flightcache_statements::settings::interval_style;
use flightcache_statements::{Assignment, Handle, SessionStatement, Snapshots};
use pgwire::messages::data::NoData;
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::{CommandComplete, EmptyQueryResponse, TransactionStatus};

use super::command::Command;
use super::connection::{Connection, ENTRY_BYTES};
use super::description::Description;
use super::failure::{CANCELLED, Failure, LIMIT_EXCEEDED, Result, refuse_if};
use super::prepared::Prepared;
use super::rows::{self, Formats, Rows};
use crate::access::Caller;
use crate::flight::RequestBytes;
use crate::request::Response;

/// Maximum number of portals and cursors per connection.
const MAX_PORTALS: usize = 1_000;

/// A statement with bound parameter values, and the state of its execution.
pub(super) struct Portal {
    /// The statement's text as the client sent it, which is used for logging.
    text: Arc<str>,
    command: Command,
    pub(super) formats: Formats,
    /// The prepared statement from which `Bind` created this portal. It is `None` for simple queries and cursors.
    pub(super) statement: Option<Prepared>,
    /// The result rows, or `None` until the query has started.
    rows: Option<Rows>,
    /// Whether this is a `WITH HOLD` cursor, which stays open after its transaction commits.
    is_held: bool,
    /// The transaction's table snapshots. A held cursor keeps them, because its query may have to restart after the transaction
    /// ends.
    snapshots: Option<Snapshots>,
    /// Whether the transaction that created this portal is still open.
    is_new: bool,
    /// Number of rows that a suspended `FETCH` has yet to send. The `FETCH` and the cursor that it reads hold the same `Arc`,
    /// so comparing the pointers shows whether the cursor has moved on since.
    unsent: Option<Arc<u64>>,
    _bytes: RequestBytes,
}

impl Portal {
    pub(super) fn new(text: Arc<str>, command: Command, bytes: RequestBytes) -> Self {
        Self {
            text,
            command,
            formats: Formats::default(),
            statement: None,
            rows: None,
            is_held: false,
            snapshots: None,
            is_new: true,
            unsent: None,
            _bytes: bytes,
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn is_running(&self) -> bool {
        self.rows.as_ref().is_some_and(Rows::is_running)
    }

    pub(super) fn time_out(&mut self) {
        self.rows.iter_mut().for_each(Rows::time_out);
    }
}

fn no_cursor(name: &str) -> Failure {
    Failure::new("34000", format!("cursor \"{name:.100}\" does not exist"))
}

impl Connection {
    pub(super) fn take_portal(&mut self, name: &str) -> Result<Portal> {
        self.portals.remove(name).ok_or_else(|| no_cursor(name))
    }

    pub(super) fn add_portal(&mut self, name: String, portal: Portal) -> Result<()> {
        refuse_if(self.portals.contains_key(&name), "42P03", format_args!("cursor \"{name:.100}\" already exists"))?;
        let message = format_args!("a connection may have {MAX_PORTALS} portals and cursors: close some");
        refuse_if(self.portals.len() >= MAX_PORTALS, LIMIT_EXCEEDED, message)?;
        self.portals.insert(name, portal);
        Ok(())
    }

    pub(super) fn end_transaction(&mut self, is_commit: bool) -> Result<()> {
        self.portals.retain(|_, portal| portal.is_held && (!std::mem::take(&mut portal.is_new) || is_commit));
        self.stop_timing_transaction();
        self.session.end(is_commit)
    }

    pub(super) fn check_not_failed(&self, command: &Command) -> Result<()> {
        let is_allowed =
            matches!(command, Command::Session(SessionStatement::End { .. } | SessionStatement::RollbackTo(_)) | Command::Empty);
        let message = "current transaction is aborted, commands ignored until end of transaction block";
        refuse_if(self.session.status == TransactionStatus::Error && !is_allowed, "25P02", message)
    }

    /// Returns the result columns of `SHOW` or `FETCH`, which need no planning. Returns `None` for other commands.
    pub(super) fn local_description(&self, command: &Command) -> Result<Option<Description>> {
        Ok(match command {
            Command::Show(name) => Some(self.show(name.as_deref())?.description),
            Command::Fetch { name, is_move: false, .. } => {
                self.portals.get(name).and_then(|cursor| Some(cursor.rows.as_ref()?.description.clone()))
            }
            _ => None,
        })
    }

    fn show(&self, name: Option<&str>) -> Result<Rows> {
        let settings = &self.session.settings;
        if let Some(name) = name {
            let (own, value) = settings.find(name)?;
            return Rows::of_texts(vec![(if own.eq_ignore_ascii_case(name) { own } else { name }, vec![value])]);
        }
        let all = settings.all();
        let (names, values) = all.iter().map(|(name, value)| (name.as_str(), value.as_str())).unzip();
        Rows::of_texts(vec![("name", names), ("setting", values), ("description", vec![""; all.len()])])
    }

    /// Starts tracking a new request for one statement. `text` is the SQL text to show in logs.
    pub(super) fn response(&self, caller: Caller, text: &str) -> Response {
        Response::new(self.registration.port.requests.begin(caller, Some(&http::HeaderMap::new())), "postgres", text)
    }

    async fn start_query(&mut self, sql: &str, text: &str) -> Result<Rows> {
        let caller = self.session.reader(&self.registration.port, false)?;
        let response = self.response(caller.clone(), text).start(Handle::of(sql)).await?;
        Rows::new(response, caller.time_zone()?.as_deref().unwrap_or("UTC"), interval_style(&caller))
    }

    /// Starts a portal that returns rows, unless it is already running. `is_describing` is true if the client is about to receive
    /// its description.
    async fn start(&mut self, portal: &mut Portal, is_describing: bool) -> Result<()> {
        self.check_not_failed(&portal.command)?;
        match (&portal.rows, &portal.command, &portal.statement) {
            (None, Command::Query(sql), Some(statement)) => {
                let required = self.required_description(statement, is_describing).await?;
                let rows = portal.rows.insert(self.start_query(sql, &portal.text).await?);
                if let Some(required) = required {
                    rows.send_as(&required, !statement.parameters.is_empty())?;
                    rows.hold_converted_rows(RequestBytes::new(&self.budget));
                    return Ok(());
                }
                // `Bind` gave one format for each column of the previous description, so the column count must not change.
                let format_count = portal.formats.0.len();
                if format_count > 1 && format_count != rows.description.columns().len() && statement.description().is_some() {
                    return Err(Failure::outdated());
                }
            }
            (None, Command::Query(sql), None) => portal.rows = Some(self.start_query(sql, &portal.text).await?),
            (None, Command::Show(name), _) => portal.rows = Some(self.show(name.as_deref())?),
            _ => {}
        }
        Ok(())
    }

    /// Returns `outcome`. If it is an error because the result did not match the client's `RowDescription`, this first prepares
    /// for the client's retry.
    fn with_recovery<T>(&mut self, portal: &mut Portal, mut outcome: Result<T>) -> Result<T> {
        if let Err(failure @ Failure { is_outdated: true, .. }) = &mut outcome {
            if let (Command::Query(sql), Some(statement), Some(rows)) = (&portal.command, &portal.statement, portal.rows.take()) {
                // Do not invite a retry once the client has rows. postgres.js would append the second run's rows to them.
                failure.is_outdated = !rows.has_written || self.writer.can_retract();
                self.prepare_recovery(statement, sql);
            } else {
                self.writer.retract();
            }
        }
        outcome
    }

    /// Handles `Describe` for a portal. It starts the query, so that `Execute` does not have to plan it again.
    pub(super) async fn describe_portal(&mut self, name: String) -> Result<()> {
        let mut portal = self.take_portal(&name)?;
        let timeout = self.session.settings.timeout();
        let started = within(timeout, self.start(&mut portal, true)).await;
        self.with_recovery(&mut portal, started)?;
        let description = portal.rows.as_ref().map(|rows| rows.description.clone());
        if let Some(description) = description.or(self.local_description(&portal.command)?) {
            if let Some(statement) = &portal.statement {
                self.record_description(statement, &description)?;
            }
            rows::describe(&description, &portal.formats, &mut self.writer)?;
        } else {
            self.writer.send(&NoData::new())?;
        }
        self.portals.insert(name, portal);
        Ok(())
    }

    /// Executes a portal, and sends up to `limit` rows and the completion message. A simple query also gets a `RowDescription`.
    pub(super) async fn execute(&mut self, portal: &mut Portal, limit: Option<u64>, is_simple: bool) -> Result<()> {
        self.writer.shows_warnings = self.session.settings.shows_warnings();
        let timeout = self.session.settings.timeout();
        let outcome = within(timeout, self.run(portal, limit, is_simple)).await;
        match self.with_recovery(portal, outcome)? {
            Some(tag) if tag.is_empty() => self.writer.send(&EmptyQueryResponse::new()),
            Some(tag) => self.writer.send(&CommandComplete::new(tag)),
            None => self.writer.send(&PortalSuspended::new()),
        }
    }

    /// Runs a portal's command. Returns its `CommandComplete` tag, or `None` if the portal is suspended at `limit`.
    async fn run(&mut self, portal: &mut Portal, limit: Option<u64>, is_simple: bool) -> Result<Option<String>> {
        self.start(portal, false).await?;
        if let Some(rows) = &mut portal.rows {
            if is_simple {
                rows::describe(&rows.description, &portal.formats, &mut self.writer)?;
            }
            let count = rows.send(limit.unwrap_or(u64::MAX), &portal.formats, &mut self.writer).await?;
            self.session.apply_requests()?;
            let tag = if matches!(portal.command, Command::Show(_)) { "SHOW".to_owned() } else { format!("SELECT {count}") };
            return Ok((Some(count) != limit).then_some(tag));
        }
        // Take the command, so that executing the portal again does not repeat it.
        let tag = match std::mem::replace(&mut portal.command, Command::Empty) {
            Command::Change(sql, tag) => {
                let caller = self.session.writer(&self.registration.port.access)?;
                let mut response = self.response(caller, &portal.text).start(Handle::of(sql)).await?;
                while response.next().await?.is_some() {}
                self.session.record_change();
                rows::warn(&response, &mut 0, &mut self.writer)?;
                tag.replace("{}", &response.rows().to_string())
            }
            Command::Refresh(sql) => {
                let caller = self.session.caller(&self.registration.port.access)?;
                let mut response = self.response(caller, &portal.text).start(Handle::of(sql)).await?;
                while response.next().await?.is_some() {}
                "REFRESH TABLE".to_owned()
            }
            Command::Copy(sql, format) => {
                format!("COPY {}", self.start_query(&sql, &portal.text).await?.copy(format, &mut self.writer).await?)
            }
            Command::Declare { name, query, is_binary, is_held } => {
                if !is_held {
                    self.session.check_in_transaction("DECLARE CURSOR")?;
                }
                let bytes = RequestBytes::new(&self.budget);
                bytes.grow(ENTRY_BYTES + name.len() + portal.text.len() + query.len())?;
                let mut cursor = Portal::new(Arc::clone(&portal.text), Command::Query(query), bytes);
                cursor.formats = Formats(vec![is_binary.into()]);
                cursor.is_held = is_held;
                self.start(&mut cursor, false).await?;
                cursor.snapshots.clone_from(&self.session.snapshots);
                self.add_portal(name, cursor)?;
                "DECLARE CURSOR".to_owned()
            }
            Command::Fetch { name, count, is_move } => {
                // The cursor may have been redeclared with other columns since this `FETCH` was prepared.
                if let Some(described) = portal.statement.as_ref().and_then(Prepared::description)
                    && let Some(rows) = self.portals.get(&name).and_then(|cursor| cursor.rows.as_ref())
                    && !described.has_same_types(&rows.description)
                {
                    return Err(Failure::outdated());
                }
                let mut cursor = self.take_portal(&name)?;
                let count = self.fetch(portal, &mut cursor, count, limit, is_move, is_simple).await?;
                self.portals.insert(name.clone(), cursor);
                if portal.unsent.is_some() {
                    portal.command = Command::Fetch { name, count: None, is_move };
                    return Ok(None);
                }
                format!("{} {count}", if is_move { "MOVE" } else { "FETCH" })
            }
            command => self.change_connection(command)?.to_owned(),
        };
        Ok(Some(tag))
    }

    /// Sends or skips `count` rows of a cursor, and returns how many there were. The portal is suspended after `limit` rows.
    async fn fetch(
        &mut self,
        portal: &mut Portal,
        cursor: &mut Portal,
        count: Option<u64>,
        limit: Option<u64>,
        is_move: bool,
        is_simple: bool,
    ) -> Result<u64> {
        self.start(cursor, false).await?;
        let rows = cursor.rows.as_mut().ok_or_else(|| Failure::new("55000", "the cursor's statement returns no rows"))?;
        let count = match (portal.unsent.take(), cursor.unsent.take()) {
            (Some(own), Some(last)) if Arc::ptr_eq(&own, &last) => *own,
            (Some(_), _) => return Err(Failure::new("55000", "the cursor has moved past the rows of this FETCH")),
            // First skip any rows that the client left unread in its previous `FETCH`. In PostgreSQL, `FETCH 100` advances the
            // cursor by 100 rows even if the client reads only 10.
            (None, abandoned) => {
                rows.skip(abandoned.map_or(0, |unsent| *unsent), &mut self.writer).await?;
                count.unwrap_or(u64::MAX)
            }
        };
        if is_move {
            return rows.skip(count, &mut self.writer).await;
        }
        let formats = if is_simple { &cursor.formats } else { &portal.formats };
        if is_simple {
            rows::describe(&rows.description, formats, &mut self.writer)?;
        }
        let sent = rows.send(count.min(limit.unwrap_or(u64::MAX)), formats, &mut self.writer).await?;
        portal.unsent = (Some(sent) == limit).then(|| Arc::new(count - sent));
        cursor.unsent.clone_from(&portal.unsent);
        Ok(sent)
    }

    fn change_connection(&mut self, command: Command) -> Result<&'static str> {
        Ok(match command {
            Command::Session(statement) => self.change_session(statement)?,
            Command::Close(Some(name)) => self.take_portal(&name).map(|_| "CLOSE CURSOR")?,
            Command::Close(None) => {
                self.portals.clear();
                "CLOSE CURSOR ALL"
            }
            Command::Deallocate(Some(name)) => {
                let missing = || Failure::new("26000", format!("prepared statement \"{name:.100}\" does not exist"));
                self.statements.remove(&name).map(|_| "DEALLOCATE").ok_or_else(missing)?
            }
            Command::Deallocate(None) => {
                self.statements.retain(|name, _| name.is_empty());
                "DEALLOCATE ALL"
            }
            Command::DiscardAll => {
                self.session.settings.reset_all();
                self.statements.retain(|name, _| name.is_empty());
                self.portals.clear();
                "DISCARD ALL"
            }
            Command::Nothing(tag) => tag,
            _ => "",
        })
    }

    fn change_session(&mut self, statement: SessionStatement) -> Result<&'static str> {
        let session = &mut self.session;
        Ok(match statement {
            SessionStatement::Set(assignments) => assignments.into_iter().try_for_each(|set| session.set(set)).map(|()| "SET")?,
            SessionStatement::Reset(Some(name)) => {
                session.set(Assignment { name, value: None, is_local: false }).map(|()| "RESET")?
            }
            SessionStatement::Reset(None) => {
                session.settings.reset_all();
                "RESET"
            }
            SessionStatement::Begin(modes) => {
                if session.status != TransactionStatus::Idle {
                    self.writer.warn("25001", "there is already a transaction in progress")?;
                }
                session.begin(modes).map(|()| "BEGIN")?
            }
            SessionStatement::End { is_commit, is_chained } => {
                if session.status == TransactionStatus::Idle {
                    self.writer.warn("25P01", "there is no transaction in progress")?;
                }
                let is_commit = is_commit && session.status != TransactionStatus::Error;
                let chained = is_chained.then(|| session.settings.modes());
                self.end_transaction(is_commit)?;
                if let Some(modes) = chained {
                    self.session.begin(modes)?;
                }
                if is_commit { "COMMIT" } else { "ROLLBACK" }
            }
            SessionStatement::Savepoint(name) => session.save(name, RequestBytes::new(&self.budget)).map(|()| "SAVEPOINT")?,
            SessionStatement::Release(name) => session.leave(&name, false).map(|()| "RELEASE")?,
            SessionStatement::RollbackTo(name) => session.leave(&name, true).map(|()| "ROLLBACK")?,
        })
    }
}

async fn within<T>(timeout: Option<std::time::Duration>, work: impl Future<Output = Result<T>>) -> Result<T> {
    let Some(timeout) = timeout else { return work.await };
    tokio::time::timeout(timeout, work)
        .await
        .map_err(|_| Failure::new(CANCELLED, "canceling statement due to statement timeout"))?
}
