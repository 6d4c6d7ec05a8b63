//! Sorts, windows, aggregates and joins for rows that fit memory ([why](../../../docs/decisions/0041-operators.md)).
//!
//! `DataFusion` plans a statement and splits it into stages. Just before a plan runs, [`substitute()`] replaces the algorithm of
//! some of its operators. Each operator keeps its position, schema and properties. An operator that runs out of memory *hands
//! over*: it passes its rows to the original `DataFusion` operator, which can spill to disk (`hand_over.rs`).
//!
//! | operator | algorithm | what it hands over when it runs out of memory |
//! |---|---|---|
//! | `sort/` | encodes keys as fixed-width integers, radix-sorts them, then copies the other columns | all rows |
//! | `window/` | evaluates all partitions of a batch at once | the rows from the partition that did not fit |
//! | `aggregate/` | uses the hash table of `flightcache-grouping` | its partial states, and the remaining input rows |
//! | `join/` | probes that hash table, or a directly indexed table | nothing: the join fails, and the statement is replanned |
//! | `unnest.rs` | passes on the array of items | nothing: it holds one batch |
//!
//! Aggregates, joins and `row_by_row.rs` prepare their expressions with `shortcuts.rs`.
//! `top_rows/` and `compact_batches.rs` are separate operators, which physical optimizer rules insert into a
//! plan. A task's rewrites insert two more: `codes/` groups by integers in place of the strings of a join's build side, and
//! `top_groups/` drops the groups that cannot reach a limit.
//!
//! Reading order: `substitute`, `task`, then any operator.
//!
//! Each operator has property tests beside it, which share `harness/`. The following tests run it in a server.
//!
//! Tests: `ci/tests/test_operators.py`, `ci/tests/test_groups.py`.

mod aggregate;
mod codes;
mod compact_batches;
mod hand_over;
mod join;
mod row_by_row;
mod shortcuts;
mod sort;
mod substitute;
mod task;
mod top_groups;
mod top_rows;
mod unnest;
mod window;

use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::{ExecutionPlan, replace_children_if_necessary};
use flightcache_grouping::{MAX_ROWS, NONE};
use futures::stream::BoxStream;

pub use self::aggregate::merging_states;
pub use self::codes::{group_by_codes, has_codes};
pub use self::compact_batches::{CompactBatchesExec, INSERT_COMPACT_BATCHES, own};
pub use self::sort::sort_once;
pub use self::substitute::{hand_over_at_once, substitute};
pub use self::top_groups::keep_top_groups;
pub use self::top_rows::{KEEP_TOP_ROWS, TopRows, TopRowsExec};
pub use self::window::has_private_options;

type Batches = BoxStream<'static, Result<RecordBatch>>;
type Expr = Arc<dyn PhysicalExpr>;
type Plan = Arc<dyn ExecutionPlan>;

/// Copies an operator that has one input onto another input.
fn with_input(plan: &Plan, input: Plan) -> Option<Plan> {
    replace_children_if_necessary(Arc::clone(plan), vec![input]).ok()
}

#[cfg(test)]
mod harness;
