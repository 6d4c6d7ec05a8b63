//! Corrections of joins, aggregates, windows and sorts, and of the rules that plan them.
//!
//! ```text
//!  SQL planner       dependencies.rs
//!  analyzer          grouping_keys.rs, frames.rs with range_keys.rs
//!  optimizer         rules.rs and dependencies.rs, around DataFusion's rules; then calls.rs and sort_keys.rs
//!  physical rules    physical_rules.rs and filter_gates.rs, around DataFusion's;
//!                    properties.rs, before sorts are placed; streams.rs, after that
//!  execution         plain.rs, and `min` and `max` of flightcache_datafusion::aggregate::extremes
//! ```

mod calls;
mod dependencies;
mod filter_gates;
mod frames;
mod grouping_keys;
mod physical_rules;
mod plain;
mod properties;
mod quantiles;
mod range_keys;
mod rules;
mod sort_keys;
mod streams;

use std::sync::Arc;

use datafusion::execution::session_state::SessionStateBuilder;
use flightcache_datafusion::aggregate::extremes;

pub(crate) use self::grouping_keys::NameGroupingKeys;
pub(crate) use self::sort_keys::SORT_KEY;

pub(crate) fn install(session: &mut SessionStateBuilder) {
    let options = session.config().get_or_insert_default().options_mut();
    // It splits the group of NaN, and allocates for its whole limit at once.
    options.optimizer.enable_topk_aggregation = false;
    // It confuses columns of the same name. `FieldsPlanner` of `flightcache_datafusion` does its job.
    options.optimizer.enable_leaf_expression_pushdown = false;
    // The logical and the physical planner differ in which `CASE` may be NULL. Operators use the physical schema only.
    options.execution.skip_physical_aggregate_schema_check = true;

    let aggregates = session.aggregate_functions().get_or_insert_default();
    let plain = plain::PlainAggregates::new(aggregates);
    aggregates.extend(plain.all().chain([extremes::min_udaf(), extremes::max_udaf()]));
    session.scalar_functions().get_or_insert_default().extend([properties::opaque_udf(), sort_keys::sort_key_udf()]);

    session.relation_planners().get_or_insert_default().push(Arc::new(dependencies::HideDependencies));
    session.analyzer().get_or_insert_default().rules.insert(0, Arc::new(frames::CheckWindows));

    let logical = &mut session.optimizer().get_or_insert_default().rules;
    logical.iter_mut().for_each(rules::wrap);
    let last = logical.iter().rposition(|rule| rule.name() == "optimize_projections").unwrap_or(logical.len());
    logical.insert(last, Arc::new(sort_keys::ComputeSortKeys));
    logical.insert(last, Arc::new(calls::CorrectCalls(plain)));
    logical.push(Arc::new(rules::NameJoinKeys));

    let physical = &mut session.physical_optimizers().get_or_insert_default().rules;
    physical.iter_mut().for_each(physical_rules::wrap);
    if let Some(at) = physical.iter().position(|rule| rule.name() == "EnsureRequirements") {
        physical.insert(at, Arc::new(properties::HideFalseProperties));
    }
    if let Some(at) = physical.iter().position(|rule| rule.name() == "SanityCheckPlan") {
        physical.insert(at, Arc::new(streams::AvoidFaultyStreams));
    }
}
