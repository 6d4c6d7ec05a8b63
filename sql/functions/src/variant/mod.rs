//! SQL support for VARIANT. Each use of a variant becomes one call of `_variant(variant, 'extraction')`, which can be pushed down
//! into a scan as a path.
//!
//! ```text
//!  v.a.b::BIGINT > 5 --planner.rs--> CAST(_variant(_variant(v, '.a'), '.b') AS BIGINT) > 5
//!                    --plans.rs, expressions.rs--> _variant(v, '.a.b::BIGINT') > 5
//! ```
//!
//! The planner emits one call for each step, so that `v.a.b` is valid after `GROUP BY v.a`. `calls.rs` defines the functions.
//! `DataFusion` sees a variant as a struct, and would compare its bytes. Each use is therefore rewritten, known to be safe, or
//! rejected.

mod arguments;
mod calls;
mod expressions;
mod marks;
mod planner;
mod plans;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};

pub(crate) use self::calls::{is_function, scalars_as_json};
pub use self::expressions::rewrite_variants;
pub(crate) use self::planner::AS_JSON;
pub use self::planner::VariantPlanner;
pub use self::plans::VARIANTS;

pub(crate) fn register(state: &mut SessionState) -> Result<()> {
    calls::FUNCTIONS.iter().try_for_each(|function| state.register_udf(Arc::clone(function)).map(drop))
}
