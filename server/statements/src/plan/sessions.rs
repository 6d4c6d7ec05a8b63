//! The server's sessions of the pipeline, with its limits and the functions that know the caller. They are built once, and each
//! statement gets a copy. A copy has several hundred names of functions, so it is used again by a later statement.

use std::ops::Deref;
use std::sync::{Arc, Mutex};

use chrono::{DateTime, Utc};
use datafusion::catalog::CatalogProviderList;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::ScalarUDF;
use datafusion::prelude::SessionConfig;
use flightcache_base::opaque::Opaque;
use flightcache_guard::exempt;
use flightcache_pipeline::{OperatorMemory, Profile};
use flightcache_postgres::IntervalStyle;
use flightcache_proto::{Error, Result};

use super::folded_values::FoldedValues;
use crate::catalog::default_scope;
use crate::parse::{Grammar, VALUES_FUNCTION};
use crate::{CATALOG, SCHEMA, SqlConfig, lock};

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

/// Copies of the sessions that are kept for later statements.
const MAX_SPARE_STATES: usize = 16;

/// Which operators of a statement are planned so that they can spill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spilling {
    /// Those that will not fit, by estimate.
    AsEstimated,
    /// All: an estimate was too low.
    All,
    /// All, and as few as can be, since they share the memory: each partition has its own.
    InFewPartitions,
}

pub(crate) struct SessionStates {
    base: Opaque<SessionState>,
    spilling: Opaque<SessionState>,
    /// The memory of one node. `None` if nothing may spill.
    memory_bytes: Option<u64>,
    /// The copies that no statement uses, the latest last. The lock guards list operations only, and its holder is exempt.
    spares: Opaque<Mutex<Vec<StateCopy>>>,
}

/// A spare copy serves the statements of its kind.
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
    /// Its configuration before any statement changed it.
    config: SessionConfig,
}

/// The session of one statement. Dropping it, also on cancellation or a panic, undoes the statement's changes and makes it a
/// spare.
#[derive(Clone)]
pub(crate) struct StatementState {
    /// It is `None` only while it is dropped.
    copy: Option<StateCopy>,
    home: Arc<SessionStates>,
    /// The names of the statement's own functions, each with the function that it hides.
    hidden: Vec<(String, Option<Arc<ScalarUDF>>)>,
}

impl StatementState {
    pub(crate) fn config_mut(&mut self) -> &mut SessionConfig {
        self.state().config_mut()
    }

    pub(super) fn register_catalog_list(&mut self, catalogs: Arc<dyn CatalogProviderList>) {
        self.state().register_catalog_list(catalogs);
    }

    /// Adds functions that no other statement gets, so they may know the caller.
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
            let mut spares = lock(&self.home.spares);
            let oldest = (spares.len() == MAX_SPARE_STATES).then(|| spares.remove(0));
            spares.push(copy);
            drop((spares, oldest));
        });
    }
}

impl SessionStates {
    pub(crate) fn new(config: &SqlConfig, runtime_env: &Arc<RuntimeEnv>) -> Result<Self> {
        let session = |spills| {
            let profile = Profile::Server { is_cluster: config.one_node_bytes.is_some(), spills };
            let mut state = flightcache_pipeline::session(profile, options(config), Arc::clone(runtime_env))?;
            state.register_udtf(VALUES_FUNCTION, Arc::new(FoldedValues));
            super::setting_functions::register(&mut state)?;
            super::caller_functions::register(&mut state).map(|()| Opaque::new(state))
        };
        let session = |spills| session(spills).map_err(|e| Error::internal(e.strip_backtrace()));
        let memory_bytes = (config.spill_bytes > 0).then_some(config.memory_bytes);
        let spares = Opaque::new(Mutex::default());
        Ok(Self { base: session(false)?, spilling: session(true)?, memory_bytes, spares })
    }

    pub(crate) fn base(&self) -> &SessionState {
        &self.base
    }

    /// The session of a statement in which `now()` means `now`, and whose joins may take the memory of so many nodes.
    pub(super) fn of_statement(
        self: &Arc<Self>,
        spilling: Spilling,
        now: DateTime<Utc>,
        nodes: usize,
        zone: Option<Arc<str>>,
        interval_style: IntervalStyle,
        grammar: Grammar,
    ) -> Result<StatementState> {
        let mut copy = self.copy(Kind { spills: spilling != Spilling::AsEstimated, zone, interval_style, grammar })?;
        let state = &mut copy.state;
        if spilling == Spilling::InFewPartitions {
            *state.config_mut() = state.config().clone().with_target_partitions(FEW_PARTITIONS).with_batch_size(SMALL_BATCH_ROWS);
        }
        if let Some(bytes) = self.memory_bytes {
            state.config_mut().set_extension(Arc::new(OperatorMemory(bytes as f64 * nodes as f64)));
        }
        state.mark_start_execution();
        state.execution_props_mut().query_execution_start_time = Some(now);
        Ok(StatementState { copy: Some(copy), home: Arc::clone(self), hidden: Vec::new() })
    }

    fn copy(&self, kind: Kind) -> Result<StateCopy> {
        let spare = exempt(|| {
            let mut spares = lock(&self.spares);
            spares.iter().rposition(|spare| spare.kind == kind).map(|at| spares.remove(at))
        });
        if let Some(spare) = spare {
            return Ok(spare);
        }
        let mut state = SessionState::clone(if kind.spills { &self.spilling } else { &self.base });
        if let Some(zone) = &kind.zone {
            let set = flightcache_functions::set_time_zone(&mut state, zone);
            set.and_then(|()| super::setting_functions::register(&mut state))
                .map_err(|e| Error::internal(e.strip_backtrace()))?;
        }
        if kind.grammar == Grammar::Postgres {
            flightcache_postgres::use_dialect(&mut state, default_scope(), kind.interval_style)
                .map_err(|e| Error::internal(e.strip_backtrace()))?;
        }
        Ok(StateCopy { config: state.config().clone(), state, kind })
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
