//! Join filters for plans that are sure to run on this node.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use flightcache_datafusion::join_filters::JoinFilters;

/// Whether a session's plans are never sent to other nodes. Only a cluster's sessions keep `DataFusion`'s own join filters, which can be sent.
fn stays_on_this_node(config: &ConfigOptions) -> bool {
    !config.optimizer.enable_join_dynamic_filter_pushdown
}

/// Applies [`JoinFilters`] on a single node. In a cluster, `Stages::ready` applies it to the plans that are not cut into stages.
#[derive(Debug)]
pub(super) struct LocalJoinFilters;

impl PhysicalOptimizerRule for LocalJoinFilters {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        if stays_on_this_node(config) { JoinFilters.optimize(plan, config) } else { Ok(plan) }
    }

    fn name(&self) -> &'static str {
        "join_filters"
    }

    fn schema_check(&self) -> bool {
        true
    }
}
