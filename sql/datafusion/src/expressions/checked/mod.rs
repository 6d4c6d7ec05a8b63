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
//! Reading order: `operation`, `bounds`, `rewrite`, `kernels`, `quotients`, `guard`, `lazy`, then `aggregate` and the
//! accumulators.
//!
//! A test in `sql/pipeline/src/faults/other_crates.rs` fails once `DataFusion` no longer needs a part of this. The names of
//! the functions are on the wire, and must stay readable. Upstream:
//!
//! - Overflow: <https://github.com/apache/datafusion/issues/17539>, <https://github.com/apache/datafusion/issues/3520>.
//! - `guard.rs`: <https://github.com/apache/datafusion/issues/8927>.
//! - `lazy.rs`: <https://github.com/apache/datafusion/pull/25143>.

mod aggregate;
mod bounds;
mod grouped_totals;
mod guard;
mod kernels;
mod lazy;
mod operation;
mod quotients;
mod rewrite;
#[cfg(test)]
mod tests;
mod totals;

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use flightcache_frontend::error::{Because as _, Cause};

pub(crate) use self::aggregate::wire_name;
pub use self::aggregate::{avg_udaf, built_in, sum_udaf};
pub(crate) use self::bounds::never_fails;
pub(crate) use self::guard::may_fail;
pub use self::guard::{GuardArithmetic, guarded};
pub use self::operation::{Operation, as_binary, is_function};
pub use self::rewrite::rewrite;
#[doc(hidden)]
pub use self::rewrite::{CheckArithmetic, CheckConstants};
pub use flightcache_frontend::markers::QUOTIENT_PLACES;

/// Makes overflow an error in a session's statements. Quotients and averages of decimals are rounded, and averages get more
/// decimal places.
///
/// It replaces `sum` and `avg` by aggregates whose states are wider, so every process that runs a part of a plan needs it.
pub fn register(state: &mut SessionState) -> Result<()> {
    register_functions(state)?;
    state.register_expr_planner(Arc::new(CheckConstants))?;
    state.add_analyzer_rule(Arc::new(CheckArithmetic));
    Ok(())
}

/// Registers the checked functions and aggregates only, for a session that adds the planner and the analyzer rule itself.
#[doc(hidden)]
pub fn register_functions(state: &mut SessionState) -> Result<()> {
    for operation in Operation::ALL {
        state.register_udf(operation.function())?;
    }
    state.register_udaf(sum_udaf())?;
    state.register_udaf(avg_udaf()).map(drop)
}

/// Returns the error for an operation whose result does not fit its type. `value` describes what was computed.
pub fn overflow(operation: &str, value: &str, data_type: &DataType) -> DataFusionError {
    let advice = match data_type {
        DataType::Duration(_) | DataType::Interval(_) => "cast to DOUBLE seconds first, with date_part('epoch', x)",
        DataType::Int64 | DataType::UInt64 => "cast an operand to DECIMAL(38, 0) or DOUBLE",
        DataType::Decimal32(..) | DataType::Decimal64(..) => "cast an operand to a DECIMAL of 38 digits, or to DOUBLE",
        integer if integer.is_integer() => "cast an operand to BIGINT",
        _ => "cast an operand to DOUBLE, or to a DECIMAL of a smaller scale",
    };
    DataFusionError::Execution(format!("overflow in {operation}: {value} is out of range for {data_type}; {advice}"))
        .because(Cause::OutOfRange)
}
