//! Arithmetic, `sum` and `avg` that fail on overflow, where `DataFusion`'s wrap around.
//!
//! ```text
//!  a * b   --rewrite.rs, unless the operands' types rule out a failure-->   checked_multiply(a, b)
//!  sum(a)  --aggregate.rs, by its name-->                                   a total of 128 bits, narrowed at the end
//! ```
//!
//! The check is part of the expression. So it survives constant folding, pushdown and serialization for another node, and it is
//! part of the key of each cached result. In a session that has not called [`register`], arithmetic still wraps around, also in
//! scans.
//!
//! Reading order: `operation`, `bounds`, `rewrite`, `kernels`, `quotients`, `guard`, `lazy`, then `aggregate`.
//!
//! A test in `sql/pipeline/src/faults/other_crates.rs` fails once `DataFusion` no longer needs a part of this. The names of
//! the functions are on the wire, and must stay readable. Upstream:
//!
//! - Overflow: <https://github.com/apache/datafusion/issues/17539>, <https://github.com/apache/datafusion/issues/3520>.
//! - `guard.rs`: <https://github.com/apache/datafusion/issues/8927>.
//! - `lazy.rs`: <https://github.com/apache/datafusion/pull/25143>.

mod aggregate;
mod bounds;
mod guard;
mod kernels;
mod lazy;
mod operation;
mod quotients;
mod rewrite;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
pub use flightcache_grouping::states::overflow;

pub(crate) use self::aggregate::wire_name;
pub use self::aggregate::{avg_udaf, built_in, sum_udaf};
pub(crate) use self::bounds::never_fails;
pub(crate) use self::guard::may_fail;
pub use self::guard::{GUARD_ARITHMETIC, guarded, with_join_condition};
pub use self::operation::{Operation, as_binary, is_function};
pub use self::rewrite::rewrite;
pub use self::rewrite::{CHECK_ARITHMETIC, CheckConstants};
pub use flightcache_frontend::markers::QUOTIENT_PLACES;

/// Makes overflow an error in a session's statements. Quotients and averages of decimals are rounded, and averages get more
/// decimal places.
///
/// It replaces `sum` and `avg` by aggregates whose states are wider, so every process that runs a part of a plan needs it.
pub fn register(state: &mut SessionState) -> Result<()> {
    register_functions(state)?;
    state.register_expr_planner(Arc::new(CheckConstants))?;
    state.add_analyzer_rule(Arc::new(CHECK_ARITHMETIC));
    Ok(())
}

/// Registers the checked functions and aggregates only, for a session that adds the planner and the analyzer rule itself.
pub fn register_functions(state: &mut SessionState) -> Result<()> {
    for operation in Operation::ALL {
        state.register_udf(operation.function())?;
    }
    state.register_udaf(sum_udaf())?;
    state.register_udaf(avg_udaf()).map(drop)
}
