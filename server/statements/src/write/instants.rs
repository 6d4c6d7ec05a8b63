//! The types in which `COPY` and `CREATE TABLE AS` store `now()` and `TIMESTAMPTZ`.
//!
//! Such values are stored as instants in UTC, in microseconds if that loses no digits.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Schema, TimeUnit};
use datafusion::common::ScalarValue;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_dialect::walk::{PlanWalks as _, descend_while};
use flightcache_piece::{leaf_types, map_children};
use flightcache_proto::{Error, Result};
use futures::FutureExt as _;

use super::InnerQuery;
use crate::plan::{Asked, Opening};
use crate::request::{Handle, Parameters, StatementRequest, from_datafusion};

impl InnerQuery {
    /// Returns the types in which the columns of the query's result are stored.
    pub(super) async fn stored_types(&self, answer: &Schema, parameters: Option<Parameters>) -> Result<Vec<DataType>> {
        let mut types: Vec<DataType> = answer.fields().iter().map(|field| field.data_type().clone()).collect();
        if !types.iter().any(has_instant) {
            return Ok(types);
        }
        let has_zone = self.request.caller.time_zone()?.is_some();
        for (returned, may_have_nanoseconds) in types.iter_mut().zip(self.nanosecond_columns(parameters).await?) {
            *returned = stored_type(returned, may_have_nanoseconds, has_zone);
        }
        Ok(types)
    }

    /// Returns for each result column whether it has instants that may have digits below a microsecond.
    async fn nanosecond_columns(&self, parameters: Option<Parameters>) -> Result<Vec<bool>> {
        let caller = &self.request.caller;
        let mut request = StatementRequest { meter: Arc::default(), ..self.with(parameters) };
        let planner = Arc::clone(&self.runner.planner);
        let planning = async move {
            let Asked::Query(query) = planner.read(&mut request)? else { return Ok(Vec::new()) };
            let opening = Opening { arrived_at: tokio::time::Instant::now(), has_all_files: true };
            let planned = planner.plan(&request, &query, opening).await?;
            let plan = planned.analysed.bind(&planned.scope).map_err(|error| from_datafusion(&error))?;
            let fields = plan.schema().fields().iter();
            Ok(fields.map(|field| has_instant(field.data_type()) && may_have_nanoseconds(&plan, field.name())).collect())
        };
        self.runner.plan_once(&StatementRequest::new(Handle::default(), caller, &Arc::default()), planning.boxed()).await
    }
}

fn has_instant(data_type: &DataType) -> bool {
    leaf_types(data_type).into_iter().any(|leaf| matches!(leaf, DataType::Timestamp(_, Some(_))))
}

/// Returns the type in which a column of the type `returned` is stored. In a session without a time zone, a column keeps its own.
fn stored_type(returned: &DataType, may_have_nanoseconds: bool, has_zone: bool) -> DataType {
    match returned {
        DataType::Timestamp(unit, Some(own)) if has_zone || &**own == "UTC" => {
            DataType::Timestamp(if may_have_nanoseconds { *unit } else { TimeUnit::Microsecond.min(*unit) }, Some("UTC".into()))
        }
        _ => map_children(returned, |child| {
            Arc::new(child.as_ref().clone().with_data_type(stored_type(child.data_type(), may_have_nanoseconds, has_zone)))
        }),
    }
}

/// Casts a column to the type in which it is stored. Fails if the cast would lose a digit.
pub(super) fn store(column: &ArrayRef, to: &DataType) -> Result<ArrayRef, Error> {
    if column.data_type() == to {
        return Ok(Arc::clone(column));
    }
    let failed = |error| Error::invalid(format!("an instant cannot be stored: {error}"));
    let stored = cast(column, to).map_err(failed)?;
    if cast(&stored, column.data_type()).map_err(failed)?.to_data() != column.to_data() {
        return Err(Error::invalid("an instant has digits below a microsecond: cast it to TIMESTAMPTZ(6)"));
    }
    Ok(stored)
}

/// Returns whether a column may have digits below a microsecond, by tracing it to its sources.
///
/// Columns are traced by name alone, so false positives are possible.
fn may_have_nanoseconds(plan: &LogicalPlan, column: &str) -> bool {
    let mut sources = HashSet::from([column.to_owned()]);
    let stop_if = |is_found| Ok(if is_found { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue });
    let end = plan.apply_with_subqueries_dyn(|node| {
        let fields = node.schema().fields();
        let wanted: Vec<usize> = (0..fields.len()).filter(|at| sources.contains(fields[*at].name())).collect();
        let computed: Vec<&Expr> = match node {
            LogicalPlan::TableScan(_) => return stop_if(wanted.iter().any(|at| is_fine(fields[*at].data_type()))),
            LogicalPlan::Values(values) => values.values.iter().flat_map(|row| wanted.iter().map(|at| &row[*at])).collect(),
            LogicalPlan::Projection(projection) => wanted.iter().map(|at| &projection.expr[*at]).collect(),
            LogicalPlan::Aggregate(aggregate) => named(aggregate.group_expr.iter().chain(&aggregate.aggr_expr), &sources),
            LogicalPlan::Window(window) => named(window.window_expr.iter(), &sources),
            // For any other plan node, match output columns to input columns by position. Their names may differ, as in a
            // union.
            _ => {
                for input in node.inputs().into_iter().filter(|input| input.schema().fields().len() == fields.len()) {
                    sources.extend(wanted.iter().map(|at| input.schema().field(*at).name().clone()));
                }
                Vec::new()
            }
        };
        // Once the top projection is resolved, stop tracing the output column's name. A column of the same name deeper in the
        // plan may be unrelated.
        if std::ptr::eq(node, plan) && matches!(node, LogicalPlan::Projection(_)) {
            sources.clear();
        }
        let mut is_found = false;
        for expr in computed {
            descend_while(expr, |expr| {
                match expr {
                    Expr::Column(column) => _ = sources.insert(column.name.clone()),
                    Expr::ScalarSubquery(inner) => {
                        sources.extend(inner.subquery.schema().fields().iter().map(|field| field.name().clone()));
                    }
                    Expr::Literal(value, _) => is_found |= has_nanoseconds(value),
                    // Skip comparisons. A comparison yields a boolean, so nanoseconds in its operands cannot reach the result.
                    Expr::BinaryExpr(binary) if binary.op.negate().is_some() => return false,
                    _ => {}
                }
                true
            });
        }
        stop_if(is_found)
    });
    !matches!(end, Ok(TreeNodeRecursion::Continue))
}

fn named<'a>(exprs: impl Iterator<Item = &'a Expr>, names: &HashSet<String>) -> Vec<&'a Expr> {
    exprs.filter(|expr| matches!(expr, Expr::GroupingSet(_)) || names.contains(&expr.qualified_name().1)).collect()
}

/// Returns whether values of a type can contribute digits below a microsecond to a timestamp.
fn is_fine(data_type: &DataType) -> bool {
    leaf_types(data_type).into_iter().any(|leaf| match leaf {
        DataType::Timestamp(unit, _) | DataType::Duration(unit) | DataType::Time32(unit) | DataType::Time64(unit) => {
            *unit == TimeUnit::Nanosecond
        }
        other => {
            !other.is_integer() && !matches!(other, DataType::Date32 | DataType::Date64 | DataType::Boolean | DataType::Null)
        }
    })
}

fn has_nanoseconds(value: &ScalarValue) -> bool {
    match (value, value.try_as_str().flatten()) {
        (_, Some(text)) => text
            .split('.')
            .skip(1)
            .any(|fraction| fraction.bytes().take_while(u8::is_ascii_digit).skip(6).any(|digit| digit != b'0')),
        (ScalarValue::TimestampNanosecond(Some(count), _), _) => count % 1_000 != 0,
        (ScalarValue::IntervalMonthDayNano(Some(interval)), _) => interval.nanoseconds % 1_000 != 0,
        _ => !value.is_null() && is_fine(&value.data_type()),
    }
}
