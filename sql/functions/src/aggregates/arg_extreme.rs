//! The aggregates `arg_max(value, key)` and `arg_min(value, key)`, which return the value from the row with the greatest or least
//! key.
//!
//! In a `GROUP BY` they are rewritten to `first_value(value ORDER BY key)`, which is vectorised over groups. Windows use the accumulator.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, make_comparator};
use arrow::compute::SortOptions;
use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::functions_aggregate::first_last::first_value_udaf;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::function::{AccumulatorArgs, AggregateFunctionSimplification, StateFieldsArgs};
use datafusion::logical_expr::utils::{conjunction, format_state_name};
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Expr};

use super::{Description, described};

pub(super) fn all() -> Vec<AggregateUDF> {
    let aggregate = |names, description, best, takes_nulls| {
        ArgExtreme { description: Description::new(names, "value, key", description), best, takes_nulls }.into()
    };
    vec![
        aggregate(
            &["arg_max", "argmax", "max_by"][..],
            "The value with the greatest key. Rows with a NULL are skipped.",
            Ordering::Greater,
            false,
        ),
        aggregate(
            &["arg_min", "argmin", "min_by"],
            "The value with the least key. Rows with a NULL are skipped.",
            Ordering::Less,
            false,
        ),
        aggregate(&["arg_max_null"], "The value with the greatest key, even if it is NULL.", Ordering::Greater, true),
        aggregate(&["arg_min_null"], "The value with the least key, even if it is NULL.", Ordering::Less, true),
    ]
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ArgExtreme {
    description: Description,
    /// Which key wins: `Greater` for `arg_max`, and `Less` for `arg_min`.
    best: Ordering,
    /// Whether a row whose value is NULL can be chosen. A row whose key is NULL is always skipped.
    takes_nulls: bool,
}

impl AggregateUDFImpl for ArgExtreme {
    described!();

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.description.plain_types(types, 2)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types[0].clone())
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let field =
            |(name, input): (&str, &FieldRef)| Field::new(format_state_name(args.name, name), input.data_type().clone(), true);
        Ok(["value", "key"].into_iter().zip(args.input_fields).map(field).map(Arc::new).collect())
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        let null = |at: usize| ScalarValue::try_from(args.expr_fields[at].data_type());
        Ok(Box::new(BestRow { best: self.best, takes_nulls: self.takes_nulls, value: null(0)?, key: null(1)? }))
    }

    fn simplify(&self) -> Option<AggregateFunctionSimplification> {
        let is_ascending = self.best == Ordering::Less;
        let takes_nulls = self.takes_nulls;
        Some(Box::new(move |AggregateFunction { params, .. }, _| {
            let Ok([value, key]) = <[Expr; 2]>::try_from(params.args) else { return internal_err!("arg_max has two arguments") };
            let conditions = [
                params.filter.map(|filter| *filter),
                Some(key.clone().is_not_null()),
                (!takes_nulls).then(|| value.clone().is_not_null()),
            ];
            let filter = conjunction(conditions.into_iter().flatten()).map(Box::new);
            // The call's own ORDER BY decides between equal keys.
            let order = std::iter::once(key.sort(is_ascending, false)).chain(params.order_by).collect();
            Ok(Expr::AggregateFunction(AggregateFunction::new_udf(first_value_udaf(), vec![value], false, filter, order, None)))
        }))
    }
}

/// An accumulator that holds the value and the key of the best row so far. The key is NULL until a row has been chosen.
#[derive(Debug)]
struct BestRow {
    best: Ordering,
    takes_nulls: bool,
    value: ScalarValue,
    key: ScalarValue,
}

impl Accumulator for BestRow {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        let [values, keys, ..] = columns else { return internal_err!("arg_max has two arguments") };
        let nulls = [keys.logical_nulls(), values.logical_nulls().filter(|_| !self.takes_nulls)];
        let compare = make_comparator(keys, keys, SortOptions::default())?;
        let rows = (0..keys.len()).filter(|row| nulls.iter().flatten().all(|nulls| nulls.is_valid(*row)));
        let Some(row) = rows.reduce(|best, row| if compare(row, best) == self.best { row } else { best }) else { return Ok(()) };
        if self.key.is_null() || make_comparator(keys, &self.key.to_array()?, SortOptions::default())?(row, 0) == self.best {
            // Compact the values, because a nested value would otherwise keep its whole batch in memory.
            self.value = ScalarValue::try_from_array(values, row)?.compacted();
            self.key = ScalarValue::try_from_array(keys, row)?.compacted();
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.update_batch(states)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![self.value.clone(), self.key.clone()])
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(self.value.clone())
    }

    fn size(&self) -> usize {
        size_of::<Self>() - 2 * size_of::<ScalarValue>() + self.value.size() + self.key.size()
    }
}
