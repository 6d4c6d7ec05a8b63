//! Replaces, or switches off, the parts of `DataFusion` that return wrong rows, panic, or refuse ordinary SQL.
//!
//! ```text
//!  plan --subqueries/--> joins --analyzer and optimizer, with expressions/--> --physical planner, with operators/--> operators
//! ```
//!
//! Each correction has a test in `faults/`, which fails once `DataFusion` has lost the fault and names the code to delete.

mod expressions;
#[cfg(test)]
mod faults;
mod operators;
mod repeated;
mod subqueries;

use std::sync::Arc;

use datafusion::execution::SessionState;
use datafusion::execution::session_state::SessionStateBuilder;

pub use self::expressions::simplify_filter;
pub use self::repeated::{CorrectedPlanner, RepeatedPlanner, mark_repeated, prefix_repeated};

/// Adds all corrections to a session. Call it once, after the session has its other functions and rules.
pub fn correct(state: SessionState) -> SessionState {
    let mut session = SessionStateBuilder::new_from_existing(state);
    expressions::install(&mut session);
    operators::install(&mut session);
    subqueries::install(&mut session);
    // Before any rule that rewrites expressions.
    session.analyzer().get_or_insert_default().rules.insert(0, Arc::new(operators::NameGroupingKeys));
    session.build()
}
