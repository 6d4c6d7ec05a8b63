//! The optimizer rules that make plans read through the cache, and push work into it.

mod aggregates;
pub(crate) mod barrier;
pub(crate) mod fields;
mod file_functions;
pub(crate) mod generic;
pub(crate) mod join_filters;
pub mod object_runs;
mod offsets;
pub(crate) mod output_size;
mod reroute;
mod shared_scans;
pub(crate) mod top;

use std::sync::Arc;

use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::physical_optimizer::optimizer::PhysicalOptimizer;
use datafusion::prelude::SessionConfig;

pub use aggregates::{AGGREGATE_PUSHDOWN, EAGER_AGGREGATION, UNORDER_PERCENTILES};
pub use file_functions::REPLACE_FILE_FUNCTIONS;
pub use offsets::{SKIP_ROW_GROUPS, skip_sorted_row_groups};
pub use reroute::Reroute;
pub use shared_scans::share_scans;

use self::fields::{FieldsPlanner, MERGE_FIELDS, NUMBER_PARAMETERS};
use self::join_filters::JOIN_FILTERS;
use self::top::SCAN_TOP_ROWS;
use crate::expressions::checked::GUARD_ARITHMETIC;

/// Adds the rules of this crate to a session, each at its required position.
///
/// The rules are [`Reroute`], if given, [`UNORDER_PERCENTILES`], [`EAGER_AGGREGATION`], [`GUARD_ARITHMETIC`],
/// [`AGGREGATE_PUSHDOWN`] and [`JOIN_FILTERS`]. A last rule makes a scan below `ORDER BY … LIMIT` read only the top rows.
///
/// Also applies [`without_aggregate_dynamic_filters`] to the builder's configuration, so call it after `with_config`.
/// It wraps the builder's query planner, so that scans read only the fields that are used. Call it after `with_query_planner`.
pub fn with_rules(mut builder: SessionStateBuilder, reroute: Option<Reroute>) -> SessionStateBuilder {
    let config = builder.config().take().unwrap_or_default();
    builder = builder.with_config(without_aggregate_dynamic_filters(config));
    let rules = builder.physical_optimizers().take();
    let mut rules = rules.map_or_else(|| PhysicalOptimizer::new().rules, |optimizer| optimizer.rules);
    let first = rules.iter().position(|rule| rule.name() == "FilterPushdown").unwrap_or(0);
    let after_filters = (first + 1).min(rules.len());
    rules.insert(after_filters, Arc::new(MERGE_FIELDS));
    rules.insert(after_filters, Arc::new(NUMBER_PARAMETERS));
    rules.insert(after_filters, Arc::new(GUARD_ARITHMETIC));
    rules.insert(first, Arc::new(EAGER_AGGREGATION));
    rules.insert(first, Arc::new(UNORDER_PERCENTILES));
    if let Some(reroute) = reroute {
        rules.insert(first, Arc::new(reroute));
    }
    rules.push(Arc::new(AGGREGATE_PUSHDOWN));
    rules.push(Arc::new(JOIN_FILTERS));
    rules.push(Arc::new(SCAN_TOP_ROWS));
    let planner = FieldsPlanner(builder.query_planner().take());
    builder.with_physical_optimizer_rules(rules).with_query_planner(Arc::new(planner))
}

/// Turns off the dynamic filters of `min` and `max`, with which `DataFusion` 55 skips rows that a result needs.
///
/// Such a filter ignores each aggregate whose argument is not a plain column, or whose value is still NULL. For
/// `min(a), max(b + 1)` the filter is `a < minimum`, whatever `b` is. A scan cannot distinguish it from the correct filter of
/// `ORDER BY a LIMIT 1`. So while these filters are on, scans decline all dynamic filters, and sorts and joins read more rows.
#[must_use]
pub fn without_aggregate_dynamic_filters(mut config: SessionConfig) -> SessionConfig {
    config.options_mut().optimizer.enable_aggregate_dynamic_filter_pushdown = false;
    config
}
