//! Replaces top-k sorts by sorts that can spill to disk.

use std::sync::Arc;

use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::limit::LocalLimitExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use flightcache_dialect::PhysicalRule;

/// Replaces each top-k sort by a full sort and a limit, because a full sort can spill and a top-k heap cannot.
pub(crate) const FULL_SORTS: PhysicalRule = PhysicalRule::BottomUp("full_sorts", |plan, _| {
    let Some((sort, first)) = plan.downcast_ref::<SortExec>().and_then(|sort| Some((sort, sort.fetch()?))) else {
        return Ok(None);
    };
    let all = SortExec::new(sort.expr().clone(), Arc::clone(sort.input()));
    let all = all.with_preserve_partitioning(sort.preserve_partitioning());
    Ok(Some(Arc::new(LocalLimitExec::new(Arc::new(all), first)) as Arc<dyn ExecutionPlan>))
});
