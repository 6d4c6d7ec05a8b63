//! The *sides*, which are the engines that the benchmark compares: servers with reuse on and off, `DuckDB`, and plain
//! `DataFusion`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use datafusion::prelude::{ParquetReadOptions, SessionConfig, SessionContext};
use flightcache::Client;
use flightcache::datafusion::without_aggregate_dynamic_filters;
use flightcache_object::Freshness;
use flightcache_proto::ScanRequest;
use flightcache_proto::action::WarmRule;
use flightcache_server::Settings;
use futures::TryStreamExt as _;
use futures::future::join_all;
use object_store::ObjectStore;

use super::Options;
use super::lake::{Lake, TENANTS_FILE};
use crate::harness::cpu::cpu_time;
use crate::harness::peer::{Peer, PeerKind, timed_out};
use crate::harness::place::{self, LocalServer, Reuse, SOURCE};
use crate::harness::query_result::{QueryResult, SessionResults};
use crate::harness::server_program::{RunningProgram, ServerProgram};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Minimum interval at which a cache warming rule may poll a table for new files. `MAX_WARM_INTERVAL` is a rule's default
/// interval.
const MIN_WARM_INTERVAL: Duration = Duration::from_millis(100);
const MAX_WARM_INTERVAL: Duration = Duration::from_secs(30);

/// An engine configuration that runs the dashboard's queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SideKind {
    /// A Flightcache server with result caching on, queried over Flight SQL.
    ReuseOn,
    /// A Flightcache server with result caching off.
    ReuseOff,
    /// A Flightcache server with result caching on. It also watches the tables, and loads each new file before the dashboard is
    /// refreshed.
    WarmRule,
    /// `DuckDB` over S3, with all its caches. It is left out if the Python lacks duckdb, duckdb-extension-httpfs or pyarrow.
    Duckdb,
    /// `DuckDB` on its own tables, in memory. Inserts are not timed.
    DuckdbTables,
    /// `DataFusion` over the local files.
    Plain,
    /// `DuckDB`'s server, on its own tables in memory. It is left out if the Python of --httpfs-python lacks duckdb,
    /// duckdb-extension-httpfs, duckdb-extension-quack or pyarrow.
    DuckdbServer,
}

pub(super) struct Side {
    pub(super) name: String,
    pub(super) kind: SideKind,
    /// The label of the external server binary that is being measured, if any.
    pub(super) program: Option<String>,
    pub(super) nodes: usize,
    engine: Engine,
    timeout: Duration,
    /// Number of statements so far. It decides which node gets the next one.
    statements: AtomicUsize,
}

enum Engine {
    Server(Vec<(LocalServer, Client)>),
    Program(Vec<RunningProgram>),
    Peer(Peer),
    Plain(SessionContext),
}

/// Starts all engines on the current files of `lake`. Also returns an explanatory note for each engine that had to be skipped.
pub(super) async fn start(options: &Options, lake: &Lake) -> Result<(Vec<Side>, Vec<String>)> {
    let files = place::open(&lake.directory().display().to_string())?;
    let store = || options.distance.apply_with_listings(Arc::clone(&files)) as Arc<dyn ObjectStore>;
    let mut sides = Vec::new();
    let mut left_out = Vec::new();
    for &kind in &options.sides {
        let side = |name: &str, engine| Side {
            name: name.to_owned(),
            kind,
            program: None,
            nodes: 1,
            engine,
            timeout: options.peers.timeout,
            statements: AtomicUsize::new(0),
        };
        match kind {
            SideKind::ReuseOn | SideKind::ReuseOff | SideKind::WarmRule => {
                let reuse = if kind == SideKind::ReuseOff { Reuse::Off } else { Reuse::On };
                let name = if kind == SideKind::WarmRule { "warm rule".to_owned() } else { format!("reuse {}", reuse.as_str()) };
                for nodes in options.nodes.iter().copied().map(usize::from) {
                    let name = if nodes > 1 { format!("{name}, {nodes} nodes") } else { name.clone() };
                    if options.programs.server_program.is_empty() {
                        sides.push(Side { nodes, ..side(&name, in_this_process(options, reuse, store(), nodes).await?) });
                    }
                    for program in &options.programs.server_program {
                        let name = format!("{}, {name}", program.label);
                        let engine = in_own_process(options, program, reuse, store(), nodes).await?;
                        sides.push(Side { program: Some(program.label.clone()), nodes, ..side(&name, engine) });
                    }
                }
            }
            SideKind::Duckdb | SideKind::DuckdbTables | SideKind::DuckdbServer => {
                let peer_kind = match kind {
                    SideKind::Duckdb => PeerKind::DuckDbS3,
                    SideKind::DuckdbTables => PeerKind::DuckDbTables,
                    _ => PeerKind::DuckDbServer,
                };
                match Peer::start(peer_kind, &options.peers) {
                    Ok(mut peer) if kind == SideKind::Duckdb => {
                        peer.read_from(store()).await?;
                        sides.push(side(peer_kind.name(), Engine::Peer(peer)));
                    }
                    Ok(peer) => sides.push(side(peer_kind.name(), Engine::Peer(peer))),
                    Err(error) => left_out.push(peer_kind.left_out(&error)),
                }
            }
            SideKind::Plain => {
                let context = SessionContext::new_with_config(without_aggregate_dynamic_filters(SessionConfig::new()));
                sides.push(side("plain", Engine::Plain(context)));
            }
        }
    }
    for side in &mut sides {
        side.create_tables(lake).await.map_err(|error| format!("{}: {error}", side.name))?;
        if side.kind == SideKind::WarmRule {
            side.keep_warm(options.freshness).await.map_err(|error| format!("{}: {error}", side.name))?;
        }
    }
    Ok((sides, left_out))
}

async fn in_this_process(options: &Options, reuse: Reuse, store: Arc<dyn ObjectStore>, nodes: usize) -> Result<Engine> {
    let settings = Settings { capacity: options.capacity, freshness: options.freshness, ..reuse.settings() };
    let mut servers = Vec::new();
    for server in place::serve_all(&store, &settings, nodes).await? {
        let client = Client::connect(&format!("grpc://{}", server.flight_addr())).await?;
        servers.push((server, client));
    }
    Ok(Engine::Server(servers))
}

async fn in_own_process(
    options: &Options,
    program: &ServerProgram,
    reuse: Reuse,
    store: Arc<dyn ObjectStore>,
    nodes: usize,
) -> Result<Engine> {
    let flags = vec![format!("--capacity={}B", options.capacity.as_u64()), format!("--freshness={}", options.freshness)];
    let flags = options.programs.flags_of(&program.label, flags);
    Ok(Engine::Program(program.start_cluster(store, reuse, &flags, nodes).await?))
}

impl Side {
    fn client(&self) -> Option<&Client> {
        self.client_of(0)
    }

    fn client_of(&self, node: usize) -> Option<&Client> {
        match &self.engine {
            Engine::Server(servers) => Some(&servers[node].1),
            Engine::Program(programs) => Some(&programs[node].client),
            Engine::Peer(_) | Engine::Plain(_) => None,
        }
    }

    pub(super) fn is_server(&self) -> bool {
        self.client().is_some()
    }

    pub(super) fn is_peer(&self) -> bool {
        matches!(self.engine, Engine::Peer(_))
    }

    /// Returns the version of the benchmarked engine, or `None` if the engine runs in this process.
    pub(super) fn version(&self) -> Option<&str> {
        match &self.engine {
            Engine::Program(programs) => Some(&programs[0].version),
            Engine::Peer(peer) => Some(&peer.version),
            Engine::Server(..) | Engine::Plain(_) => None,
        }
    }

    /// Returns the CPU time used so far by the processes that run this engine.
    pub(super) fn cpu(&self) -> Duration {
        match &self.engine {
            Engine::Program(programs) => programs.iter().map(|program| program.process.cpu()).sum(),
            Engine::Peer(peer) => peer.process.cpu(),
            Engine::Server(..) | Engine::Plain(_) => cpu_time(),
        }
    }

    /// Returns the sum of the peak resident memory of this engine's own processes, if it has any.
    pub(super) fn peak_memory_bytes(&self) -> Option<u64> {
        match &self.engine {
            Engine::Program(programs) => programs.iter().map(|program| program.process.peak_memory_bytes()).sum(),
            Engine::Peer(peer) => peer.process.peak_memory_bytes(),
            Engine::Server(..) | Engine::Plain(_) => None,
        }
    }

    async fn create_tables(&mut self, lake: &Lake) -> Result<()> {
        let Some(client) = self.client() else {
            self.register("tenants", lake, vec![TENANTS_FILE.to_owned()]).await?;
            return self.register("events", lake, lake.keys().collect()).await;
        };
        for (table, key) in [("tenants", TENANTS_FILE), ("events", "events/")] {
            QueryResult::of_server(client, &format!("CREATE EXTERNAL TABLE {table} STORED AS PARQUET LOCATION '{SOURCE}{key}'"))
                .await?;
        }
        self.use_chunks().await
    }

    /// Creates a cache warming rule for each table, and waits until the tables are loaded. The rules poll for new files twice
    /// in each `freshness` period.
    async fn keep_warm(&self, freshness: Freshness) -> Result<()> {
        let Some(client) = self.client() else { return Ok(()) };
        let every = (freshness.listing_ttl() / 2).clamp(MIN_WARM_INTERVAL, MAX_WARM_INTERVAL);
        for table in ["tenants", "events"] {
            client.follow(WarmRule { every, ..WarmRule::new(table) }).await?;
        }
        let started = Instant::now();
        while let Some(status) = client.warm_rules().await?.into_iter().find(|status| status.state != "warm") {
            if status.state != "loading" || started.elapsed() > self.timeout {
                let cause = status.figures.error.unwrap_or(status.state);
                return Err(format!("the rule for {} did not become warm: {cause}", status.rule.table).into());
            }
            tokio::time::sleep(MIN_WARM_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes a server use every chunk of `events` once. A chunk is loaded on its first use, and encoded on its second.
    pub(super) async fn use_chunks(&self) -> Result<()> {
        let Some(client) = self.client() else { return Ok(()) };
        client.warm(&ScanRequest::new(format!("{SOURCE}events/"))).await?.try_for_each(|_| std::future::ready(Ok(()))).await?;
        Ok(())
    }

    /// Notifies the engine that the file `appended` was added to the table. A server needs no notice, as it lists the files
    /// itself.
    pub(super) async fn follow(&mut self, lake: &Lake, appended: &Path) -> Result<()> {
        match &mut self.engine {
            Engine::Peer(peer) if peer.kind != PeerKind::DuckDbS3 => peer.insert("events", appended),
            _ => self.register("events", lake, lake.keys().collect()).await,
        }
    }

    async fn register(&mut self, table: &str, lake: &Lake, keys: Vec<String>) -> Result<()> {
        let root = if self.kind == SideKind::Duckdb { SOURCE.to_owned() } else { format!("{}/", lake.directory().display()) };
        let urls: Vec<String> = keys.iter().map(|key| format!("{root}{key}")).collect();
        match &mut self.engine {
            Engine::Peer(peer) => peer.register(table, &urls)?,
            Engine::Plain(context) => {
                let view = context.read_parquet(urls, ParquetReadOptions::default()).await?.into_view();
                context.deregister_table(table)?;
                context.register_table(table, view)?;
            }
            Engine::Server(..) | Engine::Program(_) => {}
        }
        Ok(())
    }

    /// Runs each viewer's statements in order, with all viewers running concurrently.
    pub(super) async fn run(&mut self, viewers: &[Vec<String>]) -> Result<SessionResults> {
        if let Engine::Peer(peer) = &mut self.engine {
            return peer.run_sessions(viewers);
        }
        let started = Instant::now();
        let results = join_all(viewers.iter().map(|statements| self.run_in_order(statements))).await;
        Ok(SessionResults { elapsed: started.elapsed(), results: results.into_iter().flatten().collect() })
    }

    async fn run_in_order(&self, statements: &[String]) -> Vec<std::result::Result<QueryResult, String>> {
        let mut results = Vec::with_capacity(statements.len());
        for sql in statements {
            let running = async {
                match (&self.engine, self.client_of(self.statements.fetch_add(1, Ordering::Relaxed) % self.nodes)) {
                    (Engine::Plain(context), _) => QueryResult::of_context(context, sql).await,
                    (_, client) => QueryResult::of_server(client.ok_or("there is no server")?, sql).await,
                }
            };
            results.push(match tokio::time::timeout(self.timeout, running).await {
                Ok(result) => result.map_err(|error| error.to_string()),
                Err(_) => Err(timed_out(self.timeout)),
            });
        }
        results
    }

    pub(super) async fn stop(self) {
        if let Engine::Server(servers) = self.engine {
            for (server, client) in servers {
                drop(client);
                server.shutdown().await;
            }
        }
    }
}
