//! Executes a `LIMIT` with a large `OFFSET` together with the sort below it, so that the requested rows are selected first and
//! only they are sorted.

use std::ops::Range;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::physical_plan::ExecutionPlanProperties as _;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;

use super::{MIN_LIMIT, Sort};
use crate::substitute::{Algorithm, SubstituteExec};
use crate::task::Task;
use crate::{Batches, Plan, with_input};

#[derive(Debug)]
pub(crate) struct Page {
    operator: SubstituteExec,
    sort: Arc<Sort>,
}

/// Returns the range of input positions that `plan` returns, if it is a limit with a large offset.
fn ranks(plan: &Plan) -> Option<Range<usize>> {
    let limit = plan.downcast_ref::<GlobalLimitExec>().filter(|limit| limit.skip() >= MIN_LIMIT)?;
    Some(limit.skip()..limit.skip().checked_add(limit.fetch()?)?)
}

impl Page {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let wanted = ranks(plan)?;
        let operator = plan.children()[0].downcast_ref::<SubstituteExec>()?.clone();
        let sort = Sort::of(&operator.original).filter(|sort| sort.wanted.end >= wanted.end)?;
        Some(Self { operator, sort: Arc::new(Sort { wanted, ..sort }) })
    }
}

impl Algorithm for Page {
    fn name(&self) -> &'static str {
        "selection"
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        Arc::clone(&self.sort).run(self.operator.task(task.partition, task.context))
    }
}

/// Moves a limit with a deep offset directly above a single sort of all partitions. Returns `None` for any other plan.
pub(super) fn above_one_sort(limit: &Plan) -> Option<Plan> {
    fn moved(limit: &Plan, end: usize, plan: &Plan) -> Option<Plan> {
        let input = *plan.children().first().filter(|_| plan.fetch().is_none_or(|fetch| fetch >= end))?;
        if plan.is::<ProjectionExec>() {
            return with_input(plan, moved(limit, end, input)?);
        }
        if let Some(merge) = plan.downcast_ref::<SortPreservingMergeExec>() {
            return moved(limit, end, input).filter(|page| super::is_in_order(page, merge));
        }
        Sort::of(plan).filter(|sort| sort.can_select)?;
        let is_partitioned = input.output_partitioning().partition_count() > 1;
        let rows = if is_partitioned { Arc::new(CoalescePartitionsExec::new(Arc::clone(input))) } else { Arc::clone(input) };
        with_input(limit, with_input(plan, rows)?)
    }
    moved(limit, ranks(limit)?.end, limit.children()[0])
}
