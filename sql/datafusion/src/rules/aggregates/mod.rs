//! The rules that move partial aggregates to the scans.
//!
//! ```text
//!  Final                          Final                          Final
//!   Partial          eager.rs      Join            pushdown.rs    Join
//!    Join            ------->       dimension      ---------->     dimension
//!     dimension                     Partial                        scan of states
//!     scan of rows                   scan of rows
//! ```
//!
//! A final aggregate merges any number of states for each group. So a partial aggregate may group more finely than the final one,
//! as long as the final keys can be computed from its keys. Its states may also pass through filters and joins.
//!
//! Tests: `server/tests/it/aggregates.rs`, `server/tests/it/dashboards.rs`, `ci/tests/test_plans.py`.

mod cases;
mod eager;
mod estimate;
mod expressions;
mod grouping;
mod percentiles;
mod pushdown;
mod scan_rows;

use std::sync::Arc;

use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
pub use eager::EAGER_AGGREGATION;
pub use percentiles::UNORDER_PERCENTILES;
pub use pushdown::AGGREGATE_PUSHDOWN;

type Expr = Arc<dyn PhysicalExpr>;
type Plan = Arc<dyn ExecutionPlan>;
