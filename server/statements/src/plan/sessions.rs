//! The server's `DataFusion` session states, with the server's limits and the functions that depend on the caller.
//!
//! The states are built once, and each statement gets a copy.
//! A copy holds several hundred function names, so later statements reuse it.

use std::ops::Deref;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use datafusion::catalog::CatalogProviderList;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::ScalarUDF;
use datafusion::prelude::SessionConfig;
use flightcache_base::opaque::Opaque;
use flightcache_guard::exempt;
use flightcache_pipeline::{Memory, OperatorMemory, Profile};
use flightcache_postgres::IntervalStyle;
use flightcache_proto::{Error, Result};
use parking_lot::Mutex;

use super::folded_values::FoldedValues;
use crate::catalog::default_scope;
use crate::parse::{Grammar, VALUES_FUNCTION};
use crate::{CATALOG, SCHEMA, SqlConfig};

/// Maximum bytes that a sort reserves for merging its spill files. This is `DataFusion`'s default.
const MAX_SPILL_RESERVATION_BYTES: usize = 10 << 20;
/// The memory that each sort reserves for merging spill files is the total SQL memory divided by this number. The fraction is
/// small because a statement with many spilling joins can have two dozen sorts.
const SPILL_RESERVATION_SHARE: u64 = 64;

/// A batch of a statement that has to run in little memory has one row for this many bytes of SQL memory, within the two bounds.
const MEMORY_BYTES_PER_BATCH_ROW: u64 = 64 << 10;
const MIN_SMALL_BATCH_ROWS: u64 = 256;
const MAX_SMALL_BATCH_ROWS: u64 = 2_048;

/// Minimum bytes of Parquet for which a scan is split into partitions.
///
/// A cluster uses the lower `MIN_SPLIT_BYTES`, because a single partition keeps a statement on one node.
const DEFAULT_MIN_SPLIT_BYTES: u64 = 10 << 20;
const MIN_SPLIT_BYTES: u64 = 1 << 20;

/// Maximum number of session state copies that are kept for later statements.
const MAX_SPARE_STATES: usize = 16;

/// Which operators of a statement are planned so that they can spill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spilling {
    /// An operator is planned to spill to disk only if it is estimated not to fit into memory.
    AsEstimated,
    /// Operators are planned as estimated, but run on all nodes, and without the rewrites that trade one node's memory for speed.
    OnAllNodes,
    /// All operators are planned to spill, because an earlier attempt underestimated its memory use.
    All,
    /// All operators are planned to spill, and the plan has as few partitions as possible. Each partition has its own operators,
    /// so fewer partitions leave more memory for each operator.
    InFewPartitions,
}

impl Spilling {
    pub(crate) fn memory(self) -> Memory {
        match self {
            Self::AsEstimated => Memory::Ample,
            Self::OnAllNodes => Memory::Short,
            Self::All | Self::InFewPartitions => Memory::Exhausted,
        }
    }

    pub(crate) fn is_forced(self) -> bool {
        matches!(self, Self::All | Self::InFewPartitions)
    }
}

pub(crate) struct SessionStates {
    base: Opaque<SessionState>,
    spilling: Opaque<SessionState>,
    /// Bytes of memory for statements on one node.
    memory_bytes: u64,
    can_spill: bool,
    /// A pool of idle session states for reuse, most recently used last. The lock guards list operations only, and is taken
    /// within `exempt`.
    spares: Opaque<Mutex<Vec<StateCopy>>>,
}

/// The properties that a pooled session state must have in order to be reused for a statement.
#[derive(Clone, PartialEq)]
struct Kind {
    spills: bool,
    zone: Option<Arc<str>>,
    interval_style: IntervalStyle,
    grammar: Grammar,
}

#[derive(Clone)]
struct StateCopy {
    state: SessionState,
    kind: Kind,
    /// The state's configuration before any statement changed it.
    config: SessionConfig,
}

/// The session state of one statement.
///
/// Dropping this value, also on cancellation or a panic, undoes the statement's changes and returns the session state to a pool
/// for reuse.
#[derive(Clone)]
pub(crate) struct StatementState {
    /// The session state. This is `None` only during `drop`.
    copy: Option<StateCopy>,
    home: Arc<SessionStates>,
    /// The names of the statement's own functions, each with the function that it shadows, if any.
    hidden: Vec<(String, Option<Arc<ScalarUDF>>)>,
}

impl StatementState {
    pub(crate) fn config_mut(&mut self) -> &mut SessionConfig {
        self.state().config_mut()
    }

    pub(super) fn register_catalog_list(&mut self, catalogs: Arc<dyn CatalogProviderList>) {
        self.state().register_catalog_list(catalogs);
    }

    /// Registers functions for this statement only, so the functions may depend on the caller.
    pub(super) fn add_functions(&mut self, functions: Vec<ScalarUDF>) -> Result<()> {
        for function in functions {
            self.hidden.push((function.name().to_owned(), self.scalar_functions().get(function.name()).cloned()));
            self.state().register_udf(Arc::new(function)).map_err(|e| Error::internal(e.strip_backtrace()))?;
        }
        Ok(())
    }

    fn state(&mut self) -> &mut SessionState {
        &mut self.copy.as_mut().expect("only `drop` takes the copy").state
    }
}

impl Deref for StatementState {
    type Target = SessionState;

    fn deref(&self) -> &SessionState {
        &self.copy.as_ref().expect("only `drop` takes the copy").state
    }
}

impl Drop for StatementState {
    fn drop(&mut self) {
        let Some(mut copy) = self.copy.take() else { return };
        copy.state.register_catalog_list(Arc::clone(self.home.base.catalog_list()));
        exempt(|| {
            for (name, hidden) in self.hidden.drain(..).rev() {
                if copy.state.deregister_udf(&name).is_err() || hidden.is_some_and(|it| copy.state.register_udf(it).is_err()) {
                    return;
                }
            }
            *copy.state.config_mut() = copy.config.clone();
            let mut spares = self.home.spares.lock();
            let oldest = (spares.len() == MAX_SPARE_STATES).then(|| spares.remove(0));
            spares.push(copy);
            drop((spares, oldest));
        });
    }
}

impl SessionStates {
    pub(crate) fn new(config: &SqlConfig, runtime_env: &Arc<RuntimeEnv>) -> Result<Self> {
        let session = |spills| {
            let profile = Profile::Server { spills };
            let mut state = flightcache_pipeline::session(profile, options(config), Arc::clone(runtime_env))?;
            state.register_udtf(VALUES_FUNCTION, Arc::new(FoldedValues));
            super::setting_functions::register(&mut state)?;
            super::caller_functions::register(&mut state).map(|()| Opaque::new(state))
        };
        let session = |spills| session(spills).map_err(|e| Error::internal(e.strip_backtrace()));
        let can_spill = config.spill_bytes > 0;
        let spares = Opaque::new(Mutex::default());
        Ok(Self { base: session(false)?, spilling: session(true)?, memory_bytes: config.memory_bytes, can_spill, spares })
    }

    pub(crate) fn base(&self) -> &SessionState {
        &self.base
    }

    /// Returns the session state for a statement in which `now()` returns `now`, and whose joins may use the memory
    /// of `nodes` nodes.
    pub(super) fn of_statement(
        self: &Arc<Self>,
        spilling: Spilling,
        now: DateTime<Utc>,
        nodes: usize,
        zone: Option<Arc<str>>,
        interval_style: IntervalStyle,
        grammar: Grammar,
    ) -> Result<StatementState> {
        let mut copy = self.copy(Kind { spills: spilling.is_forced(), zone, interval_style, grammar })?;
        let state = &mut copy.state;
        let mut join_bytes = self.memory_bytes as f64 * nodes as f64;
        if spilling == Spilling::InFewPartitions {
            let rows = (self.memory_bytes / MEMORY_BYTES_PER_BATCH_ROW).clamp(MIN_SMALL_BATCH_ROWS, MAX_SMALL_BATCH_ROWS);
            *state.config_mut() = state.config().clone().with_target_partitions(1).with_batch_size(rows as usize);
            // `DataFusion` plans only hash joins for a single partition. None of them fits this budget, so all are replaced.
            join_bytes = f64::NEG_INFINITY;
        }
        if self.can_spill {
            state.config_mut().set_extension(Arc::new(OperatorMemory(join_bytes)));
        }
        state.mark_start_execution();
        state.execution_props_mut().query_execution_start_time = Some(now);
        Ok(StatementState { copy: Some(copy), home: Arc::clone(self), hidden: Vec::new() })
    }

    fn copy(&self, kind: Kind) -> Result<StateCopy> {
        let spare = exempt(|| {
            let mut spares = self.spares.lock();
            spares.iter().rposition(|spare| spare.kind == kind).map(|at| spares.remove(at))
        });
        if let Some(spare) = spare {
            return Ok(spare);
        }
        let mut state = SessionState::clone(if kind.spills { &self.spilling } else { &self.base });
        let set = flightcache_functions::set_time_zone(&mut state, kind.zone.as_deref());
        set.and_then(|()| super::setting_functions::register(&mut state)).map_err(|e| Error::internal(e.strip_backtrace()))?;
        if kind.grammar == Grammar::Postgres {
            flightcache_postgres::use_dialect(&mut state, default_scope(), kind.interval_style)
                .map_err(|e| Error::internal(e.strip_backtrace()))?;
        }
        Ok(StateCopy { config: state.config().clone(), state, kind })
    }
}

fn options(config: &SqlConfig) -> SessionConfig {
    let is_cluster = config.is_cluster;
    SessionConfig::new()
        .with_default_catalog_and_schema(CATALOG, SCHEMA)
        .with_create_default_catalog_and_schema(false)
        // The statement's catalog has its own information schema.
        .with_information_schema(false)
        // Only a plan with several partitions can run on several nodes.
        .with_target_partitions(flightcache_base::cores::count().max(if is_cluster { 2 } else { 1 }))
        .set_u64(
            "datafusion.optimizer.repartition_file_min_size",
            if is_cluster { MIN_SPLIT_BYTES } else { DEFAULT_MIN_SPLIT_BYTES },
        )
        // Each batch that is spilled between operators gets its own file. With several open files, the reader of the first file
        // may wait forever for a batch that is in the next file (apache/datafusion#24883).
        .set_u64("datafusion.execution.max_spill_file_size_bytes", 1)
        // With a small memory pool, reserve less memory for merging a sort's spill files.
        .with_sort_spill_reservation_bytes(
            ((config.memory_bytes / SPILL_RESERVATION_SHARE) as usize).min(MAX_SPILL_RESERVATION_BYTES),
        )
}
