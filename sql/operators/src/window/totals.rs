//! Aggregates over whole partitions, such as `sum(x) OVER (PARTITION BY k)`, without a sort.
//!
//! The operator reads the input of the sort below it. It buffers and groups these rows, and then appends the results of each
//! row's group. The rows stay unsorted, so no operator above may rely on their order. If they do not fit in memory, the sort runs
//! after all.

use std::sync::Arc;

use arrow::array::UInt32Array;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::window::{PlainAggregateWindowExpr, WindowExpr};
use datafusion::physical_plan::sorts::sort::SortExec;
use flightcache_grouping::Groups;
use flightcache_grouping::arrays::take;
use flightcache_grouping::keys::{GroupKeys, KeyTable};
use flightcache_grouping::states::States;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{Window, has_private_options, sorted_calls};
use crate::substitute::{Algorithm, SubstituteExec};
use crate::task::{KeptRows, Task, batch_of, cancellable, evaluate, source_of};
use crate::{Batches, Expr, Plan};

/// The supported aggregates. Their grouped accumulators give correct results as they are.
const FUNCTIONS: [&str; 10] = ["count", "sum", "avg", "min", "max", "_plain_median", "var", "var_pop", "stddev", "stddev_pop"];

#[derive(Debug)]
pub(crate) struct PartitionTotals {
    keys: Vec<Expr>,
    key_types: Vec<DataType>,
    functions: Vec<Arc<AggregateFunctionExpr>>,
    sort: SubstituteExec,
}

impl PartitionTotals {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let calls = sorted_calls(&**plan)?;
        let keys = calls.first()?.partition_by().to_vec();
        let function = |call: &Arc<dyn WindowExpr>| {
            let function = call.as_any().downcast_ref::<PlainAggregateWindowExpr>()?.get_aggregate_expr();
            let frame = call.get_window_frame();
            let is_whole = frame.start_bound.is_unbounded() && frame.end_bound.is_unbounded() && call.partition_by() == keys;
            (is_whole && FUNCTIONS.contains(&function.fun().name())).then(|| Arc::new(function.clone()))
        };
        let functions = calls.iter().map(function).collect::<Option<_>>()?;
        let sort = source_of(plan).downcast_ref::<SubstituteExec>()?.clone();
        let key_types = keys.iter().map(|key| key.data_type(&sort.original.schema()).ok()).collect::<Option<Vec<_>>>()?;
        let qualifies = sort.original.is::<SortExec>()
            && sort.original.fetch().is_none()
            && KeyTable::supports(&key_types)
            && !has_private_options(&**plan);
        qualifies.then_some(Self { keys, key_types, functions, sort })
    }

    async fn output(self: Arc<Self>, task: Task, sort: Task, mut input: Batches) -> Result<Batches> {
        let budget = task.budget();
        let mut totals = Groups::new(GroupKeys::of_types(&self.key_types), &self.functions)?;
        let mut kept = KeptRows::default();
        let mut groups = Vec::new();
        while let Some(batch) = input.try_next().await? {
            let inputs = |at: usize| Ok((evaluate(&self.functions[at].expressions(), &batch)?, None));
            let ids = task.timed(|| totals.update(&evaluate(&self.keys, &batch)?, inputs))?;
            kept.bytes += ids.len() * size_of::<u32>();
            kept.push(batch);
            groups.push(UInt32Array::from_iter_values(ids.into_iter().map(|id| id as u32)));
            if !kept.fit(&budget) || !budget.resize(kept.bytes + totals.bytes()) {
                let sorted = sort.hand_over(kept.followed_by(input))?;
                // Prefer this crate's `Window` as the fallback, because it is faster than `DataFusion`'s operator.
                return match Window::of(&task.original) {
                    Some(window) => Ok(Arc::new(window).output(task, sorted)),
                    None => task.hand_over(sorted),
                };
            }
        }
        let (_, results) = task.timed(|| totals.finish(States::results))?;
        let batches = kept.batches.into_iter().zip(groups).map(move |(batch, groups)| {
            let of_rows = task.timed(|| results.iter().map(|results| take(results, &groups)).collect::<Result<Vec<_>>>())?;
            batch_of(&task.original.schema(), [batch.columns(), &of_rows].concat(), batch.num_rows())
        });
        Ok(cancellable(stream::iter(batches).inspect(move |_| _ = &budget).boxed()))
    }
}

impl Algorithm for PartitionTotals {
    fn name(&self) -> &'static str {
        "unsorted"
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        let sort = self.sort.task(task.partition, Arc::clone(&task.context));
        let input = sort.compacted_input()?;
        Ok(stream::once(self.output(task, sort, input)).try_flatten().boxed())
    }
}
