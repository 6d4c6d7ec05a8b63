//! Versions of aggregates without `DataFusion`'s faulty optimizations. For example, `_plain_sum` is `sum` with these differences:
//!
//! - It is never reversed. A reversed `array_agg` keeps the wrong order with `DISTINCT` or `OVER`.
//! - It has no `GroupsAccumulator`. That of `bit_xor` ignores `DISTINCT`, and that of `corr` loses the digits of large values.
//!   Only `percentile_cont` and `median` keep their own, which `quantiles.rs` corrects.
//! - `corr` and `regr_*` have the accumulator of our operators, in which a constant argument has no variance.
//! - A sliding frame never subtracts the rows that leave it. Subtraction cannot remove an infinity, and leaves behind the
//!   rounding errors of large values.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, GroupsAccumulator, Signature};
use datafusion::physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use flightcache_grouping::states::{Adapted, Frequencies, Summary, moments_accumulator};

use super::deviations::{Deviation, variance_of};
use super::quantiles::{Quantile, is_interpolated};

/// Returns whether an aggregate has a fixed-size state, and accepts its rows in any order.
pub(super) fn is_mergeable(aggregate: &str) -> bool {
    matches!(aggregate, "sum" | "avg" | "corr")
        || ["var", "stddev", "covar", "regr_", "bit_", "bool_"].iter().any(|prefix| aggregate.starts_with(prefix))
}

/// Returns whether `DataFusion` can get a call of an aggregate wrong, or refuses it, even without an order or a sliding frame.
pub(super) fn is_always_replaced(aggregate: &str, is_distinct: bool) -> bool {
    aggregate == "corr"
        || aggregate.starts_with("regr_")
        || is_interpolated(aggregate)
        || is_distinct && variance_of(aggregate).is_some()
}

fn slides_by_merging(aggregate: &str) -> bool {
    is_mergeable(aggregate) || matches!(aggregate, "arg_min" | "arg_max")
}

/// Versions of aggregates without `DataFusion`'s faulty optimizations, keyed by the original name. Each has its own name, such as
/// `_plain_sum`, so that other nodes can look it up.
#[derive(Debug)]
pub(super) struct PlainAggregates(HashMap<String, Arc<AggregateUDF>>);

impl PlainAggregates {
    pub(super) fn new(aggregates: &[Arc<AggregateUDF>]) -> Self {
        let plain = |inner: &Arc<AggregateUDF>| Plain { name: format!("_plain_{}", inner.name()), inner: Arc::clone(inner) };
        // Skip `variance`, which is only an alias and is replaced during planning.
        let needed = aggregates.iter().filter(|inner| match inner.name() {
            "variance" => false,
            name => slides_by_merging(name) || is_interpolated(name) || matches!(name, "array_agg" | "string_agg"),
        });
        Self(needed.map(|inner| (inner.name().to_owned(), Arc::new(plain(inner).into()))).collect())
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Arc<AggregateUDF>> {
        self.0.values().cloned()
    }

    pub(super) fn get(&self, aggregate: &AggregateUDF) -> Option<Arc<AggregateUDF>> {
        self.0.get(aggregate.name()).cloned()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Plain {
    name: String,
    inner: Arc<AggregateUDF>,
}

impl AggregateUDFImpl for Plain {
    fn name(&self) -> &str {
        &self.name
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.inner.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn return_field(&self, fields: &[FieldRef]) -> Result<FieldRef> {
        self.inner.return_field(fields)
    }

    fn is_nullable(&self) -> bool {
        self.inner.is_nullable()
    }

    fn default_value(&self, data_type: &DataType) -> Result<ScalarValue> {
        self.inner.default_value(data_type)
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        variance_of(self.inner.name()).filter(|_| args.is_distinct).as_ref().unwrap_or(&self.inner).state_fields(args)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if let Some(variance) = variance_of(self.inner.name()).filter(|_| args.is_distinct) {
            return Ok(Box::new(Adapted(variance.accumulator(args)?, Deviation)));
        }
        if let Some(moments) = moments_accumulator(&self.name) {
            return Ok(moments);
        }
        let inner = self.inner.accumulator(args.clone())?;
        Ok(if is_interpolated(self.inner.name()) { Box::new(Adapted(inner, Quantile::of(&self.name, &args))) } else { inner })
    }

    fn supports_within_group_clause(&self) -> bool {
        self.inner.supports_within_group_clause()
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        is_interpolated(self.inner.name()) && self.inner.groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(Box::new(Adapted(self.inner.create_groups_accumulator(args.clone())?, Quantile::of(&self.name, &args))))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        let is_quantile = is_interpolated(self.inner.name());
        if is_quantile && !args.is_distinct {
            return Ok(Box::new(Adapted(self.inner.create_sliding_accumulator(args.clone())?, Quantile::of(&self.name, &args))));
        }
        if !is_quantile && !slides_by_merging(self.inner.name()) {
            return self.inner.create_sliding_accumulator(args);
        }
        let builder = AggregateExprBuilder::new(Arc::new(self.clone().into()), args.exprs.to_vec());
        let aggregate = builder.schema(Arc::new(args.schema.clone())).alias(args.name).with_distinct(args.is_distinct).build()?;
        if args.is_distinct {
            return Ok(Box::new(Frequencies::new(Summary::Aggregate(Box::new(aggregate)), &args)));
        }
        let newer = aggregate.create_accumulator()?;
        Ok(Box::new(Frame { aggregate, older: Vec::new(), newer, newer_rows: VecDeque::new() }))
    }
}

/// An accumulator for a sliding window frame. It is a queue made of two stacks, so each row has a constant amortised cost.
///
/// 1. Rows enter the newer part, which has one accumulator.
/// 2. Rows leave the older part, which has a state for each of its suffixes. For the rows `a, b, c`, these are the states of `c`,
///    `b c` and `a b c`.
/// 3. When the older part is empty, all rows of the newer part move into it.
#[derive(Debug)]
struct Frame {
    aggregate: AggregateFunctionExpr,
    older: Vec<Vec<ScalarValue>>,
    newer: Box<dyn Accumulator>,
    /// The batches of argument values that the accumulator `newer` has received, oldest first.
    newer_rows: VecDeque<Vec<ArrayRef>>,
}

impl Frame {
    fn turn_over(&mut self) -> Result<()> {
        let mut suffix = self.aggregate.create_accumulator()?;
        while let Some(batch) = self.newer_rows.pop_back() {
            for row in (0..batch[0].len()).rev() {
                suffix.update_batch(&batch.iter().map(|values| values.slice(row, 1)).collect::<Vec<_>>())?;
                self.older.push(suffix.state()?);
            }
        }
        self.newer = self.aggregate.create_accumulator()?;
        Ok(())
    }
}

impl Accumulator for Frame {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.newer_rows.push_back(values.to_vec());
        self.newer.update_batch(values)
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for _ in 0..values[0].len() {
            if self.older.is_empty() {
                self.turn_over()?;
            }
            self.older.pop();
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let mut whole = self.aggregate.create_accumulator()?;
        let newer = if self.newer_rows.is_empty() { None } else { Some(self.newer.state()?) };
        for state in self.older.last().into_iter().chain(&newer) {
            whole.merge_batch(&state.iter().map(ScalarValue::to_array).collect::<Result<Vec<_>>>()?)?;
        }
        whole.evaluate()
    }

    fn size(&self) -> usize {
        (self.older.len() + self.newer_rows.len() + 1) * self.newer.size()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        not_impl_err!("a moving frame has no partial state")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        not_impl_err!("a moving frame has no partial state")
    }
}
