//! The messages of one connection: simple queries, and the extended protocol's statements and portals.
//!
//! `Bind` inserts each value into the statement's text as a typed constant. A parameter therefore has the same meaning as in
//! `PostgreSQL`, and prunes data like a constant. Logs show the text without the values.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use arrow::datatypes::DataType;
use flightcache_postgres::values::text_of_binary;
use flightcache_postgres::{Scalar, Type};
use flightcache_statements::{Handle, MAX_SQL_BYTES, PreparedStatement, constants};
use futures::FutureExt as _;
use lru::LruCache;
use pgwire::messages::PgWireFrontendMessage as Request;
use pgwire::messages::data::{NoData, ParameterDescription};
use pgwire::messages::extendedquery::{Bind, BindComplete, CloseComplete, Parse, ParseComplete};
use pgwire::messages::response::{EmptyQueryResponse, ReadyForQuery, TransactionStatus};
use pgwire::messages::startup::{Authentication, BackendKeyData, ParameterStatus, SecretKey};
use xxhash_rust::xxh3::xxh3_128;

use super::command::{Command, INSERT_TAG};
use super::execute::Portal;
use super::failure::{CANCELLED, Failure, LIMIT_EXCEEDED, PROTOCOL_VIOLATION, Result, SYNTAX_ERROR, refuse_if};
use super::lifetime::Lifetime;
use super::prepared::{Prepared, SharedView};
use super::rows::{self, Formats};
use super::session::Session;
use super::settings::{REPORTED, Settings};
use super::wire::{Reader, Writer, not_utf8};
use super::{Registration, script};
use crate::flight::{RequestBudget, RequestBytes};

/// Maximum number of prepared statements per connection. Drivers typically keep a few hundred.
const MAX_STATEMENTS: usize = 10_000;
/// Maximum number of unnamed prepared statements for which a connection remembers the result columns after the statement is
/// replaced.
const MAX_UNNAMED_TEXTS: NonZeroUsize = NonZeroUsize::new(64).unwrap();
/// Memory overhead charged for each statement or portal, in addition to its text.
pub(super) const ENTRY_BYTES: usize = 256;
/// The target type with which `Describe` and `Close` refer to a statement. Any other value refers to a portal.
const STATEMENT: u8 = b'S';

pub(super) struct Connection {
    pub(super) registration: Registration,
    pub(super) session: Session,
    pub(super) writer: Writer,
    pub(super) budget: Arc<RequestBudget>,
    pub(super) statements: HashMap<String, Statement>,
    /// The result columns that the client was sent for recent unnamed statements. The key is the hash of the SQL text and the
    /// hash of the parameter types. This is needed for asyncpg, which sends `Describe` only once but `Parse` before each
    /// execution.
    pub(super) unnamed_views: LruCache<(u128, u128), SharedView>,
    /// The name of the portal that the last `Bind` created. It is cleared by any message that does not concern that portal.
    last_bound: Option<String>,
    /// The open portals and cursors, by name. A portal is removed while it runs, so a cancellation or an error drops it.
    pub(super) portals: HashMap<String, Portal>,
    pub(super) lifetime: Lifetime,
    /// The settings as they were last reported to the client in `ParameterStatus` messages.
    reported: Option<Settings>,
}

pub(super) struct Statement {
    prepared: Prepared,
    /// Whether `Describe` failed for this statement. Its name may then be reused, because a client that sent `Parse` and
    /// `Describe` together assumes that both failed.
    has_failed: bool,
    _bytes: RequestBytes,
}

impl Connection {
    pub(super) fn new(registration: Registration, session: Session, writer: Writer, budget: Arc<RequestBudget>) -> Self {
        Self {
            registration,
            session,
            writer,
            budget,
            statements: HashMap::new(),
            unnamed_views: LruCache::sparse(MAX_UNNAMED_TEXTS),
            last_bound: None,
            portals: HashMap::new(),
            lifetime: Lifetime::new(),
            reported: None,
        }
    }

    pub(super) async fn serve(mut self: Box<Self>, mut reader: Reader) {
        let interrupted = self.interrupted();
        let ended = tokio::select! {
            biased;
            failure = interrupted => Err(failure),
            ended = self.converse(&mut reader) => ended,
        };
        if let Err(failure) = ended {
            tracing::debug!(cause = failure.message, "a connection to the PostgreSQL port ended");
            let Self { writer, .. } = { *self };
            writer.close(&failure).boxed().await;
            reader.linger().boxed().await;
        }
    }

    async fn converse(&mut self, reader: &mut Reader) -> Result<()> {
        let port = Arc::clone(&self.registration.port);
        let open = Arc::clone(&self.registration.open);
        self.writer.send(&Authentication::Ok)?;
        self.writer.send(&BackendKeyData::new(open.process_id, SecretKey::I32(open.secret)))?;
        self.ready().await?;
        // After an error, the extended protocol ignores all messages until `Sync`.
        let mut is_skipping = false;
        let mut is_idle = true;
        loop {
            let (request, readable) = tokio::select! {
                biased;
                failure = self.idled_out(is_idle) => return Err(failure),
                request = reader.next() => request?,
                () = tokio::time::sleep(port.bounds.reader_timeout), if self.portals.values().any(Portal::is_running) => {
                    self.portals.values_mut().for_each(Portal::time_out);
                    continue;
                }
            };
            is_idle = matches!(request, Request::Sync(_)) || matches!(request, Request::Query(_)) && !is_skipping;
            match request {
                Request::Terminate(_) => return Ok(()),
                Request::Sync(_) => {}
                _ if is_skipping => {}
                request => {
                    let handled = tokio::select! {
                        biased;
                        () = open.cancelled.notified() => Err(Failure::new(CANCELLED, "canceling statement due to user request")),
                        handled = AssertUnwindSafe(self.handle(request, readable).boxed()).catch_unwind() => {
                            handled.unwrap_or_else(|_| Err(Failure::new("XX000", "the connection panicked; the server's log says why").fatal()))
                        }
                        failure = reader.closed() => Err(failure),
                    };
                    if let Err(mut failure) = handled {
                        if failure.is_fatal {
                            return Err(failure);
                        }
                        self.session.fail(&mut failure);
                        self.writer.fail(&failure)?;
                        is_skipping = true;
                    }
                }
            }
            if is_idle {
                is_skipping = false;
                self.ready().await?;
            } else if is_skipping || self.writer.is_full() {
                self.writer.flush().await?;
            }
        }
    }

    /// Ends an implicit transaction, reports changed settings, and sends `ReadyForQuery`.
    async fn ready(&mut self) -> Result<()> {
        if self.session.status == TransactionStatus::Idle {
            self.end_transaction(true)?;
        }
        self.set_idle();
        let settings = &self.session.settings;
        if self.reported.as_ref() != Some(settings) {
            for name in
                REPORTED.into_iter().filter(|name| self.reported.as_ref().is_none_or(|old| old.get(name) != settings.get(name)))
            {
                self.writer.send(&ParameterStatus::new(name.to_owned(), settings.get(name).to_owned()))?;
            }
            self.reported = Some(settings.clone());
        }
        self.writer.send(&ReadyForQuery::new(self.session.status))?;
        self.writer.flush().await?;
        self.writer.release_memory();
        Ok(())
    }

    async fn handle(&mut self, request: Request, readable: Result<()>) -> Result<()> {
        readable?;
        if matches!(
            request,
            Request::Query(_) | Request::Parse(_) | Request::Bind(_) | Request::Describe(_) | Request::Execute(_)
        ) {
            self.session.receive();
        }
        // Find the portal that this message refers to. The response to the last `Bind` may still be buffered, so that an error
        // can replace it. That replacement is allowed only until a message arrives that is not about the bound portal.
        let portal = match &request {
            Request::Describe(target) if target.target_type != STATEMENT => Some(target.name.as_deref().unwrap_or_default()),
            Request::Execute(execute) => Some(execute.name.as_deref().unwrap_or_default()),
            _ => None,
        };
        if portal != self.last_bound.as_deref() {
            self.last_bound = None;
            self.writer.clear_mark();
        }
        match request {
            Request::Query(query) => self.query(&query.query).await,
            Request::Parse(parse) => self.parse(parse).await,
            Request::Bind(bind) => self.bind(bind),
            Request::Describe(target) if target.target_type == STATEMENT => {
                self.describe_statement(&target.name.unwrap_or_default()).await
            }
            Request::Describe(target) => self.describe_portal(target.name.unwrap_or_default()).await,
            Request::Execute(execute) => {
                let name = execute.name.unwrap_or_default();
                let mut portal = self.take_portal(&name)?;
                self.set_active(portal.text());
                self.execute(&mut portal, u64::try_from(execute.max_rows).ok().filter(|rows| *rows > 0), false).await?;
                self.portals.insert(name, portal);
                Ok(())
            }
            Request::Close(target) => {
                let name = target.name.unwrap_or_default();
                if target.target_type == STATEMENT {
                    self.statements.remove(&name);
                } else {
                    self.portals.remove(&name);
                }
                self.writer.send(&CloseComplete::new())
            }
            Request::Flush(_) => self.writer.flush().await,
            // Ignore the copy messages that a client may still send after its `COPY FROM` was rejected.
            _ => Ok(()),
        }
    }

    async fn query(&mut self, text: &str) -> Result<()> {
        self.statements.remove("");
        self.portals.remove("");
        let mut statements = script::statements(text).peekable();
        if statements.peek().is_none() {
            return self.writer.send(&EmptyQueryResponse::new());
        }
        for sql in statements {
            self.set_active(sql);
            let mut portal = Portal::new(sql.into(), Command::parse(sql)?, RequestBytes::new(&self.budget));
            self.execute(&mut portal, None, true).await?;
            if self.writer.is_full() {
                self.writer.flush().await?;
            }
        }
        Ok(())
    }

    async fn parse(&mut self, Parse { name, query, type_oids, .. }: Parse) -> Result<()> {
        self.set_active(&query);
        let name = name.unwrap_or_default();
        if name.is_empty() {
            self.statements.remove("");
        }
        if self.statements.len() >= MAX_STATEMENTS {
            return Err(Failure::new(
                LIMIT_EXCEEDED,
                format!("a connection may have {MAX_STATEMENTS} prepared statements: close some"),
            ));
        }
        let mut statements = script::statements(&query);
        let text = statements.next().unwrap_or_default();
        refuse_if(statements.next().is_some(), SYNTAX_ERROR, "cannot insert multiple commands into a prepared statement")?;
        let stated = type_oids.into_iter().map(|oid| match (oid, Type::of_oid(oid)) {
            // The type OIDs 0 and 705 (`unknown`) both leave the parameter's type unspecified.
            (0 | 705, _) => Ok(None),
            (_, None) => {
                Err(Failure::new("42704", format!("parameters of the type with OID {oid} are not supported: send text")))
            }
            (_, known) => Ok(known),
        });
        let types = script::parameter_types(text, stated.collect::<Result<_>>()?);
        let bytes = RequestBytes::new(&self.budget);
        bytes.grow(ENTRY_BYTES + name.len() + text.len() + size_of_val(&types[..]))?;
        let is_inferred = types.iter().map(Option::is_none).collect();
        let types = self.analyse(text, types).await?;
        let is_taken = self.statements.get(&name).is_some_and(|known| !known.has_failed);
        refuse_if(is_taken, "42P05", format_args!("prepared statement \"{name:.100}\" already exists"))?;
        let view = if name.is_empty() {
            let key = (xxh3_128(text.as_bytes()), xxh3_128(format!("{types:?}").as_bytes()));
            Arc::clone(self.unnamed_views.get_or_insert(key, SharedView::default))
        } else {
            SharedView::default()
        };
        let prepared = Prepared { text: text.into(), parameters: types.into(), is_inferred, view, is_described: false };
        self.statements.insert(name, Statement { prepared, has_failed: false, _bytes: bytes });
        self.writer.send(&ParseComplete::new())
    }

    fn statement(&mut self, name: &str) -> Result<&mut Statement> {
        self.statements
            .get_mut(name)
            .ok_or_else(|| Failure::new("26000", format!("prepared statement \"{name:.100}\" does not exist")))
    }

    /// Parses a statement whose parameters have no values yet, adding the types that `type_of` returns.
    pub(super) fn unbound(&self, text: &str, type_of: impl Fn(usize) -> Option<Type>) -> Result<Command> {
        let typed = |index: usize| {
            let name = format!("${}", index + 1);
            type_of(index).map_or_else(|| name.clone(), |of_type| constants::typed(&name, of_type))
        };
        let command = Command::parse(&script::with_constants(text, MAX_SQL_BYTES, typed).ok_or_else(too_long)?)?;
        self.check_not_failed(&command).map(|()| command)
    }

    /// Plans `sql` without running it: to describe its rows if `to_describe` is true, and otherwise to infer its parameters. Logs
    /// show `text`.
    pub(super) async fn plan(&mut self, sql: String, text: &str, to_describe: bool) -> Result<PreparedStatement> {
        let caller = self.session.reader(&self.registration.port, true)?;
        Ok(self.response(caller, text).plan(Handle::of(sql), to_describe).await?)
    }

    /// Validates a statement, and returns the type of each parameter. An unspecified type is inferred from its context, or
    /// defaults to text.
    async fn analyse(&mut self, text: &str, mut types: Vec<Option<Type>>) -> Result<Vec<Type>> {
        let is_open = types.contains(&None);
        let planned = match self.unbound(text, |index| types[index])? {
            Command::Query(sql) | Command::Declare { query: sql, .. } | Command::Change(sql, INSERT_TAG) => {
                match self.plan(sql, text, false).await {
                    // Ignore this failure, because some statements, such as `generate_series(1, $1)`, can be planned only once
                    // their parameters are bound.
                    Err(failure) if !is_open && !types.is_empty() && !failure.is_of_any_values() => None,
                    planned => Some(planned?),
                }
            }
            // PostgreSQL validates other statements only when they run, so they are planned here only to infer types.
            Command::Change(sql, _) | Command::Copy(sql, _) if is_open => Some(self.plan(sql, text, false).await?),
            _ => None,
        };
        if let Some(planned) = planned {
            for field in planned.parameters.fields() {
                let open = field.name().get(1..).and_then(|number| types.get_mut(number.parse::<usize>().ok()?.checked_sub(1)?));
                // Type inference loses extension types, so treat 16-byte binary values as UUIDs.
                let is_uuid = |data_type: &DataType| *data_type == DataType::FixedSizeBinary(16);
                let has_uuids =
                    is_uuid(field.data_type()) || matches!(field.data_type(), DataType::List(item) if is_uuid(item.data_type()));
                let inferred = Type::of_field(field);
                open.map(|open| open.get_or_insert(if has_uuids { Type { scalar: Scalar::Uuid, ..inferred } } else { inferred }));
            }
        }
        Ok(types.into_iter().map(|known| known.unwrap_or(Scalar::Text.into())).collect())
    }

    async fn describe_statement(&mut self, name: &str) -> Result<()> {
        let statement = self.statement(name)?;
        statement.has_failed = true;
        let prepared = statement.prepared.clone();
        let description = self.describe(&prepared).await?;
        if let Some(description) = &description {
            self.record_description(&prepared, description)?;
        }
        let statement = self.statement(name)?;
        statement.has_failed = false;
        statement.prepared.is_described = true;
        self.writer.send(&ParameterDescription::new(prepared.parameters.iter().copied().map(Type::oid).collect()))?;
        match description {
            Some(description) => rows::describe(&description, &Formats::default(), &mut self.writer),
            None => self.writer.send(&NoData::new()),
        }
    }

    fn bind(&mut self, bind: Bind) -> Result<()> {
        let portal_name = bind.portal_name.unwrap_or_default();
        if portal_name.is_empty() {
            self.portals.remove("");
        }
        let name = bind.statement_name.unwrap_or_default();
        let statement = self.statement(&name)?.prepared.clone();
        let Prepared { text, parameters: types, .. } = &statement;
        self.set_active(text);
        let supplied = bind.parameters.len();
        let message = format_args!("bind message supplies {supplied} parameters, but the statement requires {}", types.len());
        refuse_if(supplied != types.len(), PROTOCOL_VIOLATION, message)?;
        let formats = Formats(bind.parameter_format_codes);
        formats.check(types.len())?;
        let bytes = RequestBytes::new(&self.budget);
        let mut constants = Vec::with_capacity(types.len());
        for (at, (value, of_type)) in bind.parameters.iter().zip(types.iter().copied()).enumerate() {
            let text = match value {
                Some(value) if formats.is_binary(at) => Some(text_of_binary(of_type, value)?),
                value => value.as_ref().map(|text| text.to_vec()),
            };
            let text = text
                .map(|text| String::from_utf8(text).ok().filter(|text| !text.contains('\0')).ok_or_else(not_utf8))
                .transpose()?;
            // The server may have inferred `bigint` for a partition column from only a sample of a large table's files. If the
            // client binds a non-integer value, pass it as an untyped literal, so that the planner can correct the column's
            // type. If the column really is a `bigint`, the statement still fails.
            let is_no_integer = || text.as_deref().is_some_and(|text| text.trim().parse::<i128>().is_err());
            let is_guess = statement.is_inferred[at] && of_type == Scalar::Int8.into() && is_no_integer();
            constants.push(constants::constant(text.as_deref(), if is_guess { Scalar::Text.into() } else { of_type }));
            bytes.grow(constants[at].len())?;
        }
        let sql = script::with_constants(text, MAX_SQL_BYTES, |index| constants[index].clone()).ok_or_else(too_long)?;
        statement.check_bind(&sql)?;
        let mut bytes = bytes;
        bytes.resize(
            ENTRY_BYTES + portal_name.len() + text.len() + sql.len() + size_of_val(&bind.result_column_format_codes[..]),
        )?;
        let mut portal = Portal::new(Arc::clone(text), Command::parse(&sql)?, bytes);
        portal.formats = Formats(bind.result_column_format_codes);
        portal.statement = Some(statement);
        self.add_portal(portal_name.clone(), portal)?;
        self.last_bound = Some(portal_name);
        self.writer.set_mark();
        self.writer.send(&BindComplete::new())
    }
}

fn too_long() -> Failure {
    Failure::new(LIMIT_EXCEEDED, format!("a statement may have {MAX_SQL_BYTES} bytes with its parameters"))
}
