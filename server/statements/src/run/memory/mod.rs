//! Memory and disk of statements.
//!
//! 1. All statements share one pool (`pool.rs`). Sorts and aggregates spill when it refuses them (`spill.rs`).
//! 2. Hash joins cannot spill. Those that will not fit, by estimate, are planned as sort-merge joins (`flightcache_pipeline`).
//! 3. If an estimate was too low, the statement fails before its first row, and runs again: on all nodes, and then with only
//!    operators that spill (`run/retry.rs`).
//!
//! The pool knows only what operators declare. The guard (`run/supervisor.rs`) counts all that a statement allocates.

mod pool;
mod spill;

use std::sync::Arc;

use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::execution::runtime_env::{RuntimeEnv, RuntimeEnvBuilder};
use flightcache_proto::{Error, Result};
use object_store::memory::InMemory;

use self::pool::StatementPool;
use self::spill::SpillDirectory;
use crate::SqlConfig;

/// Bytes of SQL memory per spill file in a merge. The total SQL memory divided by this number limits how many files a sort
/// merges at once.
///
/// Without this bound, the first sort that merges would take the memory that all other sorts need.
/// TPC-H's query 21 has twenty concurrent sorts.
const MERGED_FILE_BYTES: u64 = 32 << 20;
const MIN_MERGED_FILES: u64 = 4;

/// Creates the runtime environment with the memory pool and the disk manager that all statements share.
///
/// An empty in-memory store replaces the local file system, so that no statement can read local files.
pub(super) fn runtime_env(config: &SqlConfig) -> Result<Arc<RuntimeEnv>> {
    let mode = if config.spill_bytes == 0 {
        DiskManagerMode::Disabled
    } else {
        let directory = SpillDirectory::new(config.spill_directory.as_deref(), config.spill_bytes);
        DiskManagerMode::Custom(Arc::new(directory.map_err(|e| Error::invalid(format!("sql_spill_directory: {e}")))?))
    };
    let merged_files = (config.memory_bytes / MERGED_FILE_BYTES).max(MIN_MERGED_FILES) as usize;
    let disk = DiskManagerBuilder::default().with_mode(mode).with_max_spill_merge_fan_in(merged_files);
    let runtime_env = RuntimeEnvBuilder::new()
        .with_memory_pool(Arc::new(StatementPool::new(config.memory_bytes as usize)))
        .with_disk_manager_builder(disk)
        .build_arc()
        .map_err(|e| Error::internal(e.strip_backtrace()))?;
    runtime_env.register_object_store(ObjectStoreUrl::local_filesystem().as_ref(), Arc::new(InMemory::new()));
    Ok(runtime_env)
}
