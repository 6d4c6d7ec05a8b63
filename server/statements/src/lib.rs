//! SQL over cached chunks: `DataFusion` plans and executes, tables are read from the engine, in this process.
//!
//! ```text
//!  Handle --statement/----> Statement --plan/, pipeline--> operators --run.rs, execution.rs--> batches <--> answers/
//!                                          |                 |
//!                        catalog.rs: names, URLs      local.rs: the engine as the tables' cache
//!                                                     (CachedTable and all below it: flightcache-datafusion)
//! ```
//!
//! Names may also be those of Iceberg REST and Glue catalogs (`external_catalogs.rs`). `information_schema.rs` lists all names, and `pg_catalog/` does so for `PostgreSQL`'s clients. Views are
//! inlined (`views.rs`), behind a barrier if they are granted without their tables (`granted/`), and `SHOW` becomes a query (`show.rs`).
//!
//! In a cluster, statements that read much run on all nodes (`stages/`). Those that only scan can be read from all nodes (`partitions.rs`).
//!
//! What a statement may take is bounded: its text (`statement_limits.rs`), its time and all that it allocates (`supervisor.rs`), what operators keep, in memory and
//! on disk (`memory/`).
//!
//! Rows are written by `write/`. Names may be made and dropped (`table/names.rs`), which all servers are told of (`replicate_tables.rs`, `learn_tables.rs`). A request brings its statement and its caller's
//! session: nothing is kept for a client ([`Handle`]) but, while an answer is read, how to cancel it (`statement_registry.rs`).
//! The `PostgreSQL` port lists its connections in `connection_registry.rs`.

mod answers;
mod arrivals;
mod caller_functions;
mod catalog;
mod connection_registry;
mod declared_views;
mod dump;
mod error;
mod execution;
mod external_catalogs;
mod file_metadata;
mod files;
mod function_names;
mod granted;
mod handle;
mod idle_readers;
mod information_schema;
mod joins;
mod learn_tables;
mod local;
mod long_values;
mod memory;
mod parameters;
mod partitions;
mod pg_catalog;
mod plan;
mod plan_version;
mod released;
mod replay;
mod replicate_tables;
mod run;
mod session;
mod session_changes;
mod setting_functions;
#[doc(hidden)]
pub mod settings;
mod show;
mod size;
mod snapshots;
mod stages;
mod state;
mod statement;
mod statement_limits;
mod statement_list;
mod statement_registry;
mod subqueries;
mod suggestions;
mod supervisor;
mod system;
mod table_changes;
mod table_lookups;
mod token_stream;
mod views;
mod write;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub use flightcache_table::{MAX_NAME_BYTES, name_in_schema};

#[doc(hidden)]
pub use connection_registry::{ConnectionActivity, ConnectionsRequest, OpenConnection};
#[doc(hidden)]
pub use declared_views::declare_views;
#[doc(hidden)]
pub use dump::as_dump;
pub use external_catalogs::TableNames;
pub use handle::Handle;
pub use parameters::Parameters;
pub use partitions::Partition;
pub use plan_version::PLAN_VERSION;
pub use released::StatementStream;
#[doc(hidden)]
pub use replay::{Dependencies, Restored};
pub use session::{PreparedStatement, Sql};
pub use settings::{canonical_time_zone, check_setting, set_option};
#[doc(hidden)]
pub use snapshots::Snapshots;
pub use stages::PATH as TASKS_PATH;
#[doc(hidden)]
pub use statement::{Assignment, SessionStatement, shown_setting};
pub use statement_limits::MAX_SQL_BYTES;
pub use write::Destination;

/// The public path of this crate, for [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server::sql";

/// The server's own catalog.
pub const CATALOG: &str = "flightcache";
/// Its default schema. Roles that write datasets make others.
pub const SCHEMA: &str = "public";

#[derive(Clone, Debug)]
pub struct SqlConfig {
    /// Tables: names, and the URLs they stand for, or the texts of their [`TableDefinition`](flightcache_table::TableDefinition)s.
    pub tables: BTreeMap<String, String>,
    /// Memory for all running statements together, beyond the cache.
    pub memory_bytes: u64,
    /// The quota of scratch shards that are held in memory. Statements cannot have that memory.
    pub scratch_memory_bytes: u64,
    /// Bytes that they may spill to disk together; 0 for none.
    pub spill_bytes: u64,
    /// Directory they spill to; without it the system's for temporary files.
    pub spill_directory: Option<PathBuf>,
    /// Statements that run at a time.
    pub statements: usize,
    /// How long the next one waits for one to end.
    pub wait: Duration,
    /// How long a statement may run.
    pub timeout: Duration,
    /// In a cluster, statements that read a table of more bytes than this run on all nodes.
    pub one_node_bytes: Option<u64>,
    /// Ignored: each caller says whether it was authenticated.
    pub is_open: bool,
}
