//! VARIANT in SQL. Each use of a variant becomes one call `_variant(variant, 'extraction')`, which a scan takes as a path.
//!
//! ```text
//!  v.a.b::BIGINT > 5 --planner.rs--> CAST(_variant(_variant(v, '.a'), '.b') AS BIGINT) > 5
//!                    --plans.rs, expressions.rs--> _variant(v, '.a.b::BIGINT') > 5
//! ```
//!
//! The planner keeps the calls apart, so that `v.a.b` is still a function of the group `v.a`. `calls.rs` has the functions
//! themselves. To `DataFusion` a variant is a struct, whose bytes it would compare. So each use is rewritten, known to be
//! harmless, or refused.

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
pub use self::plans::Variants;

pub(crate) fn register(state: &mut SessionState) -> Result<()> {
    calls::FUNCTIONS.iter().try_for_each(|function| state.register_udf(Arc::clone(function)).map(drop))
}
