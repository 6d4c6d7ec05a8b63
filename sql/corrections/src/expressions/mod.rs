//! Corrections of single expressions, and of the rules that simplify them.
//!
//! ```text
//!  expression --casts.rs, floats.rs, operands.rs: for good--> --shields.rs--> DataFusion's simplifier --shields removed-->
//! ```
//!
//! `simplifier.rs` does so in each pass of the optimizer, and so also sees the joins and aggregates that other rules have made.
//! `division.rs`, `types.rs` and `calls.rs` act before that, on types and on single functions.

mod calls;
mod casts;
mod division;
mod floats;
mod operands;
mod shields;
mod simplifier;
mod types;

use std::sync::Arc;

use datafusion::execution::session_state::SessionStateBuilder;
use flightcache_datafusion::markers::Marker;

pub(crate) use self::floats::is_interval;
pub use self::simplifier::simplify_filter;
use self::simplifier::{GuardedSimplifier, OrientFilters};
pub(crate) use self::types::ChooseTypes;

pub(crate) fn install(session: &mut SessionStateBuilder) {
    let functions = session.scalar_functions().get_or_insert_default();
    for function in functions.iter_mut() {
        if let Some(replacement) = calls::replacement(function) {
            *function = replacement;
        }
    }
    functions.extend([Marker::Opaque, Marker::Canonical, Marker::Dividend].map(Marker::function));
    session
        .expr_planners()
        .get_or_insert_default()
        .splice(..0, [Arc::new(division::WidenDividends) as _, Arc::new(ChooseTypes) as _]);
    session.analyzer().get_or_insert_default().add_function_rewrite(Arc::new(ChooseTypes));
    for rule in &mut session.optimizer().get_or_insert_default().rules {
        match rule.name() {
            "simplify_expressions" => *rule = Arc::new(GuardedSimplifier(Arc::clone(rule))),
            "push_down_filter" => *rule = Arc::new(OrientFilters(Arc::clone(rule))),
            _ => {}
        }
    }
}
