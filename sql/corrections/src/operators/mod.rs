//! Corrections of joins, aggregates, windows and sorts, and of the rules that plan them.
//!
//! ```text
//!  SQL planner       dependencies.rs, shift_defaults.rs
//!  analyzer          grouping_keys.rs, frames.rs with range_keys.rs
//!  optimizer         rules.rs and dependencies.rs, around DataFusion's rules; then interval_keys.rs, calls.rs and sort_keys.rs
//!  physical rules    physical_rules.rs and filter_gates.rs, around DataFusion's;
//!                    properties.rs, before requirements.rs places sorts; streams.rs, after that
//!  execution         plain.rs, and `min` and `max` of flightcache_datafusion::aggregate::extremes
//! ```

mod calls;
mod dependencies;
mod deviations;
mod filter_gates;
mod frames;
mod grouping_keys;
mod interval_keys;
mod physical_rules;
mod plain;
mod properties;
mod quantiles;
mod range_keys;
mod requirements;
mod rules;
mod shift_defaults;
mod sort_keys;
mod streams;

use datafusion::common::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use flightcache_datafusion::aggregate::extremes;

pub use self::calls::CorrectCalls;
pub use self::dependencies::HideDependencies;
pub use self::frames::CHECK_WINDOWS;
pub use self::grouping_keys::NAME_GROUPING_KEYS;
pub use self::interval_keys::GroupIntervalsByLength;
pub use self::properties::HIDE_FALSE_PROPERTIES;
pub use self::rules::NameJoinKeys;
pub use self::shift_defaults::ShiftDefaults;
pub use self::sort_keys::ComputeSortKeys;
pub(crate) use self::sort_keys::SORT_KEY;
pub use self::streams::AVOID_FAULTY_STREAMS;

/// Wrappers that correct `DataFusion`'s logical optimizer rules. [`Around`](logical::Around) pairs a rule with its wrapper.
pub mod logical {
    pub use super::dependencies::{drop_repeated_keys, eliminate_joins, replace_distinct};
    pub use super::rules::{
        Around, drop_dependent_keys, extract_keys, flatten_joins, group_by_distinct_argument, merge_projections, push_filter,
    };
}

/// Wrappers that correct `DataFusion`'s physical optimizer rules. [`Around`](physical::Around) pairs a rule with its wrapper.
pub mod physical {
    pub use super::filter_gates::push_filters;
    pub use super::physical_rules::{Around, answer_from_statistics, keep_result_order, limit_windows, push_projections};
    pub use super::requirements::ensure_requirements;
}

pub(crate) fn register(state: &mut SessionState) -> Result<CorrectCalls> {
    let plain = plain::PlainAggregates::new(&state.aggregate_functions().values().cloned().collect::<Vec<_>>());
    for aggregate in plain.all().chain([extremes::min_udaf(), extremes::max_udaf()]) {
        state.register_udaf(aggregate)?;
    }
    state.register_udf(properties::opaque_udf())?;
    state.register_udf(sort_keys::sort_key_udf())?;
    Ok(CorrectCalls(plain))
}
