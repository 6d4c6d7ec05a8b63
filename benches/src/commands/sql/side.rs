//! The engines (*sides*) that the SQL benchmark compares: plain `DataFusion`, the ways to query the cache, server programs, and
//! external engines.

pub(super) mod peers;

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::ExecutionPlanProperties as _;
use datafusion::prelude::{ParquetReadOptions, SessionConfig, SessionContext};
use flightcache::Client;
use flightcache::datafusion::{with_rules, without_aggregate_dynamic_filters};
use flightcache_server::Settings;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectStore;
use object_store::path::Path;
use serde::Deserialize;
use tempfile::TempDir;
use url::Url;

use super::answer::QueryAnswer;
use super::{Options, SQL_MEMORY, connections, scaling};
use crate::harness::cpu::cpu_time;
use crate::harness::peer::{Peer, PeerKind, timed_out};
use crate::harness::place::{self, LocalServer, Reuse, SOURCE};
use crate::harness::process::{self, Process};
use crate::harness::query_result::{QueryResult, SessionResults};
use crate::harness::server_program::{RunningProgram, ServerProgram};
use crate::harness::slow_store::SlowStore;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// An engine, and the way in which it reads the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum QueryPath {
    /// `DataFusion` that reads Parquet from the store.
    Plain,
    /// `DataFusion` that reads through the cache, using the client library's table providers and optimizer rules.
    Provider,
    /// `DataFusion` over Parquet in the store, with an optimizer rule that reroutes its scans through the cache.
    Rule,
    /// The server, over Flight SQL.
    FlightSql,
    /// The server over Flight SQL, with enough memory for all data and no disk. This is the baseline for a small --capacity.
    InMemory,
    /// The engine of the Python package, in a process of its own.
    Python,
    /// `DuckDB` over S3 with all its caches, in a Python process. It is left out if the Python lacks duckdb,
    /// duckdb-extension-httpfs or pyarrow.
    Duckdb,
    /// `DuckDB` over local Parquet files.
    DuckdbFiles,
    /// `DuckDB` on its own tables, in memory. Loading them is not timed.
    DuckdbTables,
    /// `ClickHouse` over local Parquet files. It is left out if the Python lacks chdb or pyarrow.
    Clickhouse,
}

impl QueryPath {
    pub(super) fn peer(self) -> Option<PeerKind> {
        match self {
            Self::Duckdb => Some(PeerKind::DuckDbS3),
            Self::DuckdbFiles => Some(PeerKind::DuckDbFiles),
            Self::DuckdbTables => Some(PeerKind::DuckDbTables),
            Self::Clickhouse => Some(PeerKind::ClickHouse),
            Self::Plain | Self::Provider | Self::Rule | Self::FlightSql | Self::InMemory | Self::Python => None,
        }
    }
}

/// The Python script that receives requests as JSON lines, and responds with Arrow IPC.
const PYTHON: &str = include_str!("python.py");

/// One of the compared engines, with its own store and servers.
pub(super) struct Side {
    pub(super) name: String,
    engine: Engine,
    /// The engine's simulated remote store, or `None` if the engine reads local files directly.
    store: Option<Arc<SlowStore>>,
    cache: Option<ServedCache>,
}

/// The in-process Flightcache servers of one benchmarked configuration, each with a client.
struct ServedCache {
    servers: Vec<(LocalServer, Client)>,
    /// The index of the server that got the last Flight SQL query. Queries rotate over the servers.
    next: usize,
    /// The total bytes that the servers had served at the previous call of `take_served`.
    served_bytes: u64,
    _disk: Option<TempDir>,
}

/// The engine that executes the queries for one benchmarked configuration.
enum Engine {
    Here(SessionContext),
    Server,
    Python(Process),
    /// The first node gets all queries, because a node learns from its own earlier runs where to run a query.
    Program {
        nodes: Vec<RunningProgram>,
        timeout: Duration,
        served_bytes: u64,
    },
    Peer(Peer),
}

/// The JSON line that precedes each response of the Python engine.
#[derive(Deserialize)]
struct Reply {
    bytes: usize,
    error: Option<String>,
}

/// Starts all engines to compare: first the one that provides the expected results, then those listed in `--doors`, in order,
/// and then the external server binaries.
pub(super) async fn start(options: &Options) -> Result<Vec<Side>> {
    let data = place::open(&options.data)?;
    let distant = || options.distance.apply(Arc::clone(&data));
    let mut sides = Vec::new();
    for &door in std::iter::once(&options.reference).chain(options.doors.iter().filter(|door| **door != options.reference)) {
        sides.push(open(options, door, distant()).await?);
        if let (QueryPath::Plain, Some(local)) = (door, &options.local) {
            sides.push(of_files(options, local).await?);
        }
    }
    for server in &options.programs.server_program {
        if options.nodes.is_empty() {
            sides.push(program(options, server, 1, distant()).await?);
        }
        for &count in &options.nodes {
            let name = format!("{}, {count} {}", server.label, if count == 1 { "node" } else { "nodes" });
            sides.push(Side { name, ..program(options, server, count.into(), distant()).await? });
        }
    }
    if options.reuse == Reuse::On {
        for side in sides.iter_mut().filter(|side| side.is_cache()) {
            side.name.push_str(", reuse on");
        }
    }
    Ok(sides)
}

/// Returns a session over the tables in `store` that is only used to plan queries.
pub(super) async fn planner(options: &Options, store: Arc<dyn ObjectStore>) -> Result<SessionContext> {
    let state = flightcache_pipeline::session(flightcache_pipeline::Profile::Filter, config(), Arc::default())?;
    let context = SessionContext::new_with_state(state);
    register(options, &context, &Arc::new(SlowStore::new(store, Duration::ZERO, None))).await?;
    Ok(context)
}

/// Returns the indexes of the columns by which the result of `sql` is sorted.
pub(super) async fn sorted_by(planner: &SessionContext, sql: &str) -> Result<Vec<usize>> {
    let plan = planner.sql(sql).await?.create_physical_plan().await?;
    let order = plan.output_ordering().into_iter().flatten();
    Ok(order.map_while(|by| by.expr.downcast_ref::<Column>()).map(Column::index).collect())
}

/// Starts the engine that `door` selects, over the tables in `store`.
async fn open(options: &Options, door: QueryPath, store: Arc<SlowStore>) -> Result<Side> {
    match door {
        QueryPath::Plain => plain(options, store).await,
        QueryPath::Provider => provider(options, store).await,
        QueryPath::Rule => rule(options, store).await,
        QueryPath::FlightSql => flight_sql(options, store).await,
        QueryPath::InMemory => {
            let ample = Options { capacity: bytesize::ByteSize::gib(64), disk: None, disk_capacity: None, ..options.clone() };
            Ok(Side { name: "all in memory".to_owned(), ..flight_sql(&ample, store).await? })
        }
        QueryPath::Python => python(options, store).await,
        QueryPath::Duckdb => peers::over_s3(options, store).await,
        QueryPath::DuckdbFiles => peers::over_files(options, PeerKind::DuckDbFiles).await,
        QueryPath::DuckdbTables => peers::over_files(options, PeerKind::DuckDbTables).await,
        QueryPath::Clickhouse => peers::over_files(options, PeerKind::ClickHouse).await,
    }
}

/// Returns the path of `table` in `store`: either `TABLE.parquet` or the directory `TABLE/`.
async fn file(store: &dyn ObjectStore, table: &str) -> Result<String> {
    let file = format!("{table}.parquet");
    let mut listed = store.list(None);
    while let Some(object) = listed.next().await {
        let location = object?.location;
        if location == Path::from(file.as_str()) {
            return Ok(file);
        }
        if location.prefix_matches(&Path::from(table)) {
            return Ok(format!("{table}/"));
        }
    }
    Err(format!("there is no {file} and no {table}/").into())
}

/// Returns the files of a plain Parquet table, sorted by path.
async fn parquet_files(store: &dyn ObjectStore, table: &str) -> Result<Vec<Path>> {
    let name = file(store, table).await?;
    if !name.ends_with('/') {
        return Ok(vec![Path::from(name)]);
    }
    let mut paths: Vec<Path> = store.list(Some(&Path::from(table))).map_ok(|object| object.location).try_collect().await?;
    paths.retain(|path| path.extension() == Some("parquet"));
    if paths.is_empty() {
        return Err(format!("{name} holds no file that ends in .parquet").into());
    }
    paths.sort();
    Ok(paths)
}

fn config() -> SessionConfig {
    let mut config = SessionConfig::new();
    // On every engine, read strings that were written as binary columns as strings.
    config.options_mut().execution.parquet.binary_as_string = true;
    // Turn off dynamic filters for aggregates. They can make `DataFusion` return wrong results, and plain `DataFusion` provides
    // the expected results.
    without_aggregate_dynamic_filters(config)
}

/// Returns a session with the client library's optimizer rules. With `reroute_to`, it also has the rule that reroutes
/// Parquet scans through that client.
async fn ruled(reroute_to: Option<&Client>) -> Result<SessionContext> {
    let reroute = match reroute_to {
        Some(client) => Some(client.reroute().await?),
        None => None,
    };
    let state = SessionStateBuilder::new().with_config(config()).with_default_features();
    Ok(SessionContext::new_with_state(with_rules(state, reroute).build()))
}

async fn plain(options: &Options, store: Arc<SlowStore>) -> Result<Side> {
    let context = SessionContext::new_with_config(config());
    register(options, &context, &store).await?;
    Ok(Side::new("plain", Engine::Here(context), Some(store), None))
}

/// Registers the suite's tables in `context`, as Parquet files of `store`.
async fn register(options: &Options, context: &SessionContext, store: &Arc<SlowStore>) -> Result<()> {
    context.register_object_store(&Url::parse(SOURCE)?, Arc::clone(store) as Arc<dyn ObjectStore>);
    for table in options.suite.tables() {
        let url = format!("{SOURCE}{}", file(&**store, table).await?);
        context.register_parquet(*table, url, ParquetReadOptions::default()).await?;
    }
    Ok(())
}

async fn of_files(options: &Options, directory: &str) -> Result<Side> {
    let context = SessionContext::new_with_config(config());
    let store = place::open(directory)?;
    for table in options.suite.tables() {
        let path = format!("{directory}/{}", file(&*store, table).await?);
        context.register_parquet(*table, path, ParquetReadOptions::default()).await?;
    }
    Ok(Side::new("plain, local files", Engine::Here(context), None, None))
}

async fn provider(options: &Options, store: Arc<SlowStore>) -> Result<Side> {
    let cache = serve(options, &store).await?;
    let context = ruled(None).await?;
    for table in options.suite.tables() {
        let url = format!("{SOURCE}{}", file(&*store, table).await?);
        context.register_table(*table, cache.client().table(&url).await?)?;
    }
    Ok(Side::new("provider", Engine::Here(context), Some(store), Some(cache)))
}

async fn rule(options: &Options, store: Arc<SlowStore>) -> Result<Side> {
    let cache = serve(options, &store).await?;
    let context = ruled(Some(cache.client())).await?;
    register(options, &context, &store).await?;
    Ok(Side::new("rule", Engine::Here(context), Some(store), Some(cache)))
}

async fn flight_sql(options: &Options, store: Arc<SlowStore>) -> Result<Side> {
    let cache = serve(options, &store).await?;
    create_tables(options, cache.client(), &store).await?;
    Ok(Side::new("Flight SQL", Engine::Server, Some(store), Some(cache)))
}

async fn program(options: &Options, server: &ServerProgram, count: usize, store: Arc<SlowStore>) -> Result<Side> {
    let mut flags = vec![format!("--capacity={}B", options.capacity.as_u64()), format!("--freshness={}", options.freshness)];
    flags.extend(options.sql_memory.map(|bytes| format!("--sql-memory={}B", bytes.as_u64())));
    if count > 1 {
        // The nodes compete for this machine's cores, and a node that waits for a core must not be declared dead.
        flags.push("--detection-bound=1m".to_owned());
        flags.extend(options.sql_one_node.map(|size| format!("--sql-one-node={}B", size.as_u64())));
    }
    let flags = options.programs.flags_of(&server.label, flags);
    let directory = tempfile::tempdir()?;
    let preload = options.estimate_cores.map(|cores| scaling::affinity_library(directory.path(), cores)).transpose()?;
    let server = ServerProgram { preload, ..server.clone() };
    let nodes = server.start_cluster(Arc::clone(&store) as Arc<dyn ObjectStore>, options.reuse, &flags, count).await?;
    create_tables(options, &nodes[0].client, &store).await?;
    Ok(Side::new(&server.label, Engine::Program { nodes, timeout: options.peers.timeout, served_bytes: 0 }, Some(store), None))
}

async fn create_tables(options: &Options, client: &Client, store: &SlowStore) -> Result<()> {
    for table in options.suite.tables() {
        let statement =
            format!("CREATE EXTERNAL TABLE {table} STORED AS PARQUET LOCATION '{SOURCE}{}'", file(store, table).await?);
        client.sql(statement).await?.collect().await?;
    }
    Ok(())
}

async fn python(options: &Options, store: Arc<SlowStore>) -> Result<Side> {
    let cache = serve(options, &store).await?;
    let mut command = Command::new(process::python(options.peers.python.as_deref()));
    command.args(["-c", PYTHON, &format!("grpc://{}", cache.servers[0].0.flight_addr())]);
    let mut process = Process::start(command)?;
    for table in options.suite.tables() {
        let url = format!("{SOURCE}{}", file(&*store, table).await?);
        in_python(&mut process, &serde_json::json!({ "name": table, "url": url }))?;
    }
    Ok(Side::new("Python", Engine::Python(process), Some(store), Some(cache)))
}

/// Sends a request to the Python engine, and returns the body of its response. The wait must not block the runtime, because
/// the engine's server runs in this process.
fn in_python(process: &mut Process, ask: &serde_json::Value) -> Result<Vec<u8>> {
    tokio::task::block_in_place(|| {
        process.send(ask)?;
        let reply: Reply = process.receive()?;
        match reply.error {
            Some(error) => Err(error.into()),
            None => process.receive_bytes(reply.bytes),
        }
    })
}

async fn serve(options: &Options, store: &Arc<SlowStore>) -> Result<ServedCache> {
    let disk = options.disk.as_ref().map(TempDir::new_in).transpose()?;
    let base = options.reuse.settings();
    let settings = Settings {
        capacity: options.capacity,
        sql_memory: options.sql_memory.unwrap_or(SQL_MEMORY),
        sql_one_node: options.sql_one_node,
        freshness: options.freshness,
        disk: disk.iter().map(|disk| disk.path().to_owned()).collect(),
        disk_capacity: options.disk_capacity.unwrap_or(base.disk_capacity),
        ..base
    };
    let mut servers = Vec::new();
    for server in place::serve_all(&(Arc::clone(store) as Arc<dyn ObjectStore>), &settings, options.servers.into()).await? {
        let client = Client::connect(&format!("grpc://{}", server.flight_addr())).await?;
        servers.push((server, client));
    }
    Ok(ServedCache { servers, next: 0, served_bytes: 0, _disk: disk })
}

impl ServedCache {
    fn client(&self) -> &Client {
        &self.servers[0].1
    }

    /// Returns the client of the next server, in round-robin order.
    fn next_client(&mut self) -> &Client {
        self.next = (self.next + 1) % self.servers.len();
        &self.servers[self.next].1
    }

    /// Returns the bytes that the servers have served since the last call.
    fn take_served(&mut self) -> u64 {
        let served = self.servers.iter().map(|(server, _)| server.engine().stats().served_bytes).sum();
        served - std::mem::replace(&mut self.served_bytes, served)
    }
}

impl Side {
    fn new(name: &str, engine: Engine, store: Option<Arc<SlowStore>>, cache: Option<ServedCache>) -> Self {
        Self { name: name.to_owned(), engine, store, cache }
    }

    /// Returns whether this engine reads through Flightcache.
    pub(super) fn is_cache(&self) -> bool {
        self.cache.is_some() || self.is_program()
    }

    pub(super) fn is_program(&self) -> bool {
        matches!(self.engine, Engine::Program { .. })
    }

    /// Returns whether an in-process server executes this engine's queries.
    pub(super) fn runs_in_server(&self) -> bool {
        matches!(self.engine, Engine::Server)
    }

    pub(super) fn peer(&self) -> Option<PeerKind> {
        if let Engine::Peer(peer) = &self.engine { Some(peer.kind) } else { None }
    }

    /// Returns the version of a server program or an external engine, and `None` for all other engines.
    pub(super) fn version(&self) -> Option<&str> {
        match &self.engine {
            Engine::Program { nodes, .. } => Some(&nodes[0].version),
            Engine::Peer(peer) => Some(&peer.version),
            Engine::Here(_) | Engine::Server | Engine::Python(_) => None,
        }
    }

    /// Runs and times a query.
    pub(super) async fn run(&mut self, sql: &str) -> Result<QueryResult> {
        match (&mut self.engine, &mut self.cache) {
            (Engine::Here(context), _) => QueryResult::of_context(context, sql).await,
            (Engine::Server, Some(cache)) => QueryResult::of_server(cache.next_client(), sql).await,
            (Engine::Server, None) => Err("there is no server".into()),
            (Engine::Python(process), _) => {
                let started = Instant::now();
                let stream = in_python(process, &serde_json::json!({ "sql": sql }))?;
                QueryResult::of_stream(stream, started.elapsed())
            }
            (Engine::Program { nodes, timeout, .. }, _) => {
                let running = QueryResult::of_server(&nodes[0].client, sql);
                tokio::time::timeout(*timeout, running).await.map_err(|_| timed_out(*timeout))?
            }
            (Engine::Peer(peer), _) => peer.query(sql),
        }
    }

    /// Returns whether this engine can [run concurrent sessions](Self::run_sessions). Embedded `ClickHouse` has only one
    /// session.
    pub(super) fn takes_sessions(&self) -> bool {
        self.is_program() || self.runs_in_server() || self.peer().is_some_and(|kind| kind != PeerKind::ClickHouse)
    }

    /// Runs lists of statements concurrently, and returns the time until all have finished.
    pub(super) async fn run_sessions(&mut self, sessions: &[Vec<String>]) -> Result<Duration> {
        let locations = match &mut self.engine {
            Engine::Peer(peer) => {
                let SessionResults { results, elapsed } = peer.run_sessions(sessions)?;
                return results.into_iter().find_map(std::result::Result::err).map_or(Ok(elapsed), |error| Err(error.into()));
            }
            Engine::Program { nodes, .. } => vec![nodes[0].location.clone()],
            _ => self
                .cache
                .iter()
                .flat_map(|cache| &cache.servers)
                .map(|(server, _)| format!("grpc://{}", server.flight_addr()))
                .collect(),
        };
        connections::ask(&locations, sessions).await
    }

    /// Runs a query outside the measured rounds, without advancing the rotation over the cluster's servers.
    pub(super) async fn repeat(&mut self, sql: &str) -> Result<()> {
        let next = self.cache.as_ref().map(|cache| cache.next);
        self.run(sql).await?;
        if let (Some(cache), Some(next)) = (&mut self.cache, next) {
            cache.next = next;
        }
        Ok(())
    }

    /// Runs a query, and returns its result in comparable form.
    pub(super) async fn answer(&mut self, sql: &str) -> Result<QueryAnswer> {
        let result = self.run(sql).await?;
        Ok(QueryAnswer::new(&result.schema, &result.batches)?)
    }

    /// Like `answer`, but kills the engine's last server `after` the given time from the start of the query.
    pub(super) async fn answer_killing(&mut self, sql: &str, after: Duration) -> Result<QueryAnswer> {
        let killed = self.cache.as_mut().and_then(|cache| cache.servers.pop());
        let killing = tokio::spawn(async move {
            tokio::time::sleep(after).await;
            drop(killed);
        });
        let answer = self.answer(sql).await;
        killing.await?;
        answer
    }

    /// Returns, for each server, how many tasks it has executed for distributed queries.
    pub(super) fn tasks(&self) -> Vec<u64> {
        let servers = self.cache.iter().flat_map(|cache| &cache.servers);
        servers.map(|(server, _)| server.engine().metrics().stage_tasks.get()).collect()
    }

    /// Returns the process ids of a server program's nodes or of `DuckDB`, and none for all other engines.
    pub(super) fn pids(&self) -> Vec<u32> {
        match &self.engine {
            Engine::Program { nodes, .. } => nodes.iter().map(|node| node.process.pid()).collect(),
            Engine::Peer(peer) if peer.kind != PeerKind::ClickHouse => vec![peer.process.pid()],
            _ => Vec::new(),
        }
    }

    /// Returns the CPU time used so far by the benchmark process, plus that of the engine's process if it runs separately.
    pub(super) fn cpu(&self) -> Duration {
        let elsewhere = match &self.engine {
            Engine::Python(process) => process.cpu(),
            Engine::Program { nodes, .. } => nodes.iter().map(|node| node.process.cpu()).sum(),
            Engine::Peer(peer) => peer.process.cpu(),
            Engine::Here(_) | Engine::Server => Duration::ZERO,
        };
        cpu_time() + elsewhere
    }

    /// Returns the memory to use in this engine's cost estimate. For an engine that runs in a separate process, this is that
    /// process's peak memory.
    ///
    /// Returns `None` if the engine cannot be priced: it reads no object store, or its cache shares this process's memory.
    pub(super) fn priced_memory_bytes(&self) -> Option<u64> {
        match &self.engine {
            Engine::Program { nodes, .. } => nodes.iter().map(|node| node.process.peak_memory_bytes()).sum(),
            Engine::Peer(peer) if self.store.is_some() => peer.process.peak_memory_bytes(),
            Engine::Here(_) if self.store.is_some() && self.cache.is_none() => Some(0),
            _ => None,
        }
    }

    /// Returns the bytes transferred to the engine, and the number of store requests, since the last call.
    pub(super) async fn take_counts(&mut self) -> Result<(u64, u64)> {
        let (requests, mut bytes) = self.store.as_ref().map_or((0, 0), |store| store.take_counts());
        if let Some(cache) = &mut self.cache {
            bytes = cache.take_served();
        }
        if let Engine::Program { nodes, served_bytes, .. } = &mut self.engine {
            let mut served = 0_u64;
            for node in nodes {
                served += node.client.stats().await?.served_bytes;
            }
            bytes = served.saturating_sub(std::mem::replace(served_bytes, served));
        }
        Ok((bytes, requests))
    }

    pub(super) async fn stop(self) {
        let servers = self.cache.map_or_default(|cache| cache.servers);
        futures::future::join_all(servers.into_iter().map(|(server, client)| {
            drop(client);
            server.shutdown()
        }))
        .await;
    }
}
