//! Corrections of joins, aggregates, windows and sorts, and of the rules that plan them.

use datafusion::execution::session_state::SessionStateBuilder;

pub(crate) fn install(_: &mut SessionStateBuilder) {}
