//! SQL over cached chunks. `DataFusion` plans and executes, and tables are read from the engine, in this process.
//!
//! A statement passes through these folders in order.
//! Each folder imports only the folders above it, and [`Sql`] is the facade over all of them.
//!
//! | folder | job |
//! |---|---|
//! | `request/` | A statement arrives with its caller, its parameters and the definitions that its [`Handle`] carries. |
//! | `parse/` | **Step 1.** The text is parsed into a statement, within the limits on size and depth. |
//! | `resolve/` | **Step 2.** Names are resolved to tables and views, with the caller's rights and snapshots. |
//! | `activity/` | The statement is listed, counted and cancelled, on this node and on the other nodes. |
//! | `catalog/` | The statement may read `information_schema`, `pg_catalog` and `system` besides its tables. |
//! | `plan/` | **Step 3.** The statement is analysed, its files are chosen, and its operators are planned. Plans are cached. |
//! | `stages/` | If a scan is expected to return much data, the statement's operators are distributed over the cluster. |
//! | `definitions/` | If the statement creates, drops or grants, the change is stored and replicated. |
//! | `run/` | **Step 4.** The statement is admitted, runs in a job, sends its result, and is retried if that may help. |
//! | `write/` | If the statement writes, the rows of its query go to the engine. |
//!
//! No state is kept for a client between its requests, so any node can serve any request.

mod activity;
mod catalog;
mod definitions;
mod parse;
mod plan;
mod request;
mod resolve;
mod run;
mod sql;
mod stages;
mod write;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub use flightcache_table::{MAX_NAME_BYTES, name_in_schema};

pub use self::activity::{ConnectionActivity, ConnectionsRequest, OpenConnection};
pub use self::definitions::{Dependencies, Restored, as_dump, declare_views};
pub use self::parse::{Assignment, SessionStatement, constants, shown_setting};
pub use self::parse::{Destination, MAX_SQL_BYTES};
pub use self::request::settings;
pub use self::request::settings::{canonical_time_zone, check_setting, set_option};
pub use self::request::{Handle, Parameters, Partition};
pub use self::resolve::Snapshots;
pub use self::resolve::TableNames;
pub use self::run::PreparedStatement;
pub use self::run::{Preparing, RunningStatement};
pub use self::sql::Sql;
pub use self::stages::{PATH as TASKS_PATH, PLAN_VERSION};

/// The public path of this crate, for [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server::sql";

/// The server's own catalog.
pub const CATALOG: &str = "flightcache";
/// The default schema of the server's own catalog. Roles that write datasets create further schemas.
pub const SCHEMA: &str = "public";

#[derive(Clone, Debug)]
pub struct SqlConfig {
    /// The configured tables.
    /// Maps each name to a URL, or to the text of a [`TableDefinition`](flightcache_table::TableDefinition).
    pub tables: BTreeMap<String, String>,
    /// Maximum bytes of memory for all running statements together, in addition to the cache.
    pub memory_bytes: u64,
    /// Maximum bytes of scratch shards that are held in memory. Statements cannot use this memory.
    pub scratch_memory_bytes: u64,
    /// Maximum bytes that all statements together may spill to disk. 0 disables spilling.
    pub spill_bytes: u64,
    /// The directory for spill files. Defaults to the system's temporary directory.
    pub spill_directory: Option<PathBuf>,
    /// Maximum number of statements that run concurrently.
    pub statements: usize,
    /// Maximum time that a statement waits for admission.
    pub wait: Duration,
    /// Maximum time that a statement may run.
    pub timeout: Duration,
    pub is_cluster: bool,
    /// A statement runs on all nodes if a scan returns more bytes than this. With `None`, CPU time decides instead.
    pub one_node_bytes: Option<u64>,
    /// Unused. Whether authentication applies is recorded in each request's caller instead.
    pub is_open: bool,
}

/// The size from which a scan counts as large, unless [`SqlConfig::one_node_bytes`] is set.
const LARGE_SCAN_BYTES: u64 = 128 << 20;
