//! The door of this module: [`Sql`], which prepares statements.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arrow::datatypes::{Schema, SchemaRef};
use datafusion::execution::runtime_env::RuntimeEnv;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_engine::plan::sql_schema;
use flightcache_engine::restart;
use flightcache_proto::cause::Result;
use flightcache_proto::{Error, ErrorKind};
use flightcache_table::{TableRegistry, ViewDefinition};
use futures::FutureExt as _;
use http::{Request, Response};
use tokio::runtime::Handle as IoHandle;
use tokio::time::Instant;
use uuid::Uuid;

use super::arrivals::{Arrivals, Preparing};
use super::catalog::{StatementSchema, by_schema, has_owner};
use super::connection_registry::ConnectionRegistry;
use super::error::from_datafusion;
use super::external_catalogs::ExternalCatalogs;
use super::handle::Handle;
use super::local::LocalCache;
use super::plan::{Opening, PlannedStatement, Query, StatementRequest, may_depend_on_files};
use super::stages::Stages;
use super::state::SessionStates;
use super::statement::Statement;
use super::statement_registry::{StatementRegistry, listed_text};
use super::supervisor::Supervisor;
use super::views::NameResolver;
use super::write::RedeemedTickets;
use super::{CATALOG, SCHEMA, SqlConfig, long_values, memory};

/// Answers SQL from an [`Engine`].
pub struct Sql {
    pub(super) engine: Arc<Engine>,
    pub(super) tables: Arc<TableRegistry>,
    pub(super) states: Arc<SessionStates>,
    runtime_env: Arc<RuntimeEnv>,
    /// None where there is one node.
    pub(super) stages: Option<Stages>,
    pub(super) io: IoHandle,
    pub(super) supervisor: Supervisor,
    pub(super) running: Arc<StatementRegistry>,
    pub(super) connections: Arc<ConnectionRegistry>,
    pub(super) redeemed: RedeemedTickets,
    pub(super) arrivals: Arrivals,
    /// Bytes of the snapshots that all transactions keep.
    pub(super) snapshot_bytes: Arc<AtomicU64>,
    pub(super) config: SqlConfig,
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
    /// Running it writes rows.
    pub is_write: bool,
}

impl std::fmt::Debug for Sql {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sql").field("tables", &self.tables).finish_non_exhaustive()
    }
}

impl Sql {
    /// SQL over an engine. Reading goes on at `io`. Makes no request.
    pub fn new(config: SqlConfig, engine: Arc<Engine>, io: IoHandle) -> flightcache_proto::Result<Arc<Self>> {
        let runtime_env = memory::runtime_env(&config)?;
        let states = Arc::new(SessionStates::new(&config, &runtime_env)?);
        let stages = config.one_node_bytes.map(|min_bytes| {
            let share = config.memory_bytes as usize / config.statements;
            Stages::new(Arc::clone(&engine), states.base(), Arc::clone(&runtime_env), &io, min_bytes, share)
        });
        let tables = Arc::clone(engine.catalog().tables().names());
        tables.configure(config.tables.clone());
        Ok(Arc::new(Self {
            supervisor: Supervisor::new(&config, &engine),
            engine,
            tables,
            states,
            runtime_env,
            stages,
            io,
            running: Arc::default(),
            connections: Arc::default(),
            redeemed: RedeemedTickets::default(),
            arrivals: Arrivals::default(),
            snapshot_bytes: Arc::default(),
            config,
        }))
    }

    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Restores the created tables from the data directory, and stores all later changes there.
    pub async fn keep_tables_in(&self, directory: &Path) -> flightcache_proto::Result<()> {
        self.tables.keep_in(directory).await
    }

    /// Replaces the tables of `[tables]`. Requests that have resolved their names are not affected. Returns whether the tables changed.
    pub fn set_configured_tables(&self, tables: BTreeMap<String, String>) -> bool {
        let count = tables.len();
        let is_changed = self.tables.configure(tables);
        if is_changed {
            self.engine.catalog().invalidate_plans();
            flightcache_base::log!(info, tables = count, "the configured tables have changed");
        }
        is_changed
    }

    pub fn timeout(&self) -> Duration {
        self.config.timeout
    }

    /// Bytes that running statements hold beyond the cache.
    pub fn memory_used(&self) -> usize {
        self.runtime_env.memory_pool.reserved()
    }

    /// Waits until this node knows the datasets that other nodes have acknowledged.
    pub async fn catch_up(&self) {
        self.tables.catch_up().await;
    }

    /// Names of the tables and views that the caller may see, ascending. `etl/orders` is in the schema `etl`.
    pub fn table_names(&self, caller: &Caller) -> Vec<String> {
        self.tables.names(caller)
    }

    /// The tables and views that the caller may see, by schema.
    pub fn tables_by_schema(&self, caller: &Caller) -> BTreeMap<String, BTreeSet<String>> {
        by_schema(self.table_names(caller), &self.tables, caller)
    }

    /// Names of the views that the caller may see.
    pub fn view_names(&self, caller: &Caller) -> BTreeSet<String> {
        self.tables.view_names(caller).into_iter().collect()
    }

    /// The names that scans read, and what they stand for: a URL, or the text of a definition. That of a view with an owner has its name only.
    pub fn table_urls(&self, caller: &Caller) -> BTreeMap<String, String> {
        let url = |name: String| match self.tables.get(&name, caller)?.text {
            // Clients take a name that stands for itself for a catalog's table.
            text if has_owner(&text) => Some((name.clone(), serde_json::json!({"url": name}).to_string())),
            text => (!ViewDefinition::is_view(&text)).then_some((name, text)),
        };
        self.table_names(caller).into_iter().filter_map(url).collect()
    }

    pub async fn table_schema(&self, name: &str, caller: &Caller) -> flightcache_proto::Result<SchemaRef> {
        self.table_schema_in(CATALOG, SCHEMA, name, caller).await
    }

    /// The columns of a view, or of a table of any catalog.
    pub async fn table_schema_in(
        &self,
        catalog: &str,
        schema: &str,
        name: &str,
        caller: &Caller,
    ) -> flightcache_proto::Result<SchemaRef> {
        let meter = Arc::default();
        let resolver = NameResolver::new(Arc::new(self.names(&Handle::default(), caller, &meter)));
        let [catalog, schema, owned] = [catalog, schema, name].map(str::to_owned);
        // A view is planned, like any statement.
        let columns = async move {
            let table = resolver.table(&catalog, &schema, &owned).await.map_err(|e| from_datafusion(&e))?;
            let table = table.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("no table {owned:?}")))?;
            Ok(Arc::new(sql_schema(&datafusion::catalog::TableProvider::schema(&*table))))
        };
        Ok(self.supervise_planning(&Handle::of(format!("DESCRIBE {name}")), caller, &meter, columns.boxed()).await?)
    }

    /// The server's Iceberg REST and Glue catalogs, as the caller sees them.
    pub fn external_catalogs(&self, caller: &Caller) -> ExternalCatalogs {
        ExternalCatalogs::new(Arc::clone(&self.engine), caller.clone(), self.io.clone())
    }

    /// Looks whether this node is where it tells the others.
    pub async fn check_location(&self) {
        if let Some(stages) = &self.stages {
            stages.check_location().await;
        }
    }

    /// Answers what another node asks for a statement of its own.
    pub async fn answer_node<B>(
        &self,
        request: Request<B>,
        caller: &Caller,
    ) -> flightcache_proto::Result<Response<tonic::body::Body>>
    where
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<tower::BoxError>,
    {
        let none = || Error::new(ErrorKind::Unsupported, "this server is of no cluster");
        let stages = self.stages.as_ref().ok_or_else(none)?;
        stages.check(&request, caller)?;
        stages.answer(request).await
    }

    /// Like [`Sql::prepare`], with the cause of an error.
    #[doc(hidden)]
    pub async fn prepare_caused(
        self: &Arc<Self>,
        handle: Handle,
        to_run: bool,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        self.prepare_for(handle, if to_run { Preparing::Flight } else { Preparing::Description }, caller, meter).await
    }

    /// Prepares a statement whose runs check their tables themselves. Its types may be some seconds older than its sources'
    /// freshness allows.
    #[doc(hidden)]
    pub async fn prepare_ahead(
        self: &Arc<Self>,
        handle: Handle,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        self.prepare_for(handle, Preparing::Ahead, caller, meter).await
    }

    async fn prepare_for(
        self: &Arc<Self>,
        handle: Handle,
        preparing: Preparing,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        let prepared = self.prepare_unless_write(handle, preparing, caller, meter).await?;
        if prepared.is_write { self.prepare_write(prepared, preparing, caller, meter).boxed().await } else { Ok(prepared) }
    }

    /// Of a write it only finds out that it is one.
    pub(super) async fn prepare_unless_write(
        self: &Arc<Self>,
        mut handle: Handle,
        preparing: Preparing,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        let arrived_at = Instant::now();
        let to_run = preparing == Preparing::Flight;
        self.catch_up().await;
        // A name that was configured since the statement was prepared hides the created table that its handle carries.
        handle.tables.retain(|name, _| !self.tables.is_configured(name));
        // Each execution reads the views as they are now. The handle supplies only the names that this server has never heard of.
        if handle.tables.values().any(|text| ViewDefinition::is_view(text)) {
            let recorded = self.tables.recorded_names();
            handle.tables.retain(|name, _| !recorded.contains(&name.to_lowercase()));
        }
        handle.partition = None;
        let id = if to_run { Uuid::new_v4().into_bytes().to_vec() } else { Vec::new() };
        let listed = Handle { id: id.clone(), ..Handle::of(listed_text(&handle.sql)) };
        let asker = caller;
        let (sql, caller, meter) = (Arc::clone(self), caller.clone(), Arc::clone(meter));
        let charged = Arc::clone(&meter);
        let prepared = async move {
            handle.sql = long_values::fold(handle.sql);
            let query = match sql.read(&handle, &caller, &meter)? {
                StatementRequest::Query(query) => query,
                StatementRequest::Change(change) => {
                    sql.check(&change, &caller)?;
                    // Clients read the session of a flight at once, but that of its stream only at the end, if at all.
                    if let Statement::Session(statement) = &change
                        && to_run
                        && caller.session().is_some()
                    {
                        statement.set_time_zone(&caller)?;
                    }
                    let empty = Arc::new(Schema::empty());
                    return Ok(PreparedStatement {
                        handle: Handle { id, ..handle },
                        schema: Arc::clone(&empty),
                        parameters: empty,
                        is_write: matches!(change, Statement::Write),
                    });
                }
            };
            let planned = sql.plan_to_prepare(&handle, &query, preparing.earlier_than(arrived_at), &caller, &meter).await?;
            if to_run {
                planned.analysed.check_bound()?;
            }
            let handle = Handle { tables: planned.names.created(), id, ..handle };
            flightcache_guard::exempt(|| sql.arrivals.note(&handle, preparing, arrived_at));
            Ok(PreparedStatement {
                handle,
                schema: planned.schema(),
                parameters: Arc::clone(&planned.analysed.parameters),
                is_write: false,
            })
        };
        self.supervise_planning(&listed, asker, &charged, prepared.boxed()).await
    }

    /// Plans a query on the tables as they were at an `earlier` time if that works, and else as they are now.
    async fn plan_to_prepare(
        &self,
        handle: &Handle,
        query: &Query,
        earlier: Option<Instant>,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PlannedStatement> {
        if let Some(earlier) = earlier {
            match self.plan(handle, query, Opening::since(earlier), caller, meter).boxed().await {
                // A refusal is not cached, so it is as new as can be.
                Err(error) if error.kind == ErrorKind::Denied => return Err(error),
                Err(error) if error.kind == ErrorKind::Changed || may_depend_on_files(&error) => {}
                planned => return planned,
            }
        }
        let mut planning = (self, handle, query, caller, meter);
        let planned = restart::on_change(
            &mut planning,
            |(sql, handle, query, caller, meter)| sql.plan(handle, query, Opening::since(Instant::now()), caller, meter).boxed(),
            |_| true,
        );
        planned.await
    }

    pub(super) fn names(&self, handle: &Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> StatementSchema {
        self.names_since(handle, Instant::now(), caller, meter)
    }

    pub(super) fn names_since(
        &self,
        handle: &Handle,
        arrived_at: Instant,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> StatementSchema {
        let cache = LocalCache::new(Arc::clone(&self.engine), caller.clone(), self.io.clone(), Arc::clone(meter));
        StatementSchema::new(
            cache.since(arrived_at).pinned_to(handle.partition.as_ref().and_then(|partition| partition.pinned.clone())),
            Arc::clone(&self.tables),
            self.external_catalogs(caller),
            self.system(caller),
            Arc::clone(&self.states),
            handle.tables.clone(),
        )
    }
}
