//! Which joins spill, decided from estimates before a statement runs.

use std::sync::Arc;

use arrow::compute::SortOptions;
use datafusion::common::{JoinType, Result};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::joins::{HashJoinExec, SortMergeJoinExec};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::prelude::SessionConfig;

/// Overhead of a hash table for each row, in addition to the row's data.
const HASH_ENTRY_BYTES: f64 = 32.0;

/// Estimates the memory that a hash join needs for a build side of the given size.
pub(crate) fn hash_table_bytes(rows: f64, bytes: f64) -> f64 {
    bytes + rows * HASH_ENTRY_BYTES
}

/// Memory budget in bytes for the operators of one statement that cannot spill. Without this session extension, no join is chosen
/// to spill in advance.
#[derive(Debug)]
pub struct OperatorMemory(pub f64);

/// The size above which a statement's joins spill.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JoinBudget {
    max_build_bytes: f64,
}

impl JoinBudget {
    /// Computes a threshold that keeps as many of the smallest build sides in memory as fit together. For example, with build
    /// sides of 1, 2, 3 and 9 MB and a budget of 7 MB, only the last spills.
    pub(crate) fn new(config: &SessionConfig, build_bytes: impl IntoIterator<Item = f64>) -> Self {
        let mut left_bytes = config.get_extension::<OperatorMemory>().map_or(f64::INFINITY, |memory| memory.0);
        let mut builds: Vec<f64> = build_bytes.into_iter().collect();
        builds.sort_by(f64::total_cmp);
        for bytes in builds {
            if bytes > left_bytes {
                return Self { max_build_bytes: bytes.next_down() };
            }
            left_bytes -= bytes;
        }
        Self { max_build_bytes: f64::INFINITY }
    }

    /// Returns whether a join must spill if its build side needs `build_bytes`.
    pub(crate) fn spills(self, build_bytes: f64) -> bool {
        build_bytes > self.max_build_bytes
    }
}

/// Converts a hash join to an equivalent sort-merge join, which can spill. Returns `None` if there is no equivalent.
pub(crate) fn sort_merge_join(join: &HashJoinExec) -> Result<Option<Arc<dyn ExecutionPlan>>> {
    if join.null_aware || join.fetch().is_some() || *join.join_type() == JoinType::RightMark {
        return Ok(None);
    }
    let merge: Arc<dyn ExecutionPlan> = Arc::new(SortMergeJoinExec::try_new(
        Arc::clone(join.left()),
        Arc::clone(join.right()),
        join.on().to_vec(),
        join.filter().cloned(),
        *join.join_type(),
        vec![SortOptions::default(); join.on().len()],
        join.null_equality(),
    )?);
    let Some(projection) = &join.projection else { return Ok(Some(merge)) };
    let schema = merge.schema();
    let columns = projection.iter().map(|&index| {
        let name = schema.field(index).name();
        (Arc::new(Column::new(name, index)) as Arc<dyn PhysicalExpr>, name.clone())
    });
    Ok(Some(Arc::new(ProjectionExec::try_new(columns, merge)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_joins_spill_until_the_rest_fits() {
        let builds = [3.0, 9.0, 1.0, 2.0];
        let spilling = |config: SessionConfig| builds.map(|bytes| JoinBudget::new(&config, builds).spills(bytes));
        let within = |bytes: f64| spilling(SessionConfig::new().with_extension(Arc::new(OperatorMemory(bytes))));
        assert_eq!(within(15.0), [false; 4]);
        assert_eq!(within(7.0), [false, true, false, false]);
        assert_eq!(within(5.0), [true, true, false, false]);
        assert_eq!(within(0.0), [true; 4]);
        assert_eq!(spilling(SessionConfig::new()), [false; 4]);
    }
}
