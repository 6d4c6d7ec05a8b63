//! Scans that read at most one row group, as look-ups by a sorted key and statements over small tables do.
//!
//! One task reads a row group. More partitions would only add operators to plan, tasks to start and threads to wake.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::unnest::UnnestExec;
use flightcache_proto::{ObjectShare, Share};

use crate::spread::{cached_scan, objects};

type Plan = Arc<dyn ExecutionPlan>;

/// The operators above a larger row group are worth running in parallel.
const MAX_ROWS: u64 = 1 << 17;

/// Applies the rule that distributes a plan. A plan that reads one small row group keeps its single partition.
pub fn distribute(rule: &dyn PhysicalOptimizerRule, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
    if rows_of_only_row_group(&plan).is_none_or(|rows| rows > MAX_ROWS) {
        return rule.optimize(plan, config);
    }
    let mut config = config.clone();
    config.execution.target_partitions = 1;
    rule.optimize(plan, &config)
}

/// The rows of the one row group that statistics leave a plan to read, or 0 if they leave none. `None` if it may read more, reads
/// on other nodes, or has an operator that can multiply rows.
pub fn rows_of_only_row_group(mut plan: &Plan) -> Option<u64> {
    while let [input] = plan.children()[..]
        && !plan.is::<UnnestExec>()
    {
        plan = input;
    }
    let (config, source) = cached_scan(&**plan).filter(|(_, source)| source.cache.is_in_process())?;
    let mut objects = objects(&**plan)?;
    let (object, mut groups) = objects.next().filter(|_| objects.next().is_none())?;
    if groups.len() > 1 && !source.exact.is_empty() {
        let objects = vec![ObjectShare { url: object.url.clone(), version: object.version.clone(), row_groups: Some(groups) }];
        let (scan, _) = source.request(config.limit)?;
        let share = Share { scan, objects, epoch: 0, schema: source.table.ipc_schema.clone(), schema_hash: 0, asked_at_us: 0 };
        groups = source.cache.matching_row_groups(&share)?;
    }
    match groups[..] {
        [] => Some(0),
        [group] => object.row_groups.get(group as usize).map(|(rows, _)| *rows),
        _ => None,
    }
}
