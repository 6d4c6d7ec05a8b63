//! Settings: data from defaults, one TOML file, the environment and flags (`flags.rs`), in rising order of precedence.
//!
//! Only the `program` and `server` modules read the settings. They pass each component the configuration that it needs.

mod access;
mod default_host;
mod deserializer;
mod document;
mod file;
mod file_error;
mod flags;
mod keys;
mod lists;
mod masks;
mod paths;
mod prices;
mod sources;
#[cfg(test)]
mod spelling_tests;
mod sql_memory;
mod tables;
#[cfg(test)]
mod tests;
mod validate;
mod values;
mod views;
mod warm;
mod warnings;
mod writing;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{ArgAction, Args};
use flightcache::ConnectOptions;
use flightcache_base::memory_limit::memory_limit_bytes;
use flightcache_cluster::view::MAX_WEIGHT;
use flightcache_engine::engine::EngineConfig;
use flightcache_engine::warm::WarmLimits;
use flightcache_object::Freshness;
use flightcache_proto::action::WarmRule;
use flightcache_proto::{Error, Result};
use flightcache_statements::SqlConfig;
use flightcache_table::CatalogSettings;
pub use flightcache_table::DuckLakeSettings;
use flightcache_tiers::disk::{DiskConfig, WriteLimit};
use serde::{Deserialize, Serialize};

pub use self::access::AccessSettings;
pub(crate) use self::access::{DIGEST_PREFIX, limits_of};
pub(crate) use self::file::{access_despite_errors, settings_in};
pub use self::flags::Flags;
use self::masks::MASK;
pub use self::prices::Prices;

/// The default UDP port for gossip.
const GOSSIP_PORT: u16 = 50_053;
const DRAIN_DELAY: Duration = Duration::from_secs(5);
/// The timeout that stands for no limit. It is small enough to be added to an `Instant` without overflow.
const NO_SQL_TIMEOUT: Duration = Duration::from_hours(24 * 365 * 10);

/// The server's settings. Field names are the keys of the TOML file.
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "they are switches")]
pub struct Settings {
    /// Address of the Flight service, such as 0.0.0.0:50051 or localhost:50051.
    #[arg(long, env = "FLIGHTCACHE_LISTEN", value_name = "ADDR", value_parser = values::address_or_port)]
    #[serde(with = "keys::address_or_port")]
    pub listen: SocketAddr,
    /// Also serve Flight on this Unix socket, for clients on the same host: `grpc+unix://PATH`. The permissions of its directory
    /// decide who may connect.
    #[arg(long, env = "FLIGHTCACHE_LISTEN_UNIX", value_name = "PATH")]
    pub listen_unix: Option<PathBuf>,
    /// Address of the `PostgreSQL` port, for BI tools and drivers. Off by default.
    #[arg(long, env = "FLIGHTCACHE_POSTGRES", value_name = "ADDR", value_parser = values::address_or_port)]
    #[serde(with = "keys::address_or_port")]
    pub postgres: Option<SocketAddr>,
    /// Maximum connections on each port, and on the Unix socket. Additional connections wait, except on the --postgres port,
    /// which refuses them.
    #[arg(long, env = "FLIGHTCACHE_CONNECTIONS", value_name = "N")]
    pub connections: usize,
    /// Time limit for a new connection to send the HTTP/2 preface. On the admin port, it limits sending the request and reading
    /// the response.
    #[arg(skip)]
    #[serde(with = "keys::duration")]
    pub handshake_timeout: Duration,
    /// How long a client may stop reading a response before the response is aborted.
    #[arg(skip)]
    #[serde(with = "keys::duration")]
    pub reader_timeout: Duration,
    /// Memory for requests in flight (tickets, templates and messages), in addition to the cache. One connection may use at most
    /// a quarter. Each connection also has 64 KiB of its own, so that its small requests succeed whatever other connections send.
    #[arg(skip)]
    #[serde(with = "keys::memory_size")]
    pub request_memory: ByteSize,
    /// Address of the admin port (/metrics, /healthz, /readyz, and a page for operators).
    #[arg(long, env = "FLIGHTCACHE_ADMIN", value_name = "ADDR", value_parser = values::address_or_port)]
    #[serde(with = "keys::address_or_port")]
    pub admin: SocketAddr,
    /// IP address on which the Flight and admin ports listen if `listen` is not set. It applies only if `[access]` or `open` is
    /// set. The container image sets it to 0.0.0.0.
    #[arg(long, env = "FLIGHTCACHE_DEFAULT_HOST", value_name = "IP")]
    pub default_host: Option<IpAddr>,
    /// Flight address that clients and other nodes are told to use, such as `grpc+tcp://cache-0.example:50051` [default: the
    /// listen address, unless that is a wildcard].
    #[arg(long, env = "FLIGHTCACHE_ADVERTISE", value_name = "URI")]
    pub advertise: Option<String>,
    /// Memory for the cache, as a size such as 4GiB, or as a share of this process's memory limit such as 50%.
    #[arg(long, env = "FLIGHTCACHE_CAPACITY", value_name = "BYTES", value_parser = values::memory_size)]
    #[serde(with = "keys::memory_size")]
    pub capacity: ByteSize,
    /// Memory beyond the capacity, for store reads in flight and for evicted column chunks that are still being read [default: a
    /// quarter of the capacity, at least 256 MiB].
    #[arg(long, env = "FLIGHTCACHE_RESERVE", value_name = "BYTES", value_parser = values::memory_size)]
    #[serde(with = "keys::memory_size")]
    pub reserve: Option<ByteSize>,
    /// Directory on a local disk that extends the cache beyond memory, and keeps it warm across restarts. Repeatable.
    #[arg(long, env = "FLIGHTCACHE_DISK", value_name = "DIR", num_args = 1..)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disk: Vec<PathBuf>,
    /// Total size of the cache on disk, such as 500GiB. It is divided equally among the disks.
    #[arg(long, env = "FLIGHTCACHE_DISK_CAPACITY", value_name = "BYTES", value_parser = values::size)]
    #[serde(with = "keys::size")]
    pub disk_capacity: ByteSize,
    /// Maximum bytes written to the disks per second, and optionally per day: 200MiB, or 200MiB,5TiB.
    #[arg(long, env = "FLIGHTCACHE_DISK_WRITE_LIMIT", value_name = "BYTES", value_parser = values::write_limit)]
    #[serde(with = "keys::write_limit")]
    pub disk_write_limit: WriteLimit,
    /// Whether the disks and the data directory outlive the server. If on, the server treats SIGTERM as a restart, and does not
    /// move its cached data to other nodes [default: on].
    #[arg(long, env = "FLIGHTCACHE_DISK_PERSISTENT", value_name = "on|off", value_parser = values::switch, action = ArgAction::Set)]
    #[serde(with = "keys::switch")]
    pub disk_persistent: bool,
    /// Maximum cores to use; 0 for all.
    #[arg(long, env = "FLIGHTCACHE_CORES", value_name = "N")]
    pub cores: usize,
    /// Number of independently locked parts of the cache. There is at least one for each GiB of capacity, up to 1,024.
    #[arg(long, env = "FLIGHTCACHE_PARTITIONS", value_name = "N")]
    pub partitions: usize,
    /// Share of the capacity that is reserved for chunks used more than once, so that a large scan cannot evict them; 0 is plain
    /// LRU.
    #[arg(long, env = "FLIGHTCACHE_PROTECTED_SHARE", value_name = "0..1", value_parser = values::share)]
    #[serde(with = "keys::share")]
    pub protected_share: f64,
    /// Share of the capacity that warm rules may pin (protect from eviction), at most 0.9.
    #[arg(long, env = "FLIGHTCACHE_PIN_SHARE", value_name = "0..0.9", value_parser = values::share)]
    #[serde(with = "keys::share")]
    pub pin_share: f64,
    /// Share of the disk capacity that warm rules may pin, at most 0.5.
    #[arg(long, env = "FLIGHTCACHE_DISK_PIN_SHARE", value_name = "0..0.5", value_parser = values::share)]
    #[serde(with = "keys::share")]
    pub disk_pin_share: f64,
    /// Maximum bytes per second that this node loads for all warm rules and prefetching together.
    #[arg(long, env = "FLIGHTCACHE_WARM_RATE", value_name = "BYTES", value_parser = values::rate)]
    #[serde(with = "keys::rate")]
    pub warm_rate: ByteSize,
    /// Cache query results too, and reuse them for all users. They take at most 1/8 of the capacity.
    #[arg(long, env = "FLIGHTCACHE_REUSE", value_name = "on|off", value_parser = values::switch, action = ArgAction::Set)]
    #[serde(with = "keys::switch")]
    pub reuse: bool,
    /// Repeat the scans that recur on a table's new files, and check such tables for changes. This needs --reuse.
    #[arg(long, env = "FLIGHTCACHE_PREFETCH", value_name = "on|off", value_parser = values::switch, action = ArgAction::Set)]
    #[serde(with = "keys::switch")]
    pub prefetch: bool,
    /// Memory for the records of finished requests in `system.history`. With a data directory, they also take up to twice as much
    /// there. 0 keeps none.
    #[arg(long, env = "FLIGHTCACHE_HISTORY_SIZE", value_name = "BYTES", value_parser = values::size)]
    #[serde(with = "keys::size")]
    pub history_size: ByteSize,
    /// How stale cached data may be: a time such as 60s, `always` to check the store on each request, or `immutable`. A source's
    /// own `freshness` setting overrides this flag.
    #[arg(long, env = "FLIGHTCACHE_FRESHNESS", value_name = "BOUND")]
    #[serde(with = "keys::freshness")]
    pub freshness: Freshness,
    /// Maximum concurrent requests to object stores.
    #[arg(long, env = "FLIGHTCACHE_STORE_REQUESTS", value_name = "N")]
    pub store_requests: usize,
    /// How long a request to an object store may receive no data before it times out, such as 30s. A response that keeps arriving
    /// never times out.
    #[arg(long, env = "FLIGHTCACHE_STORE_TIMEOUT", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub store_timeout: Duration,
    /// Maximum number of retries of a failed request to an object store, with jittered exponential backoff.
    #[arg(long, env = "FLIGHTCACHE_STORE_RETRIES", value_name = "N")]
    pub store_retries: usize,
    /// While a store is down, serve cached data for this long past its freshness limit, such as 10m, and mark responses as stale.
    /// A source's own `stale_if_error` setting overrides this flag [default: 0, off].
    #[arg(long, env = "FLIGHTCACHE_STALE_IF_ERROR", value_name = "DURATION", value_parser = values::duration_or_off)]
    #[serde(with = "keys::duration_or_off")]
    pub stale_if_error: Duration,
    /// How far one scan reads ahead, in compressed bytes.
    #[arg(long, env = "FLIGHTCACHE_READ_AHEAD", value_name = "BYTES", value_parser = values::memory_size)]
    #[serde(with = "keys::memory_size")]
    pub read_ahead: ByteSize,
    /// How long a read waits for memory before it fails, such as 30s.
    #[arg(long, env = "FLIGHTCACHE_MEMORY_WAIT", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub memory_wait: Duration,
    /// Maximum concurrent SQL statements. Additional statements wait for up to --memory-wait.
    #[arg(long, env = "FLIGHTCACHE_SQL_STATEMENTS", value_name = "N")]
    pub sql_statements: usize,
    /// How long a SQL statement may run, including the time that its client takes to read the result, such as 10m; 0 for no
    /// limit.
    #[arg(long, env = "FLIGHTCACHE_SQL_TIMEOUT", value_name = "DURATION", value_parser = values::duration_or_off)]
    #[serde(with = "keys::duration_or_off")]
    pub sql_timeout: Duration,
    /// Interrupt a cancelled statement even inside a long function call. If off, that call runs to its end and may take any
    /// amount of memory.
    #[arg(long, env = "FLIGHTCACHE_SQL_UNWIND", value_name = "on|off", value_parser = values::switch, action = ArgAction::Set)]
    #[serde(with = "keys::switch")]
    pub sql_unwind: bool,
    /// Memory for the sorts, joins and aggregates of all SQL statements, in addition to the cache. Operations that do not fit
    /// spill to disk [default: half of the host's or cgroup's memory, after subtracting capacity, reserve and scratch datasets;
    /// at least 512 MiB].
    #[arg(long, env = "FLIGHTCACHE_SQL_MEMORY", value_name = "BYTES", value_parser = values::memory_size)]
    #[serde(with = "keys::memory_size")]
    pub sql_memory: ByteSize,
    /// In a cluster, a statement runs on all nodes if one of its scans is expected to return more than this many bytes of Arrow
    /// data, after filters and partial aggregates. Otherwise it runs on one node. If set to 1B, every statement runs on all
    /// nodes. With `auto`, the CPU time of earlier runs decides instead.
    #[arg(long, env = "FLIGHTCACHE_SQL_ONE_NODE", value_name = "BYTES", value_parser = values::size_or_auto)]
    #[serde(with = "keys::size_or_auto")]
    pub sql_one_node: values::SizeOrAuto,
    /// Maximum bytes that all running SQL statements together may spill to disk; 0 disables spilling.
    #[arg(long, env = "FLIGHTCACHE_SQL_SPILL", value_name = "BYTES", value_parser = values::size)]
    #[serde(with = "keys::size")]
    pub sql_spill: ByteSize,
    /// Directory for the spill files of SQL statements [default: the system's temporary directory].
    #[arg(long, env = "FLIGHTCACHE_SQL_SPILL_DIRECTORY", value_name = "DIR")]
    pub sql_spill_directory: Option<PathBuf>,
    /// How long running requests may go on after SIGTERM, such as 30s.
    #[arg(long, env = "FLIGHTCACHE_DRAIN", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub drain: Duration,
    /// How long the ports stay open after SIGTERM makes /readyz fail, so that load balancers notice [default: 5s, at most half of
    /// --drain; 0s if all ports are on loopback addresses].
    #[arg(long, env = "FLIGHTCACHE_DRAIN_DELAY", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub drain_delay: Option<Duration>,
    /// Record an access trace in this file, so that the reads of each request can be replayed. The file must be new or empty.
    #[arg(long, env = "FLIGHTCACHE_RECORD", value_name = "FILE")]
    pub record: Option<PathBuf>,
    /// Export spans over OTLP/gRPC to this OpenTelemetry collector, such as `http://collector:4317`.
    #[arg(long, env = "FLIGHTCACHE_OTLP", value_name = "URL")]
    pub otlp: Option<String>,
    /// Headers for the collector, such as an API key: `api-key=SECRET,tenant=lake`, with `%2C` for a comma. The variable
    /// `OTEL_EXPORTER_OTLP_HEADERS` overrides them. This setting has no flag, because other users of this host can read a command
    /// line.
    #[arg(skip)]
    pub otlp_headers: Option<String>,
    /// PEM file of the authorities that may sign the collector's certificate [default: those that this system trusts].
    #[arg(long, env = "FLIGHTCACHE_OTLP_CA", value_name = "FILE")]
    pub otlp_ca: Option<PathBuf>,
    /// Share of requests that are traced, unless the client sends `traceparent`.
    #[arg(long, env = "FLIGHTCACHE_OTLP_RATIO", value_name = "0..1", value_parser = values::share)]
    #[serde(with = "keys::share")]
    pub otlp_ratio: f64,
    /// Log format.
    #[arg(long, env = "FLIGHTCACHE_LOG_FORMAT", value_enum, ignore_case = true)]
    pub log_format: LogFormat,
    /// Log filter in `RUST_LOG` syntax, such as info or `flightcache_server=debug`.
    #[arg(long, env = "FLIGHTCACHE_LOG", value_name = "FILTER")]
    pub log: String,
    /// Name of the cluster to join [default: none; the node runs alone].
    #[arg(long, env = "FLIGHTCACHE_CLUSTER", value_name = "NAME")]
    pub cluster: Option<String>,
    /// Gossip address of another node. A host name may have several addresses, and is resolved again every 5 s. Repeatable.
    #[arg(long = "seed", env = "FLIGHTCACHE_SEED", value_name = "HOST:PORT", num_args = 1..)]
    #[serde(rename = "seed", skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<String>,
    /// UDP address for gossip between nodes [default: port 50053 at the IP address of --listen].
    #[arg(long, env = "FLIGHTCACHE_GOSSIP", value_name = "ADDR", value_parser = values::address)]
    #[serde(with = "keys::address")]
    pub gossip: Option<SocketAddr>,
    /// Directory that keeps the node's identity, created tables and scratch datasets across restarts.
    #[arg(long, env = "FLIGHTCACHE_DATA_DIRECTORY", value_name = "DIR")]
    pub data_directory: Option<PathBuf>,
    /// Whether the data directory outlives the node. If no node's does, CREATE and GRANT are refused [default: on].
    #[arg(long, env = "FLIGHTCACHE_DATA_PERSISTENT", value_name = "on|off", value_parser = values::switch, action = ArgAction::Set)]
    #[serde(with = "keys::switch")]
    pub data_persistent: bool,
    /// This node's share of the cached data, relative to the other nodes' weights [default: the capacity in MiB].
    #[arg(long, env = "FLIGHTCACHE_WEIGHT", value_name = "N")]
    pub weight: Option<u64>,
    /// Number of nodes that cache each row group. If nodes have different values, the highest applies.
    #[arg(long, env = "FLIGHTCACHE_REPLICAS", value_name = "N")]
    pub replicas: u32,
    /// This node's zone, such as us-east-1a. Each zone caches its own copy [default: none].
    #[arg(long, env = "FLIGHTCACHE_ZONE", value_name = "NAME")]
    pub zone: Option<String>,
    /// Maximum bytes per second to fetch from other nodes, at least 1MiB. A read that this limit would delay by more than 2 s
    /// goes to the object store instead [default: no limit].
    #[arg(long, env = "FLIGHTCACHE_PEER_BANDWIDTH", value_name = "BYTES", value_parser = values::rate)]
    #[serde(with = "keys::rate")]
    pub peer_bandwidth: Option<ByteSize>,
    /// Maximum bytes per second of cached data that this node hands over to other nodes when the cluster rebalances. The limit
    /// does not apply while the node drains [default: 64MiB].
    #[arg(long, env = "FLIGHTCACHE_MOVE_RATE", value_name = "BYTES", value_parser = values::rate)]
    #[serde(with = "keys::rate")]
    pub move_rate: ByteSize,
    /// Time between rounds of gossip, such as 200ms.
    #[arg(long, env = "FLIGHTCACHE_GOSSIP_INTERVAL", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub gossip_interval: Duration,
    /// Longest time to detect a crashed node, such as 5s. Detection takes at least a third of this time. The value must be at
    /// least 21 gossip intervals.
    #[arg(long, env = "FLIGHTCACHE_DETECTION_BOUND", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub detection_bound: Duration,
    /// Prefix within a source where clients may put and delete objects, such as `s3://lake/out/`, or the path of a directory.
    /// Repeatable [default: no store is written to].
    #[arg(long, env = "FLIGHTCACHE_WRITABLE", value_name = "URL", num_args = 1..)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub writable: Vec<String>,
    /// This node's quota for `scratch://` datasets, such as 16GiB. They are stored in the data directory. If there is no data
    /// directory, they use memory in addition to the cache [default: 0, off].
    #[arg(long, env = "FLIGHTCACHE_SCRATCH_CAPACITY", value_name = "BYTES", value_parser = values::size_or_off)]
    #[serde(with = "keys::size_or_off")]
    pub scratch_capacity: ByteSize,
    /// How long a scratch dataset lives if the write sets no TTL [default: 1d, or the maximum if that is shorter].
    #[arg(long, env = "FLIGHTCACHE_SCRATCH_TTL", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub scratch_ttl: Duration,
    /// The longest TTL that a write may set [default: 7d].
    #[arg(long, env = "FLIGHTCACHE_SCRATCH_MAX_TTL", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub scratch_max_ttl: Duration,
    /// How long a node may be gone before its shards of scratch datasets are rebuilt on other nodes [default: 10s].
    #[arg(long, env = "FLIGHTCACHE_SCRATCH_REPAIR_DELAY", value_name = "DURATION", value_parser = values::duration)]
    #[serde(with = "keys::duration")]
    pub scratch_repair_delay: Duration,
    /// After a restart, serve scratch datasets without first synchronizing with another node. Use it only if all other nodes are
    /// permanently lost, because deleted datasets may reappear [default: off].
    #[arg(long, env = "FLIGHTCACHE_SCRATCH_ALONE", value_name = "on|off", value_parser = values::switch, action = ArgAction::Set)]
    #[serde(with = "keys::switch")]
    pub scratch_alone: bool,
    /// Maximum bytes per second that this node reads to rebuild lost shards of scratch datasets [default: 64MiB].
    #[arg(long, env = "FLIGHTCACHE_SCRATCH_REPAIR_RATE", value_name = "BYTES", value_parser = values::rate)]
    #[serde(with = "keys::rate")]
    pub scratch_repair_rate: ByteSize,
    /// Location that the server may read: `s3://bucket/prefix/`, `gs://bucket/prefix/`, `az://container/prefix/`,
    /// `abfss://container@account.dfs.core.windows.net/prefix/`, `file:///directory/`, or the path of a directory. Repeatable.
    #[arg(long = "source", env = "FLIGHTCACHE_SOURCE", value_name = "URL", num_args = 1..)]
    #[serde(rename = "source", skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<SourceSettings>,
    /// Maps each table name to its URL, or to its [`TableDefinition`](flightcache_table::TableDefinition) as text. Also maps each
    /// view in the `[views]` section to its definition as text.
    #[arg(skip)]
    #[serde(skip_serializing_if = "BTreeMap::is_empty", with = "tables")]
    pub tables: BTreeMap<String, String>,
    /// Rules that keep tables cached as their files change.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "warm::deserialize")]
    pub warm: Vec<WarmRule>,
    /// Catalogs, whose tables are named `catalog.namespace.table`.
    #[arg(skip)]
    #[serde(rename = "catalog", skip_serializing_if = "Vec::is_empty")]
    pub catalogs: Vec<CatalogSettings>,
    /// The catalogs of the kind `ducklake`. The configuration file has them among the others, as `[[catalog]]`.
    #[arg(skip)]
    #[serde(skip)]
    pub ducklakes: Vec<DuckLakeSettings>,
    /// The object store's prices, used for the cost estimates on the admin web page.
    #[arg(skip)]
    pub prices: Prices,
    /// Give full access to anyone who can reach the server. To listen on an address other than loopback, set either this flag or
    /// an `[access]` section in the config file.
    #[arg(long, env = "FLIGHTCACHE_OPEN", value_name = "BOOL", value_parser = values::boolean)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub open: bool,
    /// The settings for TLS, authentication and roles.
    #[arg(skip)]
    pub access: Option<AccessSettings>,
    /// The configuration file from which these settings were read.
    #[arg(skip)]
    #[serde(skip)]
    pub file: Option<PathBuf>,
}

/// The settings of one source, which is a location that the server may read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(into = "sources::SourceEntry")]
pub struct SourceSettings {
    /// A prefix: `s3://`, `gs://`, `az://`, `abfss://` or `file://`.
    pub url: String,
    /// How stale this source's cached data may be. `None` uses the server's `freshness`.
    pub freshness: Option<Freshness>,
    /// The store's options under their `object_store` names (`endpoint_url`, `region`, `access_key_id`, …), which override
    /// environment variables. Every store also accepts `int96` (the unit of INT96 timestamps, `us` or `ns`), `stale_if_error` (a
    /// duration) and `full_schema`.
    pub options: BTreeMap<String, String>,
}

impl From<&str> for SourceSettings {
    fn from(url: &str) -> Self {
        Self { url: url.to_owned(), ..Self::default() }
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Settings {
    fn default() -> Self {
        let engine = EngineConfig::default();
        let warm = WarmLimits::default();
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 50_051)),
            listen_unix: None,
            postgres: None,
            connections: 4_096,
            handshake_timeout: Duration::from_secs(10),
            reader_timeout: Duration::from_mins(5),
            request_memory: ByteSize::mib(256),
            admin: SocketAddr::from(([127, 0, 0, 1], 50_052)),
            default_host: None,
            advertise: None,
            capacity: ByteSize(engine.capacity_bytes),
            reserve: None,
            disk: Vec::new(),
            disk_capacity: ByteSize(engine.disk.capacity_bytes),
            disk_write_limit: engine.disk.write_limit,
            disk_persistent: true,
            cores: 0,
            partitions: engine.partitions,
            protected_share: engine.protected_share,
            pin_share: warm.pin_share,
            disk_pin_share: warm.disk_pin_share,
            warm_rate: ByteSize(warm.bytes_per_second),
            reuse: engine.reuse,
            prefetch: true,
            history_size: ByteSize::mib(16),
            freshness: Freshness::default(),
            store_requests: engine.store_requests,
            store_timeout: Duration::from_secs(30),
            store_retries: 10,
            stale_if_error: Duration::ZERO,
            read_ahead: ByteSize(engine.read_ahead_bytes),
            memory_wait: engine.memory_wait,
            sql_statements: 128,
            sql_unwind: true,
            sql_timeout: Duration::from_hours(1),
            sql_memory: sql_memory::default_beside(engine.capacity_bytes + engine.reserve_bytes),
            sql_one_node: None,
            sql_spill: ByteSize::gib(8),
            sql_spill_directory: None,
            drain: Duration::from_secs(30),
            drain_delay: None,
            record: None,
            otlp: None,
            otlp_headers: None,
            otlp_ca: None,
            otlp_ratio: 1.0,
            log_format: LogFormat::Text,
            log: "info".to_owned(),
            cluster: None,
            seeds: Vec::new(),
            gossip: None,
            data_directory: None,
            data_persistent: true,
            weight: None,
            replicas: 1,
            zone: None,
            peer_bandwidth: None,
            move_rate: ByteSize::mib(64),
            gossip_interval: Duration::from_millis(200),
            detection_bound: Duration::from_secs(5),
            writable: Vec::new(),
            scratch_capacity: ByteSize(0),
            scratch_ttl: Duration::from_hours(24),
            scratch_max_ttl: Duration::from_hours(7 * 24),
            scratch_repair_delay: Duration::from_secs(10),
            scratch_alone: false,
            scratch_repair_rate: ByteSize::mib(64),
            sources: Vec::new(),
            tables: BTreeMap::new(),
            warm: Vec::new(),
            catalogs: Vec::new(),
            ducklakes: Vec::new(),
            prices: Prices::default(),
            open: false,
            access: None,
            file: None,
        }
    }
}

impl Settings {
    /// Returns [`Settings::reserve`] in bytes, or its default.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve.map_or((self.capacity.as_u64() / 4).max(256 << 20), |reserve| reserve.as_u64())
    }

    /// Returns [`Settings::drain_delay`] or its default. The default is zero if all ports are on loopback, which no load balancer
    /// reaches.
    pub(crate) fn drain_delay_or_default(&self) -> Duration {
        let is_local = [self.listen, self.admin].into_iter().chain(self.postgres).all(|addr| addr.ip().is_loopback());
        let default = if is_local { Duration::ZERO } else { DRAIN_DELAY.min(self.drain / 2) };
        self.drain_delay.unwrap_or(default).min(self.drain)
    }

    /// Returns the configuration of the cache engine.
    pub fn engine(&self) -> EngineConfig {
        EngineConfig {
            capacity_bytes: self.capacity.as_u64(),
            reserve_bytes: self.reserve_bytes(),
            disk: DiskConfig {
                directories: self.disk.clone(),
                capacity_bytes: self.disk_capacity.as_u64(),
                write_limit: self.disk_write_limit,
            },
            partitions: self.partitions,
            protected_share: self.protected_share,
            reuse: self.reuse,
            memory_wait: self.memory_wait,
            store_requests: self.store_requests,
            read_ahead_bytes: self.read_ahead.as_u64(),
            peer_bytes_per_second: self.peer_bandwidth.map(|bytes| bytes.as_u64()),
            connect: ConnectOptions::default(),
        }
    }

    /// Returns the configuration of the SQL engine.
    pub fn sql(&self) -> SqlConfig {
        SqlConfig {
            tables: self.tables.clone(),
            memory_bytes: self.sql_memory.as_u64(),
            scratch_memory_bytes: self.scratch_memory_bytes(),
            spill_bytes: self.sql_spill.as_u64(),
            spill_directory: self.sql_spill_directory.clone(),
            statements: self.sql_statements,
            wait: self.memory_wait,
            timeout: if self.sql_timeout.is_zero() { NO_SQL_TIMEOUT } else { self.sql_timeout },
            is_cluster: self.cluster.is_some(),
            one_node_bytes: self.sql_one_node.map(|size| size.as_u64()),
            is_open: self.access.is_none(),
        }
    }

    /// Returns [`Settings::weight`], which defaults to the capacity in MiB.
    pub fn weight_or_capacity(&self) -> u64 {
        self.weight.unwrap_or(self.capacity.as_u64() >> 20).clamp(1, MAX_WEIGHT)
    }

    /// Returns [`Settings::gossip`], or its default.
    pub fn gossip_addr(&self) -> SocketAddr {
        self.gossip.unwrap_or(SocketAddr::new(self.listen.ip(), GOSSIP_PORT))
    }

    /// Returns the names of the catalogs of all kinds.
    pub(crate) fn catalog_names(&self) -> Vec<&str> {
        self.catalogs.iter().map(CatalogSettings::name).chain(self.ducklakes.iter().map(DuckLakeSettings::name)).collect()
    }

    /// Formats the settings as TOML. It masks the secrets in source options and catalogs, and the OTLP headers.
    pub fn to_toml(&self) -> Result<String> {
        let mut shown = self.clone();
        for source in &mut shown.sources {
            for (key, value) in &mut source.options {
                if masks::is_secret_option(key) || masks::has_secret(value) {
                    MASK.clone_into(value);
                }
            }
        }
        if let Some(headers) = &mut shown.otlp_headers {
            MASK.clone_into(headers);
        }
        let views = shown.take_views();
        let failed = |e| Error::internal(format!("settings: {e}"));
        let mut text = toml::to_string_pretty(&shown).map_err(failed)?;
        if !self.ducklakes.is_empty() {
            text.push('\n');
            text += &toml::to_string_pretty(&BTreeMap::from([("catalog", &self.ducklakes)])).map_err(failed)?;
        }
        if !views.is_empty() {
            text.push('\n');
            text += &toml::to_string_pretty(&BTreeMap::from([(views::SECTION, views)])).map_err(failed)?;
        }
        Ok(text)
    }
}

/// Returns the host of a Flight location, or `None` if the URI lacks a scheme, a host or a port.
pub(crate) fn host_of(uri: &str) -> Option<String> {
    let uri: http::Uri = uri.parse().ok()?;
    let host = uri.host()?.trim_matches(['[', ']']);
    (uri.scheme().is_some() && uri.port_u16().is_some() && !host.is_empty()).then(|| host.to_owned())
}
