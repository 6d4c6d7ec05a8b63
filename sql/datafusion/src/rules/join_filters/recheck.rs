//! Applies a join filter again directly above an operator that may emit wrong rows when its input is only partly filtered.
//!
//! A server may apply a join filter to some row groups and skip it for others. An aggregate above then emits incomplete groups
//! for keys that are not in the set. The join would drop these groups, but an expression below the join might fail first. For
//! example, `sum(a) / count(b)` might divide by zero.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, FieldRef, Schema};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{PhysicalExpr, conjunction, conjunction_opt};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::FilterExec;

use crate::scan::join_keys::{JoinFilter, Members};

/// Wraps `plan` in a filter that keeps only the rows whose columns pass these join filters.
pub(super) fn rechecked(
    plan: Arc<dyn ExecutionPlan>,
    filters: impl Iterator<Item = (usize, Arc<JoinFilter>)>,
) -> Result<Arc<dyn ExecutionPlan>> {
    let schema = plan.schema();
    let conditions = filters.map(|(column, filter)| {
        let key = Arc::new(Column::new(schema.field(column).name(), column));
        Arc::new(InJoinKeys { key, filter }) as Arc<dyn PhysicalExpr>
    });
    Ok(match conjunction_opt(conditions) {
        Some(condition) => Arc::new(FilterExec::try_new(condition, plan)?),
        None => plan,
    })
}

/// An expression that tests whether a key passes a join's dynamic filter. The rows of a passing key are complete, because no
/// scan has dropped any of them. If the join has built no filter, all keys pass.
#[derive(Debug)]
struct InJoinKeys {
    key: Arc<dyn PhysicalExpr>,
    filter: Arc<JoinFilter>,
}

flightcache_dialect::identified_by!(InJoinKeys, |expr| (&expr.key, Arc::as_ptr(&expr.filter)));

impl fmt::Display for InJoinKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "in_join_keys({}, {})", self.key, self.filter.name)
    }
}

impl PhysicalExpr for InJoinKeys {
    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        let all = |is_kept| Ok(ColumnarValue::Scalar(ScalarValue::Boolean(Some(is_kept))));
        let Some(keys) = self.filter.keys() else { return all(true) };
        if keys.count == 0 {
            return all(false);
        }
        // A value that does not fit the keys' type becomes NULL, and matches no key.
        let values = cast(&self.key.evaluate(batch)?.into_array(batch.num_rows())?, &keys.data_type)?;
        let schema = Arc::new(Schema::new(vec![Field::new("key", keys.data_type.clone(), true)]));
        let column = Column::new("key", 0);
        let bounds = if matches!(keys.members, Members::Set(..)) { Vec::new() } else { keys.bound_conditions(&column, &schema) };
        let condition = conjunction(bounds.into_iter().chain(keys.member_condition(&column, &schema)));
        condition.evaluate(&RecordBatch::try_new(schema, vec![values])?)
    }

    fn return_field(&self, _: &Schema) -> Result<FieldRef> {
        Ok(Arc::new(Field::new("in_join_keys", DataType::Boolean, true)))
    }

    fn children(&self) -> Vec<&Arc<dyn PhysicalExpr>> {
        vec![&self.key]
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn PhysicalExpr>>) -> Result<Arc<dyn PhysicalExpr>> {
        match <[_; 1]>::try_from(children) {
            Ok([key]) => Ok(Arc::new(Self { key, filter: Arc::clone(&self.filter) })),
            Err(children) => internal_err!("{} keys for one", children.len()),
        }
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
