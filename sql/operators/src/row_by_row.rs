//! Filters, projections and `DataFusion`'s own aggregates, whose expressions can use [faster kernels](crate::shortcuts).

use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateInputMode};
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use futures::StreamExt as _;

use crate::codes::regrouped;
use crate::compact_batches::coalesced;
use crate::shortcuts::with_shortcuts;
use crate::substitute::Algorithm;
use crate::task::{Task, batch_of, evaluate};
use crate::{Batches, Expr, Plan};

#[derive(Debug)]
pub(crate) enum RowByRow {
    /// A filter's predicate, and the indices of its output columns (`None` for all columns).
    Filter(Expr, Option<Vec<usize>>),
    Projection(Vec<Expr>),
}

impl RowByRow {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let [input] = plan.children()[..] else { return None };
        let schema = input.schema();
        let mut has_shortcut = false;
        let mut faster = |expr: &Expr| {
            let faster = with_shortcuts(expr, &schema);
            has_shortcut |= !Arc::ptr_eq(&faster, expr);
            faster
        };
        let operator = match plan.downcast_ref::<FilterExec>().filter(|_| plan.fetch().is_none()) {
            Some(filter) => {
                Self::Filter(faster(filter.predicate()), filter.projection().as_ref().map(|columns| columns.to_vec()))
            }
            None => Self::Projection(
                plan.downcast_ref::<ProjectionExec>()?.expr().iter().map(|column| faster(&column.expr)).collect(),
            ),
        };
        has_shortcut.then_some(operator)
    }

    fn apply(&self, batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
        match self {
            Self::Filter(condition, columns) => {
                let passed = evaluate([condition], batch)?.remove(0);
                let batch = columns.as_ref().map_or_else(|| Ok(batch.clone()), |columns| batch.project(columns))?;
                Ok(filter_record_batch(&batch, passed.as_boolean())?)
            }
            Self::Projection(exprs) => batch_of(schema, evaluate(exprs, batch)?, batch.num_rows()),
        }
    }
}

impl Algorithm for RowByRow {
    fn name(&self) -> &'static str {
        "shortcuts"
    }

    fn expressions(&self) -> Vec<&Expr> {
        match self {
            Self::Filter(condition, _) => vec![condition],
            Self::Projection(exprs) => exprs.iter().collect(),
        }
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        let input = task.input()?;
        let is_filter = matches!(*self, Self::Filter(..));
        let schema = task.original.schema();
        let batch_rows = task.batch_rows();
        let batches = input.map(move |batch| task.timed(|| self.apply(&batch?, &task.original.schema()))).boxed();
        Ok(if is_filter { coalesced(batches, schema, batch_rows) } else { batches })
    }
}

/// Returns a copy of an aggregate of rows that has shortcuts in its arguments and keys, or `None` if no shortcut applies.
pub(crate) fn aggregate_with_shortcuts(plan: &Plan) -> Option<Plan> {
    let aggregate = plan.downcast_ref::<AggregateExec>().filter(|it| it.mode().input_mode() == AggregateInputMode::Raw)?;
    let schema = aggregate.input().schema();
    let faster = |exprs: Vec<Expr>| {
        let faster: Vec<Expr> = exprs.iter().map(|expr| with_shortcuts(expr, &schema)).collect();
        faster.iter().zip(&exprs).any(|(new, old)| !Arc::ptr_eq(new, old)).then_some(faster)
    };
    let mut functions = aggregate.aggr_expr().to_vec();
    let mut has_shortcut = false;
    for function in functions.iter_mut().filter(|function| function.order_bys().is_empty()) {
        if let Some(new) =
            faster(function.expressions()).and_then(|arguments| function.with_new_expressions(arguments, Vec::new()))
        {
            *function = Arc::new(new);
            has_shortcut = true;
        }
    }
    let aggregate = aggregate.with_new_aggr_exprs(functions);
    let names = aggregate.group_expr().expr().iter().map(|(_, name)| name.clone());
    let keys = faster(aggregate.group_expr().input_exprs()).map(|keys| keys.into_iter().zip(names).collect());
    let with_keys = keys.and_then(|keys| regrouped(&aggregate, keys, Arc::clone(aggregate.input())));
    with_keys.or_else(|| has_shortcut.then(|| Arc::new(aggregate) as Plan))
}
