//! Join filters for plans that are sure to run on this node.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use flightcache_datafusion::join_filters::JoinFilters;

/// Applies [`JoinFilters`] in sessions that have `DataFusion`'s own join filters turned off.
///
/// A cluster's sessions keep those, because other nodes can be sent no other. There, `Stages::ready` applies the rule to the plans that stay
/// on this node.
#[derive(Debug)]
pub(super) struct LocalJoinFilters;

impl PhysicalOptimizerRule for LocalJoinFilters {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        if config.optimizer.enable_join_dynamic_filter_pushdown { Ok(plan) } else { JoinFilters.optimize(plan, config) }
    }

    fn name(&self) -> &'static str {
        "join_filters"
    }

    fn schema_check(&self) -> bool {
        true
    }
}
