//! The door of this module: [`Sql`], which prepares statements and admits them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arrow::datatypes::{Schema, SchemaRef};
use datafusion::execution::runtime_env::RuntimeEnv;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use http::{Request, Response};
use tokio::runtime::Handle as IoHandle;
use tokio::sync::{Semaphore, SemaphorePermit};
use uuid::Uuid;

use super::catalog::StatementSchema;
use super::error::from_datafusion;
use super::external_catalogs::ExternalCatalogs;
use super::handle::Handle;
use super::local::LocalCache;
use super::plan::{PlanCache, StatementRequest};
use super::runtime::SqlRuntime;
use super::stages::Stages;
use super::state::SessionStates;
use super::statement_registry::StatementRegistry;
use super::turns::{Turn, Turns};
use super::{CATALOG, SCHEMA, SqlConfig, memory};
use crate::access::Caller;
use crate::catalog::{restart_on_change, sql_schema};
use crate::engine::Engine;
use crate::table::TableRegistry;
use crate::telemetry::meter::ScanMeter;

/// Answers SQL from an [`Engine`].
pub struct Sql {
    pub(super) engine: Arc<Engine>,
    pub(super) tables: Arc<TableRegistry>,
    pub(super) states: SessionStates,
    pub(super) plans: PlanCache,
    runtime_env: Arc<RuntimeEnv>,
    /// None where there is one node.
    pub(super) stages: Option<Stages>,
    io: IoHandle,
    pub(super) runtime: SqlRuntime,
    pub(super) running: Arc<StatementRegistry>,
    /// A turn for each statement that may run; the others wait.
    statements: Arc<Turns>,
    /// And a permit for each that may be planned only.
    planning: Semaphore,
    config: SqlConfig,
}

/// A statement that was looked at, and not run.
#[derive(Clone, Debug)]
pub struct PreparedStatement {
    /// Answers the statement on any server.
    pub handle: Handle,
    /// Of the answer; of no fields for statements that answer nothing.
    pub schema: SchemaRef,
    /// One field a parameter, in order; of type Null where the statement leaves the type open.
    pub parameters: SchemaRef,
}

impl std::fmt::Debug for Sql {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sql").field("tables", &self.tables).finish_non_exhaustive()
    }
}

impl Sql {
    /// SQL over an engine. Reading goes on at `io`. Makes no request.
    pub fn new(config: SqlConfig, engine: Arc<Engine>, io: IoHandle) -> Result<Arc<Self>> {
        let runtime_env = memory::runtime_env(&config)?;
        let states = SessionStates::new(&config, &runtime_env)?;
        let stages = config.one_node_bytes.map(|min_bytes| {
            let share = config.memory_bytes as usize / config.statements;
            Stages::new(Arc::clone(&engine), states.base(), Arc::clone(&runtime_env), io.clone(), min_bytes, share)
        });
        let tables = Arc::clone(engine.catalog().tables().names());
        tables.configure(config.tables.clone());
        Ok(Arc::new(Self {
            engine,
            tables,
            states,
            plans: PlanCache::default(),
            runtime_env,
            stages,
            io,
            runtime: SqlRuntime::new()?,
            running: Arc::default(),
            statements: Turns::new(config.statements),
            planning: Semaphore::new(config.statements),
            config,
        }))
    }

    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Restores the created tables from the data directory, and stores all later changes there.
    pub(crate) async fn keep_tables_in(&self, directory: &Path) -> Result<()> {
        self.tables.keep_in(directory).await
    }

    /// Replaces the tables of `[tables]`. Requests that have resolved their names are not affected. Returns whether the tables changed.
    pub(crate) fn set_configured_tables(&self, tables: BTreeMap<String, String>) -> bool {
        let count = tables.len();
        let is_changed = self.tables.configure(tables);
        if is_changed {
            self.engine.catalog().invalidate_plans();
            tracing::info!(tables = count, "the configured tables have changed");
        }
        is_changed
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.config.timeout
    }

    /// Bytes that running statements hold beyond the cache.
    pub fn memory_used(&self) -> usize {
        self.runtime_env.memory_pool.reserved()
    }

    /// Names of the tables that the caller may read, ascending.
    pub fn table_names(&self, caller: &Caller) -> Vec<String> {
        self.tables.names(caller)
    }

    /// The same, and what they stand for: a URL, or the text of a definition with declared columns.
    pub fn table_urls(&self, caller: &Caller) -> BTreeMap<String, String> {
        let url = |name: String| self.tables.get(&name, caller).map(|table| (name, table.text));
        self.table_names(caller).into_iter().filter_map(url).collect()
    }

    pub async fn table_schema(&self, name: &str, caller: &Caller) -> Result<SchemaRef> {
        self.table_schema_in(CATALOG, SCHEMA, name, caller).await
    }

    /// The columns of a table of any catalog.
    pub(crate) async fn table_schema_in(&self, catalog: &str, schema: &str, name: &str, caller: &Caller) -> Result<SchemaRef> {
        let table = self.names(&Handle::default(), None, caller, &Arc::default()).table(catalog, schema, name).await;
        let table = table.map_err(|e| from_datafusion(&e))?;
        let table = table.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("no table {name:?}")))?;
        Ok(Arc::new(sql_schema(&datafusion::catalog::TableProvider::schema(&*table))))
    }

    /// The server's Iceberg REST and Glue catalogs, as the caller sees them.
    pub(crate) fn external_catalogs(&self, caller: &Caller) -> ExternalCatalogs {
        ExternalCatalogs::new(Arc::clone(&self.engine), caller.clone(), self.io.clone())
    }

    /// Looks whether this node is where it tells the others.
    pub(crate) async fn check_location(&self) {
        if let Some(stages) = &self.stages {
            stages.check_location().await;
        }
    }

    /// Answers what another node asks for a statement of its own.
    pub(crate) async fn answer_node<B>(&self, request: Request<B>, caller: &Caller) -> Result<Response<tonic::body::Body>>
    where
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<tower::BoxError>,
    {
        let none = || Error::new(ErrorKind::Unsupported, "this server is of no cluster");
        let stages = self.stages.as_ref().ok_or_else(none)?;
        stages.check(&request, caller)?;
        // Operators begin in it, and go on where it runs.
        self.runtime.spawn(stages.answer(request)).await.map_err(|_| panicked())
    }

    /// Plans a statement. Parameters need not be bound, unless it is `to_run`: then its handle is that of a flight, with an id. What planning
    /// takes is counted by `meter`.
    pub async fn prepare(
        self: &Arc<Self>,
        mut handle: Handle,
        to_run: bool,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        // A name that was configured since the statement was prepared hides the created table that its handle carries.
        handle.tables.retain(|name, _| !self.tables.is_configured(name));
        let (sql, caller, meter) = (Arc::clone(self), caller.clone(), Arc::clone(meter));
        let prepared = self.runtime.spawn(async move {
            let id = if to_run { Uuid::new_v4().into_bytes().to_vec() } else { Vec::new() };
            let query = match sql.read(&handle, &meter)? {
                StatementRequest::Query(query) => query,
                StatementRequest::Change(change) => {
                    sql.check(&change, &caller)?;
                    let empty = Arc::new(Schema::empty());
                    return Ok(PreparedStatement {
                        handle: Handle { id, ..handle },
                        schema: Arc::clone(&empty),
                        parameters: empty,
                    });
                }
            };
            let _permit = sql.soon(sql.planning.acquire(), "are planned").await?;
            let mut planning = (&sql, &handle, &query, &caller, &meter);
            let planned = restart_on_change(
                &mut planning,
                |(sql, handle, query, caller, meter)| sql.plan(handle, query, caller, meter).boxed(),
                |_| true,
            );
            let planned = planned.await?;
            if to_run {
                planned.analysed.check_bound()?;
            }
            let handle = Handle { tables: planned.names.created(), id, ..handle };
            Ok(PreparedStatement { handle, schema: planned.schema(), parameters: Arc::clone(&planned.analysed.parameters) })
        });
        prepared.await.unwrap_or_else(|_| Err(panicked()))
    }

    /// A permit to plan a statement that has no turn, if one is free.
    pub(super) fn try_to_plan(&self) -> Option<SemaphorePermit<'_>> {
        self.planning.try_acquire().ok()
    }

    /// Waits until a caller's statement may run: whoever has fewer running comes first.
    pub(super) async fn turn(&self, caller: &Caller) -> Result<Turn> {
        // Where nobody is asked who they are, a host stands for its users.
        let host = caller.address().rsplit_once(':').map_or("", |(host, _)| host);
        let user = format!("{}@{host}", caller.name());
        self.soon(self.statements.next(if self.config.is_open { &user } else { caller.name() }), "run").await
    }

    async fn soon<T>(&self, turn: impl Future<Output = T>, what: &str) -> Result<T> {
        let SqlConfig { statements, wait, .. } = self.config;
        let message = || format!("{statements} statements {what} already, and none ended within {wait:?}: try again later");
        tokio::time::timeout(wait, turn).await.map_err(|_| Error::new(ErrorKind::ResourceExhausted, message()))
    }

    pub(super) fn names(&self, handle: &Handle, limit: Option<u64>, caller: &Caller, meter: &Arc<ScanMeter>) -> StatementSchema {
        let cache = LocalCache::new(Arc::clone(&self.engine), caller.clone(), self.io.clone(), Arc::clone(meter));
        StatementSchema::new(
            cache.with_limit(limit),
            Arc::clone(&self.tables),
            self.external_catalogs(caller),
            handle.tables.clone(),
        )
    }
}

pub(super) fn panicked() -> Error {
    Error::internal("the statement panicked; the server's log says why")
}
