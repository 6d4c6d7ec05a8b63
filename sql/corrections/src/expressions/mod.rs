//! Corrections of single expressions, and of the rules that simplify them.

use datafusion::execution::session_state::SessionStateBuilder;

pub(crate) fn install(_: &mut SessionStateBuilder) {}
