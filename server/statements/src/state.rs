//! The server's sessions of the pipeline, with its limits and the functions that know the caller. They are built once, and each
//! statement gets a copy.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use datafusion::execution::SessionState;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::prelude::SessionConfig;
use flightcache_base::opaque::Opaque;
use flightcache_pipeline::{OperatorMemory, Profile};
use flightcache_proto::{Error, Result};

use super::plan::StatementCache;
use super::{CATALOG, SCHEMA, SqlConfig};

/// Memory that a sort keeps for merging what it spilled, at most: as by default.
const MAX_SPILL_RESERVATION_BYTES: usize = 10 << 20;
/// Each sort sets this part of the memory aside, and a statement of many joins that spill has two dozen sorts.
const SPILL_RESERVATION_SHARE: u64 = 64;

/// Partitions of a statement that has to do with little memory. In a single one joins would not spill.
const FEW_PARTITIONS: usize = 2;
/// And the rows of its batches, of which each sort holds some.
const SMALL_BATCH_ROWS: usize = 2_048;

/// Objects of less Parquet are read by one partition; in a cluster, where that keeps a statement on one node.
const DEFAULT_MIN_SPLIT_BYTES: u64 = 10 << 20;
const MIN_SPLIT_BYTES: u64 = 1 << 20;

/// Which operators of a statement are planned so that they can spill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spilling {
    /// Those that will not fit, by estimate.
    AsEstimated,
    /// All: an estimate was too low.
    All,
    /// All, and as few as can be, since they share the memory: each partition has its own.
    InFewPartitions,
}

pub(super) struct SessionStates {
    base: Opaque<SessionState>,
    spilling: Opaque<SessionState>,
    /// The memory of one node. `None` if nothing may spill.
    memory_bytes: Option<u64>,
    /// The statements and granted views that were analysed in these sessions.
    pub(super) plans: StatementCache,
}

impl SessionStates {
    pub(super) fn new(config: &SqlConfig, runtime_env: &Arc<RuntimeEnv>) -> Result<Self> {
        let session = |spills| {
            let profile = Profile::Server { is_cluster: config.one_node_bytes.is_some(), spills };
            let mut state = flightcache_pipeline::session(profile, options(config), Arc::clone(runtime_env))?;
            super::long_values::register(&mut state);
            super::setting_functions::register(&mut state)?;
            super::caller_functions::register(&mut state).map(|()| Opaque::new(state))
        };
        let session = |spills| session(spills).map_err(|e| Error::internal(e.strip_backtrace()));
        let memory_bytes = (config.spill_bytes > 0).then_some(config.memory_bytes);
        Ok(Self { base: session(false)?, spilling: session(true)?, memory_bytes, plans: StatementCache::default() })
    }

    pub(super) fn base(&self) -> &SessionState {
        &self.base
    }

    /// The session of a statement in which `now()` means `now`, and whose joins may take the memory of so many nodes.
    pub(super) fn of_statement(
        &self,
        spilling: Spilling,
        now: DateTime<Utc>,
        nodes: usize,
        zone: Option<Arc<str>>,
    ) -> Result<SessionState> {
        let mut state = SessionState::clone(if spilling == Spilling::AsEstimated { &self.base } else { &self.spilling });
        if spilling == Spilling::InFewPartitions {
            *state.config_mut() = state.config().clone().with_target_partitions(FEW_PARTITIONS).with_batch_size(SMALL_BATCH_ROWS);
        }
        if let Some(bytes) = self.memory_bytes {
            state.config_mut().set_extension(Arc::new(OperatorMemory(bytes as f64 * nodes as f64)));
        }
        if let Some(zone) = zone {
            let set = flightcache_functions::set_time_zone(&mut state, &zone);
            set.and_then(|()| super::setting_functions::register(&mut state))
                .map_err(|e| Error::internal(e.strip_backtrace()))?;
        }
        state.mark_start_execution();
        state.execution_props_mut().query_execution_start_time = Some(now);
        Ok(state)
    }
}

fn options(config: &SqlConfig) -> SessionConfig {
    let is_cluster = config.one_node_bytes.is_some();
    SessionConfig::new()
        .with_default_catalog_and_schema(CATALOG, SCHEMA)
        .with_create_default_catalog_and_schema(false)
        // The catalog has one of its own.
        .with_information_schema(false)
        // Only what has several partitions runs on several nodes.
        .with_target_partitions(flightcache_base::cores::count().max(if is_cluster { 2 } else { 1 }))
        .set_u64(
            "datafusion.optimizer.repartition_file_min_size",
            if is_cluster { MIN_SPLIT_BYTES } else { DEFAULT_MIN_SPLIT_BYTES },
        )
        // A file for each batch that waits between operators on disk: with several open ones, the reader of the first may wait for ever for a
        // batch that is in the next (apache/datafusion#24883).
        .set_u64("datafusion.execution.max_spill_file_size_bytes", 1)
        // A small pool has less to set aside for merging what was spilled.
        .with_sort_spill_reservation_bytes(
            ((config.memory_bytes / SPILL_RESERVATION_SHARE) as usize).min(MAX_SPILL_RESERVATION_BYTES),
        )
}
