//! Starts a server's ports and background tasks, and shuts them down gracefully.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arrow_flight::flight_service_server::FlightServiceServer;
use flightcache::{ConnectOptions, Credentials};
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::record::Recorder;
use flightcache_cluster::profile::source_setting;
use flightcache_cluster::scaling::{self, NodeResources, ScalingAdvisor};
use flightcache_cluster::{Cluster, ClusterConfig, Environment, GossipKeys, GossipTiming, Identity, Profile, now_ms};
use flightcache_engine::engine::{Engine, EngineConfig};
use flightcache_object::{SourceConfig, SourceDefaults, SourceRegistry};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, FILE_DESCRIPTOR_SET, Node, NodeState, Result, SlotMap};
use flightcache_scratch::Scratch;
use flightcache_statements::{PLAN_VERSION, Sql};
use flightcache_write::WriteConfig;
use futures::FutureExt as _;
use futures::future::OptionFuture;
use http::HeaderValue;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::access::{Access, Port, SecureListener};
use crate::admin::{Admin, AdminConfig, Ports};
use crate::flight::{FlightPort, FlightcacheService, PortBounds, UnixSocket, serve};
use crate::postgres::PostgresPort;
use crate::readiness::Readiness;
use crate::reload::Reloader;
use crate::scratch::ClusterHost;
use crate::settings::{Flags, Settings, host_of};
use crate::span_export::SpanExporter;

/// Maximum size of a request, in bytes.
const MAX_REQUEST_BYTES: usize = 16 << 20;
/// Maximum size of a health check, in bytes. It is small because health checks need no authentication.
const MAX_HEALTH_BYTES: usize = 1 << 10;
/// Interval at which the gossip keys are refreshed from the current cluster secrets.
const KEYS_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of attempts, one second apart, to resolve this host's own name. A new host may take a while to appear in DNS.
const LOOKUPS: u32 = 30;
/// Minimum time allowed at the end of shutdown for moving newly written shards of scratch datasets to other nodes.
const LAST_HAND_OVER: Duration = Duration::from_secs(1);

/// A running server. Call [`Server::shutdown`] to stop it gracefully. If the server is dropped instead, it immediately stops
/// accepting new requests.
pub struct Server {
    flight_addr: SocketAddr,
    admin_addr: SocketAddr,
    postgres_addr: Option<SocketAddr>,
    unix_path: Option<PathBuf>,
    access: Arc<Access>,
    engine: Arc<Engine>,
    sql: Arc<Sql>,
    readiness: Readiness,
    stop: watch::Sender<bool>,
    /// The task that serves the Flight port, the Unix socket and the `PostgreSQL` port.
    flight: JoinHandle<()>,
    admin: JoinHandle<()>,
    /// Background work that requests depend on. During shutdown, it keeps running until the requests in flight have finished.
    background: AbortOnDropHandle<()>,
    /// The background work of the scratch store.
    scratch: Option<AbortOnDropHandle<()>>,
    /// The task that preloads the tables named in `[[warm]]` rules, and keeps them cached as they change.
    warming: AbortOnDropHandle<()>,
    /// The task that moves cached data to the nodes that are now responsible for it.
    mover: AbortOnDropHandle<()>,
    /// Whether the node's identity and disk cache survive a restart. If so, shutdown need not move cached data to other nodes.
    keeps_cache: bool,
    _revocation: AbortOnDropHandle<()>,
    /// Holds the lock on a standalone server's data directory. It is `None` in a cluster, where `Cluster` holds the lock.
    _identity: Option<Identity>,
    spans: Option<SpanExporter>,
    drain: Duration,
    drain_delay: Duration,
}

impl Server {
    /// Starts a server that reads from the sources configured in `settings`.
    pub async fn start(settings: &Settings) -> Result<Self> {
        Self::start_from(settings, None).await
    }

    /// Like [`Server::start`], but also takes the command-line flags that produced `settings`. Each configuration reload
    /// applies the flags again.
    pub(crate) async fn start_from(settings: &Settings, flags: Option<Flags>) -> Result<Self> {
        let metrics = Arc::new(Metrics::new().map_err(Error::internal_from)?);
        let sources = open_sources(settings, &metrics)?;
        let server = Self::launch(settings, flags, sources, metrics, true).await?;
        // Check the sources in the background and with a timeout, so that an unavailable object store cannot block startup.
        tokio::spawn(server.engine.sources().clone().warn_of_failing());
        Ok(server)
    }

    /// Starts a server that reads from `sources` instead of the sources configured in `settings`.
    #[doc(hidden)]
    pub async fn start_with(settings: &Settings, sources: SourceRegistry, metrics: Arc<Metrics>) -> Result<Self> {
        Self::launch(settings, None, sources, metrics, false).await
    }

    async fn launch(
        settings: &Settings,
        flags: Option<Flags>,
        sources: SourceRegistry,
        metrics: Arc<Metrics>,
        checks_sources: bool,
    ) -> Result<Self> {
        let flight_listener = listen(settings.listen).await?;
        let admin_listener = listen(settings.admin).await?;
        let local_addr = |listener: &TcpListener| listener.local_addr().map_err(Error::internal_from);
        let postgres_listener = OptionFuture::from(settings.postgres.map(listen)).await.transpose()?;
        let postgres_addr = postgres_listener.as_ref().map(local_addr).transpose()?;
        let unix_socket = match &settings.listen_unix {
            Some(path) => Some(UnixSocket::bind(path).await?),
            None => None,
        };
        let unix_path = unix_socket.as_ref().map(|socket| socket.path().to_owned());
        let (flight_addr, admin_addr) = (local_addr(&flight_listener)?, local_addr(&admin_listener)?);
        let access = match &settings.access {
            Some(access) => Access::start(access.clone()).await?,
            None => Access::open(),
        };
        let scheme = if access.has_tls() { "grpc+tls" } else { "grpc+tcp" };
        // TLS certificates usually cover host names, not IP addresses. A standalone TLS server therefore does not advertise its
        // IP address, and clients keep using the name that they connected to.
        let is_named = access.has_tls() && settings.cluster.is_none();
        let reachable = (!is_named && !flight_addr.ip().is_unspecified()).then(|| format!("{scheme}://{flight_addr}"));
        let uri = settings.advertise.clone().or(reachable);
        if let Some(uri) = &uri {
            access.set_location(uri);
        }
        let recorder =
            settings.record.as_deref().map(|path| Recorder::create(path, metrics.record_dropped.clone())).transpose()?;
        let keys = settings.access.is_some().then(|| GossipKeys::read(&access.cluster_secrets())).transpose();
        let keys = if settings.cluster.is_some() { keys? } else { None };
        let (definitions, is_volatile) = crate::definitions_directory::choose(settings, flags.is_some());
        let load_identity = || Identity::load(settings.data_directory.as_deref(), now_ms());
        let identity = settings.cluster.is_none().then(load_identity).transpose()?;
        let cluster = match &settings.cluster {
            None => Cluster::fixed(SlotMap::single(1, Node { id: flight_addr.to_string(), uri, ..Node::default() })),
            Some(name) => {
                let config = cluster_config(settings, name, uri, keys.clone()).await?;
                Cluster::start(config, load_identity()?, Environment::default(), &metrics).await?
            }
        };
        let engine = EngineConfig { connect: peer_options(settings, &access), ..settings.engine() };
        let mut sources = sources.with_stale_if_error(settings.stale_if_error).with_defaults(SourceDefaults {
            freshness: settings.freshness,
            timeout: settings.store_timeout,
            retries: settings.store_retries,
            metrics: Arc::clone(&metrics),
        });
        let cluster = Arc::new(cluster);
        let node = identity.as_ref().map_or_else(|| cluster.node_id().to_owned(), |identity| identity.uuid.to_string());
        let (scratch_host, removed_parts) = ClusterHost::new(Arc::clone(&cluster), node.clone());
        if settings.has_scratch() {
            sources = sources.with_scratch(open_scratch(settings, node, Arc::clone(&scratch_host)).await?);
        }
        let engine = Engine::new(&engine, sources, metrics, &cluster, recorder)?;
        // Block reads from the disk cache until this node has learned which data was erased while it was down. `Readiness` then
        // unblocks them.
        engine.store().disk().hold();
        scratch_host.connect(engine.peers());
        let writing = WriteConfig { writable: settings.writable.clone(), data_directory: settings.data_directory.clone() };
        let scratch = engine.scratch().map(|scratch| AbortOnDropHandle::new(tokio::spawn(Arc::clone(scratch).run())));
        let catalogs = engine.tables().catalogs();
        catalogs.configure(&settings.catalogs, engine.sources(), settings.freshness, settings.store_timeout)?;
        catalogs.configure_ducklakes(&settings.ducklakes, engine.sources(), settings.freshness, settings.store_timeout)?;
        engine.tables().discover(&settings.discovery_roots(true), &settings.discovery_roots(false), engine.ledger());
        // This setting is process-wide. Only ever turn it off, so that a server with default settings does not re-enable it for
        // another server in the same process.
        if !settings.sql_unwind {
            flightcache_guard::set_unwinding(false);
        }
        let sql = Sql::new(settings.sql(), Arc::clone(&engine), tokio::runtime::Handle::current())?;
        sql.table_writer.targets.configure(writing, tokio::runtime::Handle::current())?;
        engine.cluster().set_volatile(is_volatile);
        if let Some(directory) = &definitions {
            sql.keep_tables_in(directory).await?;
        }

        let (history, size, directory) = (Arc::clone(engine.history()), settings.history_size, settings.data_directory.clone());
        tokio::task::spawn_blocking(move || history.open(size.as_u64(), directory.as_deref()))
            .await
            .map_err(Error::internal_from)?;
        engine.warmer().configure(&settings.warm);
        engine.prefetcher().open(settings.prefetch && settings.reuse, settings.data_directory.clone()).await;

        let (health, health_service) = tonic_health::server::health_reporter();
        let readiness = Readiness::start(Arc::clone(&sql), health, checks_sources).await;
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()
            .map_err(|e| Error::internal(format!("reflection: {e}")))?;
        // The message size limit allows a request with a million row numbers.
        let flight =
            FlightServiceServer::new(FlightcacheService::new(Arc::clone(&sql))).max_decoding_message_size(MAX_REQUEST_BYTES);
        let routes = tonic::service::Routes::new(health_service.max_decoding_message_size(MAX_HEALTH_BYTES))
            .add_service(reflection)
            .add_service(flight)
            .prepare();
        let (stop, stopped) = watch::channel(false);
        let bounds = PortBounds {
            connections: settings.connections,
            handshake_timeout: settings.handshake_timeout,
            reader_timeout: settings.reader_timeout,
            request_memory: settings.request_memory.as_u64() as usize,
        };
        let export = |collector: &String| {
            let options = ConnectOptions::default();
            let options = if let Some(ca) = &settings.otlp_ca { options.ca(ca) } else { options };
            let headers = settings.otlp_headers.as_deref().unwrap_or_default();
            let (node, dropped) = (engine.cluster().node_id(), engine.metrics().spans_dropped.clone());
            SpanExporter::start(collector, options, headers, settings.otlp_ratio, node, dropped)
        };
        let spans = settings.otlp.as_ref().map(export).transpose()?;
        let queue = spans.as_ref().map(|spans| Arc::clone(spans.queue()));
        let port = FlightPort::new(Arc::clone(&sql), Arc::clone(&access), routes, stopped.clone(), bounds, queue);
        let requests = port.requests();
        let postgres = PostgresPort::new(port.requests(), bounds, port.request_budget(), stopped.clone());
        let postgres = OptionFuture::from(postgres_listener.map(|listener| postgres.serve(listener)));
        let secure = |listener, port| SecureListener::new(listener, Arc::clone(&access), port, settings.handshake_timeout);
        let flight_listener = secure(flight_listener, Port::Flight);
        let over_tcp = serve(flight_listener, port.clone());
        let over_unix = async move {
            if let Some(socket) = unix_socket {
                serve(socket, port.over_unix_socket()).await;
            }
        };
        let flight = async move {
            tokio::join!(over_tcp, over_unix, postgres);
        };
        let admin = AdminConfig {
            timeout: settings.handshake_timeout,
            reader_timeout: settings.reader_timeout,
            max_connections: settings.connections,
            host: settings.advertise.as_deref().and_then(host_of),
            is_loopback: admin_addr.ip().is_loopback(),
            prices: settings.prices,
        };
        let ports =
            Ports { admin: admin_addr, flight: flight_addr, postgres: postgres_addr, advertise: settings.advertise.clone() };
        let admin = Admin::new(admin, requests, readiness.flag(), ports);
        let admin_listener = secure(admin_listener, Port::Admin);
        let admin = admin.serve(admin_listener, stopped);
        let (flight, admin) = (tokio::spawn(flight), tokio::spawn(admin));
        engine.cluster().serve();
        let background = {
            let (access, engine, sql) = (Arc::clone(&access), Arc::clone(&engine), Arc::clone(&sql));
            async move {
                tokio::join!(
                    Arc::clone(&engine.changes).follow_renewals(),
                    Arc::clone(&sql).replicate_tables(),
                    engine.changes.evict_removed_parts(removed_parts),
                    engine.eraser.follow_erasures(),
                    engine.catch_up.replicate_changes(),
                    engine.peers().follow_health(),
                    crate::slow_store::follow(&engine),
                    crate::starvation::follow(),
                    engine.history().follow(),
                    sql.check_location(),
                    engine.store().tiers.catch_up_disk(),
                    keep_keys_current(&access, keys),
                    recommend_nodes(Arc::clone(&engine))
                )
            }
        };
        let background = AbortOnDropHandle::new(tokio::spawn(background.map(drop)));
        let warming =
            AbortOnDropHandle::new(tokio::spawn(Arc::clone(engine.warmer()).run(settings.warm_limits(), readiness.wait())));
        let mover = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&engine.mover).move_to_owners(settings.move_rate.as_u64())));
        let keeps_cache = settings.disk_persistent && settings.data_directory.is_some() && engine.stats().disk_capacity_bytes > 0;
        // The reloader gets its own task, so that revoking access rights still works if other background work fails.
        let reloader = Reloader::new(settings, flags, Arc::clone(&access), Arc::clone(&sql), shared_settings);
        let revocation = AbortOnDropHandle::new(tokio::spawn(reloader.run()));
        Ok(Self {
            flight_addr,
            admin_addr,
            postgres_addr,
            unix_path,
            access,
            engine,
            sql,
            readiness,
            stop,
            flight,
            admin,
            background,
            scratch,
            warming,
            mover,
            keeps_cache,
            _revocation: revocation,
            _identity: identity,
            spans,
            drain: settings.drain,
            drain_delay: settings.drain_delay_or_default(),
        })
    }

    /// Waits until the server is ready. A standalone server is ready immediately. A cluster node must first fetch the
    /// definitions of the tables created in its cluster. A node that finds a member older than the last release logs that member,
    /// and never becomes ready.
    pub async fn ready(&self) {
        self.readiness.wait().await;
    }

    /// Returns whether the Flight and admin ports use TLS.
    pub fn has_tls(&self) -> bool {
        self.access.has_tls()
    }

    /// Address of the Flight port.
    pub fn flight_addr(&self) -> SocketAddr {
        self.flight_addr
    }

    /// Returns the path of the Unix socket that also serves Flight, if one is configured.
    pub fn unix_path(&self) -> Option<&Path> {
        self.unix_path.as_deref()
    }

    /// Address of the admin port.
    pub fn admin_addr(&self) -> SocketAddr {
        self.admin_addr
    }

    /// Returns the address of the `PostgreSQL` port, or `None` if the port is disabled.
    pub fn postgres_addr(&self) -> Option<SocketAddr> {
        self.postgres_addr
    }

    /// Returns the cache engine, which plans and serves scans.
    #[doc(hidden)]
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Returns this node's view of the cluster's membership.
    #[doc(hidden)]
    pub fn cluster(&self) -> &Arc<Cluster> {
        self.engine.cluster()
    }

    /// Returns the SQL engine.
    #[doc(hidden)]
    pub fn sql(&self) -> &Arc<Sql> {
        &self.sql
    }

    /// Shuts the server down gracefully. Returns whether all requests in flight finished within the drain timeout.
    ///
    /// The server first hands its hash slots over to other nodes and stops accepting requests. While the remaining requests
    /// finish, it writes the in-memory cache to disk. Finally, it closes the access trace and exports the remaining spans.
    pub async fn shutdown(self) -> bool {
        self.readiness.withdraw().await;
        let deadline = tokio::time::Instant::now() + self.drain;
        let delay = tokio::time::sleep(self.drain_delay);
        let before = self.engine.slot_map();
        let is_drained = |node: &Node| node.id == self.engine.cluster().node_id() && node.state == NodeState::Draining;
        let is_restart = self.keeps_cache && !before.nodes().iter().any(is_drained);
        drop(self.mover);
        tokio::join!(self.engine.prefetcher().close(), self.engine.cluster().hand_over());
        // Move data to other nodes while this node still serves requests. Shards of scratch datasets go first, because they
        // cannot be reloaded from an object store. The deadlines leave part of the drain time for requests in flight.
        let chunks_deadline = tokio::time::Instant::now() + self.drain / 2;
        hand_over_shards(&self.engine, deadline - self.drain / 4).await;
        if !is_restart && before.nodes().len() > 1 {
            self.engine.mover.hand_over(&before, chunks_deadline).await;
        }
        // Keep the ports open for a while, because load balancers send requests until they notice that this server is not
        // ready.
        delay.await;
        // Sending fails only if all ports have already stopped.
        let _ = self.stop.send(true);
        let (flight, admin) = (self.flight.abort_handle(), self.admin.abort_handle());
        let ended = tokio::time::timeout_at(deadline, async { tokio::join!(self.flight, self.admin) });
        let (ended, ()) = tokio::join!(ended, self.engine.persist(deadline));
        flight.abort();
        admin.abort();
        self.sql.table_writer.close().await;
        // Hand this node's parts of temporary (scratch) datasets over to other nodes a second time. Writes that finished after
        // the first handover may have stored new parts here.
        if !hand_over_shards(&self.engine, deadline.max(tokio::time::Instant::now() + LAST_HAND_OVER)).await {
            tracing::warn!("some scratch shards were not handed over: other nodes have no room, or --drain is too short");
        }
        drop(self.background);
        self.engine.history().store().await;
        drop(self.scratch);
        // Close the disk cache only now, because requests and invalidations may have used it up to this point.
        self.engine.close_disks().await;
        // Stop the warming task only after the disks are closed. It pins the preloaded data, which the final disk writes could
        // otherwise evict.
        drop(self.warming);
        self.engine.cluster().leave().await;
        if let Some(recorder) = self.engine.recorder() {
            recorder.close().await;
        }
        if let Some(spans) = self.spans {
            spans.close().await;
        }
        ended.is_ok()
    }
}

/// Credentials that authenticate this server to the other servers of its cluster.
#[derive(Debug)]
struct PeerCredentials(Arc<Access>);

impl Credentials for PeerCredentials {
    fn authorization(&self, server: &str) -> Result<Option<HeaderValue>> {
        let Some(bearer) = self.0.peer_bearer(server) else { return Ok(None) };
        HeaderValue::from_str(&format!("Bearer {bearer}")).map(Some).map_err(|e| Error::internal(format!("a bearer: {e}")))
    }
}

/// Builds the registry of the sources in `settings`, without sending any request to an object store.
pub(crate) fn open_sources(settings: &Settings, metrics: &Metrics) -> Result<SourceRegistry> {
    settings.sources.iter().try_fold(SourceRegistry::default(), |sources, source| {
        let source = SourceConfig {
            url: &source.url,
            freshness: source.freshness.unwrap_or(settings.freshness),
            options: &source.options_without_discover(),
            timeout: settings.store_timeout,
            retries: settings.store_retries,
            follows_links: settings.access.is_none(),
        };
        sources.with_source(&source, metrics)
    })
}

/// Opens the store for scratch datasets, and restores their shards and manifests from the data directory. The caller must hold
/// the directory's lock.
async fn open_scratch(settings: &Settings, node: String, host: Arc<ClusterHost>) -> Result<Arc<Scratch>> {
    let config = flightcache_scratch::Config {
        node,
        directory: settings.data_directory.as_ref().map(|directory| directory.join("scratch")),
        capacity_bytes: settings.scratch_capacity.as_u64(),
        default_ttl: settings.scratch_ttl,
        max_ttl: settings.scratch_max_ttl,
        repair_delay: settings.scratch_repair_delay,
        repair_bytes_per_second: settings.scratch_repair_rate.as_u64(),
        seed: rand::random(),
    };
    let is_alone = settings.scratch_alone;
    let open = move || {
        let scratch = Scratch::open(config, host)?;
        if is_alone {
            tracing::warn!(
                "scratch_alone is on, so datasets that were deleted while this node was down reappear; turn it off again"
            );
            scratch.forget_peers()?;
        }
        Ok(scratch)
    };
    let opened = tokio::task::spawn_blocking(open).await;
    opened.map_err(|e| Error::internal(format!("opening the scratch datasets: {e}")))?
}

/// Returns the credentials and TLS options for connections to other servers of the cluster.
fn peer_options(settings: &Settings, access: &Arc<Access>) -> ConnectOptions {
    let Some(rules) = &settings.access else { return ConnectOptions::default() };
    let options = ConnectOptions::default().credentials(Arc::new(PeerCredentials(Arc::clone(access)))).plaintext(rules.plaintext);
    match &rules.ca {
        Some(ca) => options.ca(ca),
        None => options,
    }
}

/// Binds a TCP listener. The address `[::]` also accepts IPv4 connections, and falls back to `0.0.0.0` on a host without IPv6.
async fn listen(addr: SocketAddr) -> Result<TcpListener> {
    let bound = match TcpListener::bind(addr).await {
        Err(error) if addr.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != std::io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, addr.port())).await
        }
        bound => bound,
    };
    bound.map_err(|e| Error::invalid(format!("cannot listen on {addr}: {e}")))
}

/// Builds the configuration with which this node joins the cluster `name`. `uri` is the address at which other nodes reach it.
async fn cluster_config(settings: &Settings, name: &str, uri: Option<String>, keys: Option<GossipKeys>) -> Result<ClusterConfig> {
    let uri = uri.ok_or_else(|| Error::invalid("in a cluster, a server that listens on every address needs --advertise"))?;
    let gossip = settings.gossip_addr();
    let gossip_ip = match host_of(&uri) {
        Some(host) if gossip.ip().is_unspecified() && settings.advertise.is_some() => Some(own_ip(&host, gossip.ip()).await?),
        _ => Some(settings.listen.ip()),
    };
    Ok(ClusterConfig {
        name: name.to_owned(),
        seeds: settings.seeds.clone(),
        gossip,
        gossip_ip,
        uri,
        weight: settings.weight_or_capacity(),
        replicas: settings.replicas,
        profile: Arc::new(Profile::new(shared_settings(settings)).with_version(&PLAN_VERSION).with_zone(settings.zone.clone())),
        timing: GossipTiming { interval: settings.gossip_interval, detection_bound: settings.detection_bound },
        keys,
    })
}

/// Returns the name and value of each setting that should be equal on all nodes of a cluster.
fn shared_settings(settings: &Settings) -> Vec<(String, String)> {
    let sources = settings.sources.iter().map(|source| {
        let freshness = source.freshness.unwrap_or(settings.freshness);
        (source_setting(source.url.trim_end_matches('/')), freshness.to_string())
    });
    let tables = settings.tables.iter().map(|(name, url)| (format!("table {name}"), url.clone()));
    let catalogs = settings.catalogs.iter().map(|catalog| (format!("catalog {}", catalog.name()), catalog.summary()));
    let catalogs = catalogs.chain(settings.ducklakes.iter().map(|lake| (format!("catalog {}", lake.name()), lake.summary())));
    let rest = [("replicas", settings.replicas.to_string()), ("access", settings.access.is_some().to_string())];
    let writable = settings.writable.iter().map(|prefix| (format!("writable {prefix}"), true.to_string()));
    let max_ttl = humantime::format_duration(settings.scratch_max_ttl);
    let scratch = settings.has_scratch().then(|| (source_setting(SCRATCH_ROOT), format!("max ttl {max_ttl}")));
    let searched = settings.sources.iter().filter(|source| source.discover() == Some(true));
    let searched = searched.map(|source| (format!("discover {}", source.root_url()), true.to_string()));
    let layouts = settings.sources.iter().flat_map(|source| {
        let setting = move |name| Some((format!("{name} {}", source.root_url()), source.options.get(name)?.replace('\n', ", ")));
        [flightcache_object::FOLDER_TIME_OPTION, flightcache_object::EXCLUDE_OPTION].into_iter().filter_map(setting)
    });
    let named = sources.chain(searched).chain(layouts).chain(scratch).chain(writable).chain(tables).chain(catalogs);
    named.chain(rest.map(|(name, value)| (name.to_owned(), value))).collect()
}

/// Resolves this server's advertised `host` name to the IP address that other nodes should use. If the listen address `bound`
/// is IPv4, only IPv4 addresses are considered.
async fn own_ip(host: &str, bound: IpAddr) -> Result<IpAddr> {
    let mut attempt = 1;
    loop {
        let found = tokio::net::lookup_host((host, 0)).await;
        let ip = found.map(|mut found| found.find(|found| found.is_ipv4() || bound.is_ipv6()).map(|found| found.ip()));
        match ip {
            Ok(Some(ip)) => return Ok(ip),
            Ok(None) => return Err(Error::invalid(format!("advertise: {host} has no address that gossip can be reached at"))),
            Err(error) if attempt == LOOKUPS => return Err(Error::invalid(format!("advertise: {host}: {error}"))),
            Err(error) => tracing::info!(host, %error, "the advertised host name does not resolve yet; retrying"),
        }
        attempt += 1;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Moves this node's shards of scratch datasets to other nodes during shutdown. Returns true if no shard is left to move by
/// `deadline`.
async fn hand_over_shards(engine: &Engine, deadline: tokio::time::Instant) -> bool {
    let Some(scratch) = engine.scratch() else { return true };
    tokio::time::timeout_at(deadline, scratch.hand_over()).await == Ok(0)
}

/// Periodically derives the gossip keys from the current cluster secrets, until the future is dropped.
async fn keep_keys_current(access: &Access, keys: Option<GossipKeys>) {
    let Some(keys) = keys else { return };
    loop {
        tokio::time::sleep(KEYS_INTERVAL).await;
        if let Err(error) = keys.replace(&access.cluster_secrets()) {
            tracing::error!(%error, "gossip keeps its keys: new ones cannot be derived from the cluster secrets");
        }
    }
}

/// Periodically updates the metric for the recommended number of cluster nodes. This future never completes.
async fn recommend_nodes(engine: Arc<Engine>) {
    let cores = flightcache_base::cores::count() as f64;
    let mut scaling = ScalingAdvisor::new(NodeResources { cores, network: scaling::network() });
    let mut looks = tokio::time::interval(scaling::INTERVAL);
    loop {
        looks.tick().await;
        let nodes = engine.cluster().all_zones_map().nodes().iter().filter(|node| node.state == NodeState::Active).count();
        let recommended = scaling.recommend(engine.reports.counts(), nodes as u32);
        let for_shards = engine.scratch().map_or(0, |scratch| scratch.nodes_needed().min(2 * nodes));
        engine.metrics().recommended_nodes.set(i64::from(recommended).max(for_shards as i64));
    }
}
