//! [`Sql`], the facade through which the server's protocol handlers use this crate. The facade only delegates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_proto::action::{
    self, DumpPart, HistoryRequest, Sizing, StatementInfo, StatementsRequest, TableInfo, TableRequest, TablesRequest, Usage,
    UsageRequest,
};
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Slot};
use flightcache_table::{History, TableRegistry};
use flightcache_write::TableWriter;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use http::{Request, Response};
use tokio::runtime::Handle as IoHandle;

use crate::activity::{Activity, ConnectionActivity, ConnectionsRequest, OpenConnection};
use crate::catalog::{FunctionNames, reference};
use crate::parse::Destination;
use crate::request::{Handle, StatementRequest};
use crate::resolve::{ExternalCatalogs, Names, Snapshots};
use crate::run::{PreparedStatement, Preparing, Runner, RunningStatement, Started};
use crate::write::{PlannedWrite, Target, Writer};
use crate::{CATALOG, SCHEMA, SqlConfig};

/// Plans and runs SQL statements on an [`Engine`].
pub struct Sql {
    engine: Arc<Engine>,
    pub table_writer: Arc<TableWriter>,
    tables: Arc<TableRegistry>,
    io: IoHandle,
    activity: Activity,
    runner: Arc<Runner>,
    writer: Writer,
    /// Total bytes of the snapshots that the transactions of this node hold.
    snapshot_bytes: Arc<AtomicU64>,
}

impl std::fmt::Debug for Sql {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sql").field("tables", &self.tables).finish_non_exhaustive()
    }
}

/// Construction, and the state of this node.
impl Sql {
    /// Creates the SQL layer over `engine`. I/O runs on the runtime `io`. This function itself makes no request.
    pub fn new(config: SqlConfig, engine: Arc<Engine>, io: IoHandle) -> Result<Arc<Self>> {
        let activity = Activity::new(Arc::clone(&engine), io.clone());
        let table_writer = TableWriter::new(&engine);
        let runner = Arc::new(Runner::new(&config, &engine, &table_writer, &io, &activity)?);
        let writer = Writer::new(Arc::clone(&engine), Arc::clone(&table_writer), Arc::clone(&runner));
        let tables = Arc::clone(engine.tables().names());
        tables.configure(config.tables);
        Ok(Arc::new(Self { engine, table_writer, tables, io, activity, runner, writer, snapshot_bytes: Arc::default() }))
    }

    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    pub fn timeout(&self) -> Duration {
        self.runner.supervisor.config.timeout
    }

    /// Returns the bytes that running statements have reserved, in addition to the cache.
    pub fn memory_used(&self) -> usize {
        self.runner.memory_used()
    }

    pub fn function_names(&self) -> FunctionNames {
        FunctionNames::of(self.runner.planner.sessions.base())
    }

    /// Checks that this node is reachable at the address that it advertises to the other nodes.
    pub async fn check_location(&self) {
        if let Some(stages) = &self.runner.stages {
            stages.check_location().await;
        }
    }

    /// Handles a request that another node sends for one of its distributed statements.
    pub async fn answer_node<B>(&self, request: Request<B>, caller: &Caller) -> Result<Response<tonic::body::Body>>
    where
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<tower::BoxError>,
    {
        let none = || Error::new(ErrorKind::Unsupported, "this server is not part of a cluster");
        self.runner.stages.as_ref().ok_or_else(none)?.answer(request, caller).await
    }
}

/// Statements.
impl Sql {
    /// Plans a statement without running it, and charges the planning to `meter`.
    pub async fn prepare(
        &self,
        handle: Handle,
        preparing: Preparing,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PreparedStatement> {
        meter.asks(&handle.sql, false);
        let prepared = self.runner.prepare(StatementRequest::new(handle, caller, meter), preparing).await?;
        if prepared.is_write { self.writer.prepare(prepared, preparing, caller, meter).boxed().await } else { Ok(prepared) }
    }

    /// Runs a statement. A write is complete when this method returns.
    ///
    /// The statement's resource usage is charged to `meter`, except for the result's rows and bytes.
    /// The code that sends the result counts those.
    pub async fn run(&self, handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<RunningStatement> {
        meter.asks(&handle.sql, false);
        match self.runner.run(StatementRequest::new(handle, caller, meter), false).await? {
            Started::Answer(answer) => Ok(answer),
            Started::Write(request) => self.writer.run(*request).boxed().await,
        }
    }

    /// Splits a [prepared](Self::prepare) query into partitions that a client can fetch in parallel.
    ///
    /// Each partition comes with a hash slot, and should be requested from the nodes that own that slot. Returns no partitions
    /// if the query has to run as a whole, or reads little data.
    pub async fn partitions(self: &Arc<Self>, handle: &Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Vec<(Handle, Slot)> {
        self.runner.partitions(StatementRequest::new(handle.clone(), caller, meter)).await
    }

    /// Creates the empty set of snapshots for a new transaction.
    pub fn snapshots(&self) -> Snapshots {
        Snapshots::new(&self.engine, Arc::clone(&self.snapshot_bytes))
    }

    /// Returns the name of the view that a scan's `table` refers to, if the caller may see the view. Does no I/O.
    pub fn scanned_view(&self, table: &str, caller: &Caller) -> Option<String> {
        if table.contains("://") { None } else { self.names(caller).scanned_view(table).map(|view| view.name) }
    }

    /// Returns the schema of a scan of a view.
    pub async fn view_scan_schema(
        self: &Arc<Self>,
        scan: &ScanRequest,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<SchemaRef> {
        self.runner.view_scan_schema(scan, caller, meter).await
    }

    pub async fn scan_view(
        self: &Arc<Self>,
        scan: &ScanRequest,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<RunningStatement> {
        self.runner.scan_view(scan, caller, meter).await
    }

    /// Describes a view in the form in which the action `flightcache.table` describes a table.
    pub async fn describe_view(
        self: &Arc<Self>,
        request: TableRequest,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<TableInfo> {
        self.runner.describe_view(request, caller, meter).await
    }
}

/// Writes.
impl Sql {
    /// Fails if the server is read only.
    pub fn check_writing(&self) -> Result<()> {
        self.runner.definitions.check_writing()
    }

    /// Resolves a destination, and checks that the caller may write it.
    pub async fn target(&self, destination: Destination, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Target> {
        self.writer.target(destination, caller, meter).await
    }

    /// Parses a statement that writes, and resolves its destination.
    pub async fn plan_write(self: &Arc<Self>, handle: Handle, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<PlannedWrite> {
        self.writer.plan(StatementRequest::new(handle, caller, meter)).await
    }

    /// Runs a planned write as a single put. Returns the number of rows written, and the URLs of the tables read.
    ///
    /// If `parameters` is `None`, the handle's parameters are used. `INSERT` runs once for each row of parameters. A write of a
    /// query's rows, such as `COPY`, fails if there is more than one row.
    pub async fn write(
        &self,
        planned: PlannedWrite,
        parameters: Option<BoxStream<'static, Result<RecordBatch>>>,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<(u64, Vec<String>)> {
        self.writer.write(planned, parameters.map(|rows| rows.err_into().boxed()), caller, meter).await
    }

    /// Writes `batches` to `target`, and returns the number of rows written.
    ///
    /// The write cannot be rolled back. It is recorded in the transaction state of the caller's connection, so that a later
    /// `ROLLBACK` fails.
    pub async fn put(
        &self,
        target: Target,
        schema: SchemaRef,
        batches: BoxStream<'static, Result<RecordBatch>>,
        caller: &Caller,
    ) -> Result<u64> {
        self.writer.put(target, schema, batches.err_into().boxed(), caller).await
    }
}

/// Names and definitions.
impl Sql {
    /// Restores the created tables from the data directory, and stores all later changes there.
    pub async fn keep_tables_in(&self, directory: &Path) -> Result<()> {
        self.tables.keep_in(directory).await
    }

    /// Replaces the tables of `[tables]`. Requests that have resolved their names are not affected. Returns whether the tables changed.
    pub fn set_configured_tables(&self, tables: BTreeMap<String, String>) -> bool {
        let count = tables.len();
        let is_changed = self.tables.configure(tables);
        if is_changed {
            self.engine.planner().clear();
            flightcache_base::log!(info, tables = count, "the configured tables have changed");
        }
        is_changed
    }

    /// Waits until this node has learned of the scratch datasets that were committed through other nodes.
    pub async fn catch_up(&self) {
        self.tables.catch_up().await;
    }

    /// Returns the sorted names of the tables and views that the caller may see. The name `etl/orders` is in the schema `etl`.
    pub fn table_names(&self, caller: &Caller) -> Vec<String> {
        self.tables.names(caller)
    }

    /// Returns the tables and views that the caller may see, by schema.
    pub fn tables_by_schema(&self, caller: &Caller) -> BTreeMap<String, BTreeSet<String>> {
        self.names(caller).by_schema()
    }

    /// Returns the names of the views that the caller may see.
    pub fn view_names(&self, caller: &Caller) -> BTreeSet<String> {
        self.tables.view_names(caller).into_iter().collect()
    }

    /// Maps each name that a scan can read to its URL or the text of its definition. A view's definition contains only its name.
    pub fn table_urls(&self, caller: &Caller) -> BTreeMap<String, String> {
        self.names(caller).for_scans()
    }

    fn names(&self, caller: &Caller) -> Names {
        Names::new(Arc::clone(&self.tables), caller.clone(), BTreeMap::new())
    }

    pub async fn table_schema(&self, name: &str, caller: &Caller) -> Result<SchemaRef> {
        self.table_schema_in(CATALOG, SCHEMA, name, caller).await
    }

    /// Returns the schema of a view, or of a table in any catalog.
    pub async fn table_schema_in(&self, catalog: &str, schema: &str, name: &str, caller: &Caller) -> Result<SchemaRef> {
        self.runner.columns_of(reference([catalog, schema, name]), caller).await
    }

    /// Returns the server's Iceberg REST and Glue catalogs, as the caller sees them.
    pub fn external_catalogs(&self, caller: &Caller) -> ExternalCatalogs {
        ExternalCatalogs::new(Arc::clone(&self.engine), caller.clone(), self.io.clone(), tokio::time::Instant::now())
    }

    /// Handles the action `flightcache.dump`: returns an SQL script that recreates the definitions that the caller may see. Does
    /// no I/O.
    pub fn dump(&self, caller: &Caller) -> Result<Vec<DumpPart>> {
        self.runner.definitions.dump(caller)
    }

    /// Waits until this node has fetched the table definitions of the other nodes, or until a timeout expires.
    pub async fn learn_tables(&self) {
        self.runner.definitions.replication.bootstrap().await;
    }

    /// Replicates created and dropped tables to the other nodes, for as long as the future is polled.
    pub async fn replicate_tables(self: Arc<Self>) {
        self.runner.definitions.replication.run().await;
    }

    /// Handles a replication request from another node. Stores the table definitions in the request or, if there are none,
    /// returns this node's records of created and dropped tables.
    pub async fn exchange_tables(&self, request: &TablesRequest, caller: &Caller) -> Result<Vec<Option<History>>> {
        self.runner.definitions.replication.exchange(request, caller).await
    }
}

/// Running statements, connections and usage.
impl Sql {
    /// Lists the statements on all nodes that the caller may see.
    ///
    /// If the request is a cancellation, returns the statement or connection that was ended instead.
    pub async fn statements(&self, request: StatementsRequest, caller: &Caller) -> Result<Vec<StatementInfo>> {
        self.activity.for_caller(caller).statements(request).await
    }

    pub async fn cancel_everywhere(&self, handles: &[Handle], caller: &Caller) -> Result<bool> {
        self.activity.for_caller(caller).cancel_everywhere(handles).await
    }

    /// Cancels the running and queued statements of a user on all nodes, and returns these statements.
    pub async fn cancel_user(&self, user: &str, caller: &Caller) -> Result<Vec<StatementInfo>> {
        self.activity.for_caller(caller).cancel_user(user).await
    }

    /// Returns the cluster's usage, as far as the caller may see it. A request from another node gets all usage of this node.
    pub async fn usage(&self, request: UsageRequest, caller: &Caller) -> Result<Usage> {
        self.activity.for_caller(caller).usage(request).await
    }

    /// Returns finished requests of all nodes, as far as the caller may see them.
    pub async fn history(&self, request: HistoryRequest, caller: &Caller) -> Result<action::History> {
        self.activity.for_caller(caller).history(request).await
    }

    pub async fn sizing(&self, request: UsageRequest, caller: &Caller) -> Result<Sizing> {
        self.activity.for_caller(caller).sizing(request).await
    }

    pub fn open_connection(&self, caller: &Caller, database: &str, user: &str, limit: usize) -> Option<Arc<OpenConnection>> {
        self.activity.connections.open(self.engine.cluster().node_id(), caller, database, user, limit)
    }

    pub fn close_connection(&self, connection: &OpenConnection) {
        self.activity.connections.close(connection);
    }

    pub fn connections(&self, request: &ConnectionsRequest, caller: &Caller) -> Result<Vec<ConnectionActivity>> {
        self.activity.for_caller(caller).connections_for_node(request)
    }

    pub async fn cancel_backend(&self, process_id: i32, secret: i32) {
        self.activity.cancel_backend(process_id, secret).await;
    }
}
