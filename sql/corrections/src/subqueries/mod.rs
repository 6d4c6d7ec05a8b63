//! Subqueries as joins.

use datafusion::execution::session_state::SessionStateBuilder;

pub(crate) fn install(_: &mut SessionStateBuilder) {}
