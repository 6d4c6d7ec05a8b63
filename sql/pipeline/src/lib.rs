//! The way from SQL to a plan.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::prelude::SessionConfig;
use flightcache_datafusion::identifiers::SyntaxRewrites;

/// Builds a session with all functions and rules.
pub fn session(config: SessionConfig) -> Result<SessionState> {
    let config = config
        .set_bool("datafusion.sql_parser.enable_subquery_sort_elimination", false)
        .set_bool("datafusion.sql_parser.map_string_types_to_utf8view", false)
        .with_extension(Arc::new(SyntaxRewrites(vec![flightcache_functions::bind_arrows_of_statement])));
    let builder = flightcache_functions::with_time_zones(flightcache_datafusion::with_exact_literals(SessionStateBuilder::new()))
        .with_config(config)
        .with_default_features()
        .with_query_planner(Arc::new(flightcache_corrections::CorrectedPlanner));
    let mut state = flightcache_datafusion::rules::with_rules(builder, None).build();
    flightcache_functions::register(&mut state)?;
    state.register_expr_planner(Arc::new(flightcache_dialect::parameters::OperandPlanner))?;
    flightcache_datafusion::checked::register(&mut state)?;
    flightcache_postgres::register(&mut state)?;
    Ok(flightcache_corrections::correct(state))
}
