//! The pipeline that turns SQL into a plan. Every session of the server and of the Python package is built here from a
//! [`Profile`].
//!
//! ```text
//!  text --parser--> syntax tree --rewrites--> --planner, with its hooks--> plan
//!       --analyzer--> --optimizer--> --physical rules--> operators
//! ```
//!
//! **`order.rs` lists every hook and rule in the order in which it runs.** They are defined in this crate's dependencies. The
//! dependencies register only five hooks themselves, which hold per-statement data, and `order.rs` documents their positions too.
//!
//! The `.slt` files in `cases/` say what statements mean. The tests in `faults/` say when a workaround for a library can be
//! deleted.

pub mod barrier;
#[cfg(test)]
mod calendar_tests;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod growth_tests;
mod order;
mod rules;
mod task;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::prelude::SessionConfig;
use flightcache_datafusion::fields::field_of_items;
use flightcache_datafusion::identifiers::FILE_NAMES;
use flightcache_datafusion::rules::without_aggregate_dynamic_filters;

pub use self::rules::{
    OperatorMemory, StepBound, end_joins_with, optimize, optimize_joins, replay_held_rows, shares_rows, with_distinct_calls,
    with_predicate,
};
pub use self::task::{Memory, rewrite_task};

/// The purpose of a session, which determines its planning rules and options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Plans the server's statements, in both dialects. `spills` selects plans that spill to disk, for statements that do not fit
    /// in memory.
    Server { spills: bool },
    /// The statements that the Python package runs in its own process.
    Python,
    /// Plans scan filters, which are single expressions. The filter planner adds its own arithmetic checks.
    Filter,
}

impl Profile {
    fn is_server(self) -> bool {
        matches!(self, Self::Server { .. })
    }
}

/// Builds a session. `config` has the caller's own options, such as its catalog and its partitions.
pub fn session(profile: Profile, config: SessionConfig, runtime: Arc<RuntimeEnv>) -> Result<SessionState> {
    let config = options(profile, config).with_extension(Arc::new(order::syntax_rewrites())).with_extension(Arc::new(FILE_NAMES));
    let mut state = SessionStateBuilder::new().with_config(config).with_runtime_env(runtime).with_default_features().build();
    flightcache_functions::register(&mut state)?;
    if profile != Profile::Filter {
        flightcache_datafusion::checked::register_functions(&mut state)?;
    }
    if profile.is_server() {
        flightcache_postgres::register(&mut state)?;
        // Plans received from other nodes refer to this function by name.
        state.register_udf(field_of_items())?;
    }
    let correct_calls = flightcache_corrections::register(&mut state)?;

    let mut session = SessionStateBuilder::new_from_existing(state)
        .with_relation_planners(order::relation_planners())
        .with_expr_planners(order::expression_planners(profile))
        .with_optimizer_rules(order::optimizer(profile, correct_calls))
        .with_query_planner(order::query_planner(profile))
        .with_physical_optimizer_rules(order::physical_optimizer(profile));
    *session.analyzer() = Some(order::analyzer(profile));
    Ok(session.build())
}

fn options(profile: Profile, config: SessionConfig) -> SessionConfig {
    let mut config = without_aggregate_dynamic_filters(config);
    let options = config.options_mut();
    // Top-k aggregation splits NaN keys into several groups, and allocates memory for its whole limit at once.
    options.optimizer.enable_topk_aggregation = false;
    // This pushdown confuses columns that have the same name. `FieldsPlanner` replaces it.
    options.optimizer.enable_leaf_expression_pushdown = false;
    // The logical and physical planners disagree on the nullability of `CASE`. Operators use only the physical schema.
    options.execution.skip_physical_aggregate_schema_check = true;
    // A plain `SELECT` from a view or a subquery preserves the inner `ORDER BY`.
    options.sql_parser.enable_subquery_sort_elimination = false;
    if let Profile::Server { spills } = profile {
        // Clients expect strings as `Utf8` rather than `Utf8View`.
        options.sql_parser.map_string_types_to_utf8view = false;
        // `JoinPlanner` chooses the build sides.
        options.optimizer.join_reordering = false;
        // `JOIN_FILTERS` replaces `DataFusion`'s join filters.
        options.optimizer.enable_join_dynamic_filter_pushdown = false;
        options.optimizer.prefer_hash_join = !spills;
    }
    config
}
