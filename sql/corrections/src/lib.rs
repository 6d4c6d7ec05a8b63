//! Replaces, or switches off, the parts of `DataFusion` that return wrong rows, panic, or refuse ordinary SQL.
//!
//! ```text
//!  plan --subqueries/--> joins --analyzer and optimizer, with expressions/--> --physical planner, with operators/--> operators
//! ```
//!
//! `flightcache_pipeline` determines the order of the rules. Each correction has a test in that crate's `faults/`. The test fails
//! once `DataFusion` has fixed the bug, and names the code to delete.

mod expressions;
mod operators;
mod repeated;
mod subqueries;

use datafusion::common::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};

pub use self::expressions::{
    ChooseTypes, NUMBER_DRAWS, OrientFilters, RoundCasts, SPELL_PADDED_KEYS, WidenDividends, simplify_filter, simplify_guarded,
    spell_padded_keys,
};
pub use self::operators::{
    AVOID_FAULTY_STREAMS, CHECK_WINDOWS, ComputeSortKeys, CorrectCalls, GroupIntervalsByLength, HIDE_FALSE_PROPERTIES,
    HideDependencies, NAME_GROUPING_KEYS, NameJoinKeys, ShiftDefaults, logical, physical,
};
pub use self::repeated::{CorrectedPlanner, RepeatedExec, RepeatedPlanner, mark_repeated, prefix_repeated};
pub use self::subqueries::UNNEST_SUBQUERIES;

/// Replaces a session's faulty functions, and adds those that the rules call. Call it after the session has all its other
/// functions.
///
/// Returns the optimizer rule that corrects aggregate calls, which is built from the session's aggregates.
pub fn register(state: &mut SessionState) -> Result<CorrectCalls> {
    for function in expressions::functions(state).into_iter().chain([subqueries::single_row()]) {
        state.register_udf(function)?;
    }
    state.register_higher_order_function(expressions::let_function())?;
    operators::register(state)
}
