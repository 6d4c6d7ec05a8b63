//! Corrections of single expressions, and of the rules that simplify them.
//!
//! ```text
//!  expression --casts.rs, floats.rs, operands.rs (permanent)--> --shields.rs--> DataFusion's simplifier --shields removed-->
//! ```
//!
//! `simplifier.rs` runs this pipeline in each optimizer pass, so it also covers the joins and aggregates that other rules
//! create. `volatile.rs` keeps the simplifier from duplicating a volatile operand, and `draws.rs` keeps all rules from merging
//! two volatile calls. `division.rs`, `types.rs`, `rounding.rs` and `calls.rs` run earlier, and correct types, casts and
//! individual functions.

mod calls;
mod casts;
mod division;
mod draws;
mod floats;
mod operands;
mod padded_keys;
mod replacements;
mod rounding;
mod shields;
mod simplifier;
mod types;
mod volatile;

use std::sync::Arc;

use datafusion::execution::SessionState;
use datafusion::logical_expr::ScalarUDF;
use flightcache_frontend::markers::Marker;

pub use self::division::WidenDividends;
pub use self::draws::NUMBER_DRAWS;
pub(crate) use self::draws::renumbered;
pub(crate) use self::floats::is_interval;
pub use self::padded_keys::{SPELL_PADDED_KEYS, spell_padded_keys};
pub use self::rounding::RoundCasts;
pub use self::simplifier::{OrientFilters, simplify_filter, simplify_guarded};
pub use self::types::ChooseTypes;
pub(crate) use self::volatile::let_function;

/// Returns the replacements for a session's faulty functions, and the internal functions that the corrections add to plans.
pub(crate) fn functions(state: &SessionState) -> Vec<Arc<ScalarUDF>> {
    let markers = [Marker::Opaque, Marker::Canonical, Marker::Dividend].map(Marker::function);
    state
        .scalar_functions()
        .values()
        .filter_map(calls::replacement)
        .chain(markers)
        .chain([flightcache_datafusion::castable::function()])
        .collect()
}
