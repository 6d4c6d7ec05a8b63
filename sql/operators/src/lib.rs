//! Sorts, windows, aggregates and joins for rows that fit memory ([why](../../../docs/decisions/0041-operators.md)).
//!
//! `DataFusion` plans a statement, and cuts it into stages. Just before a plan runs, [`substitute()`] gives some of its operators another
//! algorithm. Each keeps its place, its schema and its properties. If memory runs out, it hands its rows over to `DataFusion`'s, which spills.
//!
//! | operator | algorithm | hands over |
//! |---|---|---|
//! | `sort/` | keys as fixed-width integers, a radix sort, the other columns last | all rows |
//! | `window/` | all partitions of a batch at once, from their boundaries | the rows from the partition that did not fit |
//! | `aggregate/` | groups from the hash table of `keys/` | its states, and the rows that are left |
//! | `join/` | that table, or a direct one | nothing: it fails as a hash join does, and the statement is planned again |
//!
//! Aggregates, joins and `row_by_row.rs` evaluate some expressions by `shortcuts.rs`. All copy rows by `gather.rs`.
//! `top_rows/` and `compact_batches.rs` are operators of their own, which physical rules put into a plan.
//!
//! Reading order: `substitute`, `task`, `keys/`, then any operator.
//!
//! Tests: `ci/tests/test_operators.py`, `ci/tests/test_groups.py`.

mod aggregate;
mod compact_batches;
mod gather;
mod join;
mod keys;
mod row_by_row;
mod shortcuts;
mod sort;
mod substitute;
mod task;
mod texts;
mod top_rows;
mod window;

use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use futures::stream::BoxStream;

pub use self::aggregate::groups_accumulator;
pub use self::compact_batches::{CompactBatchesExec, InsertCompactBatches, own};
pub use self::keys::group_values;
pub use self::sort::sort_once;
pub use self::substitute::substitute;
pub use self::top_rows::{KeepTopRows, TopRows, TopRowsExec};
pub use self::window::has_private_options;

type Batches = BoxStream<'static, Result<RecordBatch>>;
type Expr = Arc<dyn PhysicalExpr>;
type Plan = Arc<dyn ExecutionPlan>;

/// Rows and groups are numbered in 32 bits, and the greatest number means none.
const MAX_ROWS: usize = 1 << 30;
const NONE: u32 = u32::MAX;
