//! The rewrites that a task applies just before it runs. A statement that runs on one node is a single task.
//!
//! Their operators share memory within one process, and no codec or optimizer rule knows them. The rows of other tasks arrive
//! through leaves of the plan, so a rewrite applies only where all that it needs lies within the task.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties as _};
use flightcache_datafusion::join_filters::add_join_filters;
use flightcache_datafusion::object_runs;
use flightcache_operators as operators;

type Plan = Arc<dyn ExecutionPlan>;
type Rewrite<'a> = &'a dyn Fn(Plan) -> Result<Plan>;

/// What earlier attempts at a statement have shown about its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memory {
    /// No attempt has run out of memory.
    Ample,
    /// The statement does without the rewrites that trade memory for speed.
    Short,
    /// All memory goes to `DataFusion`'s algorithms, which can spill.
    Exhausted,
}

/// Rewrites the plan of a task. `keeps_partitions` is true if other tasks request its partitions by their numbers.
pub fn rewrite_task(mut plan: Plan, memory: Memory, keeps_partitions: bool, config: &ConfigOptions) -> Result<Plan> {
    let rewrites: [(Rewrite<'_>, bool); 9] = [
        // Join filters need a join, and a scan below its probe side.
        (&|plan| add_join_filters(plan, config), true),
        // Runs of files and top rows need scans that have all their filters.
        (&object_runs::pack, true),
        // Codes need a join, and an aggregate above it that is final or ends the task.
        (&operators::group_by_codes, memory == Memory::Ample),
        // Top groups need a sort with a limit, and all rows or states of each group below it.
        (&operators::keep_top_groups, memory == Memory::Ample),
        // A single sort needs a merge, and the sorts that it merges.
        (&operators::sort_once, memory != Memory::Exhausted),
        // A shared scan needs a scan with few row groups, and a join or a partial aggregate above it.
        (&flightcache_datafusion::rules::share_scans, memory == Memory::Ample),
        // A replay needs a nested loop join.
        (&crate::rules::replay_held_rows, true),
        // The last two need nothing, but they hide the operators from any further rewrite.
        (&operators::substitute, memory != Memory::Exhausted),
        (&operators::hand_over_at_once, memory == Memory::Exhausted),
    ];
    let partitions = plan.output_partitioning().partition_count();
    for (rewrite, _) in rewrites.into_iter().filter(|(_, applies)| *applies) {
        let rewritten = rewrite(Arc::clone(&plan))?;
        if !keeps_partitions || rewritten.output_partitioning().partition_count() == partitions {
            plan = rewritten;
        }
    }
    Ok(plan)
}
