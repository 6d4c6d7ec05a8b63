//! Replaces top-k sorts by sorts that can spill to disk.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::limit::LocalLimitExec;
use datafusion::physical_plan::sorts::sort::SortExec;

/// Replaces each top-k sort by a full sort and a limit, because a full sort can spill and a top-k heap cannot.
#[derive(Debug)]
pub(crate) struct FullSorts;

impl PhysicalOptimizerRule for FullSorts {
    flightcache_dialect::schema_preserving_rule!("full_sorts");

    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        plan.transform_up(|plan| {
            let Some((sort, first)) = plan.downcast_ref::<SortExec>().and_then(|sort| Some((sort, sort.fetch()?))) else {
                return Ok(Transformed::no(plan));
            };
            let all = SortExec::new(sort.expr().clone(), Arc::clone(sort.input()));
            let all = all.with_preserve_partitioning(sort.preserve_partitioning());
            Ok(Transformed::yes(Arc::new(LocalLimitExec::new(Arc::new(all), first)) as Arc<dyn ExecutionPlan>))
        })
        .data()
    }
}
