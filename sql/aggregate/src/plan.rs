//! A partial aggregate, analysed once for all row groups.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Schema, SchemaRef};
use datafusion::common::{Result, not_impl_err};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::projection::ProjectionExec;
use flightcache_piece::compact;

use crate::accumulator::{AccumulatorPlan, Output};
use crate::expression::{Graph, NodeId};
use crate::subtraction::Subtraction;

/// The partial aggregate to compute for each row group.
pub struct Plan {
    pub(crate) graph: Graph,
    pub(crate) keys: Vec<NodeId>,
    pub(crate) key_schema: SchemaRef,
    /// The distinct accumulators. Aggregates can share an accumulator, as `sum(x)` and `avg(x)` do.
    pub(crate) accumulators: Vec<AccumulatorPlan>,
    /// For each aggregate, the index of its accumulator and the state columns that the aggregate takes from it.
    pub(crate) outputs: Vec<(usize, Output)>,
    pub(crate) aggregates: Vec<Arc<AggregateFunctionExpr>>,
    /// `None` if deleted rows cannot be subtracted from one of the aggregates.
    pub(crate) subtraction: Option<Subtraction>,
    schema: SchemaRef,
}

impl Plan {
    /// Analyses a partial aggregate. The plan's input columns are the output of the first operator below `exec` that is not a
    /// projection.
    pub fn new(exec: &AggregateExec) -> Result<Self> {
        let is_ordered = exec.aggr_expr().iter().any(|aggregate| !aggregate.order_bys().is_empty());
        if *exec.mode() != AggregateMode::Partial || exec.group_expr().has_grouping_set() || is_ordered {
            return not_impl_err!("only partial aggregates without grouping sets and ORDER BY run at a row group");
        }
        let mut projections = Vec::new();
        let mut input = exec.input();
        while let Some(projection) = input.downcast_ref::<ProjectionExec>() {
            projections.push(projection);
            input = projection.input();
        }
        let (mut graph, mut scope) = Graph::over(input.schema());
        for projection in projections.into_iter().rev() {
            let nodes = projection.expr().iter().map(|column| graph.add(&column.expr, &scope)).collect::<Result<_>>()?;
            scope = (projection.schema(), nodes).into();
        }
        let keys = exec.group_expr().expr().iter().map(|(key, _)| graph.add(key, &scope)).collect::<Result<Vec<_>>>()?;
        let mut accumulators: Vec<AccumulatorPlan> = Vec::new();
        let mut outputs = Vec::new();
        for (aggregate, filter) in exec.aggr_expr().iter().zip(exec.filter_expr()) {
            let (accumulator, output) = AccumulatorPlan::new(aggregate, filter.as_ref(), !keys.is_empty(), &mut graph, &scope)?;
            let shared = accumulators.iter().position(|other| other.computes_the_same(&accumulator));
            outputs.push((shared.unwrap_or(accumulators.len()), output));
            if shared.is_none() {
                accumulators.push(accumulator);
            }
        }
        let schema = exec.schema();
        let key_schema = Arc::new(Schema::new(schema.fields()[..keys.len()].to_vec()));
        let effects = outputs.iter().map(|(at, output)| accumulators[*at].effect(output)).collect::<Option<Vec<_>>>();
        let subtraction = effects.map(|effects| Subtraction::new(exec, &effects));
        Ok(Self { graph, keys, key_schema, accumulators, outputs, subtraction, aggregates: exec.aggr_expr().to_vec(), schema })
    }

    /// Returns the schema of the states: the keys, then the state columns of each aggregate.
    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Returns whether the aggregate has group keys. Without keys, even an empty input produces one row of states.
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns whether the aggregate is deterministic: the same input rows always produce the same partial results.
    pub fn is_immutable(&self) -> bool {
        self.graph.is_immutable()
    }

    /// Builds a batch of partial aggregation results. The columns are compacted, so that they do not keep a whole cached column
    /// chunk in memory.
    pub(crate) fn batch(&self, columns: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(Arc::clone(&self.schema), columns.into_iter().map(compact).collect(), &options)?)
    }
}
