//! Feeds the arguments of one aggregate to its states.
//!
//! `count`, and `sum`, `avg`, `min` and `max` of numbers, take their arguments as they are encoded. All other aggregates take
//! Arrow arrays.

mod pairs;

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Float64Array, Int64Array};
use arrow::buffer::{BooleanBuffer, NullBuffer, ScalarBuffer};
use arrow::datatypes::{DataType, Decimal128Type, Float64Type, Int64Type, UInt64Type};
use datafusion::common::{Result, internal_datafusion_err};
use datafusion::functions_aggregate::approx_distinct::approx_distinct_udaf;
use datafusion::functions_aggregate::average::avg_udaf;
use datafusion::functions_aggregate::count::count_udaf;
use datafusion::functions_aggregate::sum::sum_udaf;
use datafusion::logical_expr::AggregateUDF;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::CastExpr;
use flightcache_datafusion::aggregate::extremes::{self, float_of_key, key_of_float, max_udaf, min_udaf};
use flightcache_datafusion::checked;
use flightcache_grouping::Targets;
use flightcache_grouping::arrays::{array_of, gather};
use flightcache_grouping::states::{Counts, Extremes, States, Sums, Totals};
use flightcache_piece::{Integers, Offsets, is_integer_like, vectorized};

use self::pairs::SeenPairs;
use crate::expression::{Call, Graph, NodeId, Scope, Step};
use crate::path::Path;
use crate::subtraction::Effect;
use crate::vector::Vector;

pub(crate) struct AccumulatorPlan {
    kind: Kind,
    arguments: Vec<Argument>,
    filter: Option<NodeId>,
    aggregate: Arc<AggregateFunctionExpr>,
    is_grouped: bool,
    /// Whether the aggregate is `min` or `max`.
    is_extreme: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Count,
    IntegerSum,
    FloatSum,
    Extreme { is_max: bool },
    General { ignores_repeats: bool },
}

struct Argument {
    node: NodeId,
    /// Fallback that evaluates the argument only for the rows that pass the aggregate's `FILTER`, as `DataFusion` does when there
    /// are no group keys. Used if evaluating `node` for all rows fails.
    filtered: Option<Call>,
}

/// Describes the columns in which an aggregate function outputs its partial result, such as the count and the sum for `avg`.
pub(crate) struct Output {
    /// Data type of the last state column.
    data_type: DataType,
    /// Whether a count column precedes the sum column, as it does for `avg`.
    has_count: bool,
    /// Whether a sum that has overflowed is reported as an error.
    is_checked: bool,
    is_grouped: bool,
}

impl AccumulatorPlan {
    pub(crate) fn new(
        aggregate: &Arc<AggregateFunctionExpr>,
        filter: Option<&Arc<dyn PhysicalExpr>>,
        is_grouped: bool,
        graph: &mut Graph,
        scope: &Scope,
    ) -> Result<(Self, Output)> {
        let replaced = checked::built_in(aggregate.fun());
        let extreme = extremes::replacement(aggregate.fun());
        let is = |function: fn() -> Arc<AggregateUDF>| *function() == *replaced.or(extreme.as_deref()).unwrap_or(aggregate.fun());
        let state = aggregate.state_fields()?.last().map_or(DataType::Null, |field| field.data_type().clone());
        let mut expressions = aggregate.expressions();
        let is_sum = is(sum_udaf) || is(avg_udaf);
        let is_extreme = is(min_udaf) || is(max_udaf);
        let mut kind = match &expressions[..] {
            [_] if aggregate.is_distinct() => Kind::General { ignores_repeats: is_sum || is(count_udaf) },
            [_] if is(count_udaf) => Kind::Count,
            [_] if is_sum && state == DataType::Float64 => Kind::FloatSum,
            [argument] if is_sum && is_summable(&state) && is_summable(&argument.data_type(&scope.schema)?) => Kind::IntegerSum,
            [argument] if is_extreme && has_integer_keys(&state) && argument.data_type(&scope.schema)? == state => {
                Kind::Extreme { is_max: is(max_udaf) }
            }
            [_] => Kind::General {
                ignores_repeats: is(approx_distinct_udaf) || (is_extreme && (state.is_string() || state.is_binary())),
            },
            _ => Kind::General { ignores_repeats: false },
        };
        // `DataFusion` casts an integer argument of `avg` to a float. Summing the integers exactly is cheaper, and rounds only
        // once.
        if kind == Kind::FloatSum
            && let Some(cast) = expressions[0].downcast_ref::<CastExpr>()
            && cast.expr().data_type(&scope.schema)?.is_integer()
        {
            expressions = vec![Arc::clone(cast.expr())];
            kind = Kind::IntegerSum;
        }
        let mut arguments = Vec::new();
        for expr in &expressions {
            let is_filtered = filter.is_some() && !is_grouped && !expr.children().is_empty();
            let filtered = is_filtered.then(|| graph.whole(expr, scope)).transpose()?;
            arguments.push(Argument { node: graph.add(expr, scope)?, filtered });
        }
        // Also look for an integer-to-float cast in a projection below the aggregate, so that the integers can be summed
        // directly.
        if let (Kind::FloatSum, [Argument { node, filtered: None }]) = (kind, &mut arguments[..])
            && let Some(operand) = graph.cast_operand(*node).filter(|&operand| graph.data_type(operand).is_integer())
        {
            *node = operand;
            kind = Kind::IntegerSum;
        }
        let filter = filter.map(|filter| graph.add(filter, scope)).transpose()?;
        let plan = Self { kind, arguments, filter, aggregate: Arc::clone(aggregate), is_grouped, is_extreme };
        Ok((plan, Output { data_type: state, has_count: is(avg_udaf), is_checked: replaced.is_some(), is_grouped }))
    }

    /// Returns how deleted rows change one of this accumulator's outputs, if that can be known from their states.
    pub(crate) fn effect(&self, output: &Output) -> Option<Effect> {
        match self.kind {
            Kind::Count => Some(Effect::Count),
            Kind::IntegerSum => Some(if output.has_count { Effect::Average } else { Effect::Sum }),
            _ if self.is_extreme && !self.aggregate.is_distinct() && !output.data_type.is_nested() => {
                (!matches!(output.data_type, DataType::Null | DataType::Dictionary(..))).then_some(Effect::Extreme)
            }
            _ => None,
        }
    }

    pub(crate) fn computes_the_same(&self, other: &Self) -> bool {
        !matches!(self.kind, Kind::General { .. })
            && (self.kind, self.filter) == (other.kind, other.filter)
            && self.arguments[0].node == other.arguments[0].node
    }
}

/// Returns whether `min` and `max` can compare values of this type as integers.
fn has_integer_keys(data_type: &DataType) -> bool {
    is_integer_like(data_type) || *data_type == DataType::Float64
}

/// Converts floats to integers of the same order. The caller masks the NULL rows. The bounds exclude `i64::MIN` and `i64::MAX`,
/// which keeps [`Extremes::add_integers`] on its fast path.
fn float_keys(floats: &[f64]) -> Integers {
    const BASE: i64 = i64::MIN + 1;
    let mut offsets = vec![0; floats.len()];
    vectorized(
        #[inline(always)]
        || {
            for (offset, &value) in offsets.iter_mut().zip(floats) {
                *offset = key_of_float(value).wrapping_sub(BASE) as u64;
            }
        },
    );
    Integers { base: BASE, max: i64::MAX - 1, offsets: Offsets::U64(offsets), nulls: None }
}

fn is_summable(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Int64 | DataType::UInt64 | DataType::Decimal128(..))
}

/// An argument's values in one batch.
enum Values {
    Node(NodeId),
    /// Values that were evaluated only for the rows that pass the filter.
    Filtered(ArrayRef),
}

impl Argument {
    fn evaluate(&self, step: &mut Step<'_>, filter: Option<&BooleanBuffer>) -> Result<Values> {
        match (step.vector(self.node), self.filtered.as_ref().zip(filter)) {
            (Ok(_), _) => Ok(Values::Node(self.node)),
            (Err(_), Some((call, rows))) => step.evaluate_selected(call, rows.clone()).map(Values::Filtered),
            (Err(error), None) => Err(error),
        }
    }
}

impl Values {
    fn array(&self, step: &mut Step<'_>) -> Result<ArrayRef> {
        match self {
            Self::Node(node) => step.array(*node),
            Self::Filtered(array) => Ok(Arc::clone(array)),
        }
    }

    fn integers(&self, step: &mut Step<'_>) -> Result<Option<Arc<Integers>>> {
        let integers = match self {
            Self::Node(node) => step.integers(*node)?,
            Self::Filtered(array) => Vector::Array(Arc::clone(array)).to_integers(step.rows, array.data_type()),
        };
        Ok(integers.inspect(|_| step.paths.insert(Path::NarrowAccumulator)))
    }

    /// Returns the values of a `Decimal128` or `UInt64` argument that may not fit in an `i64`.
    fn wide(&self, step: &mut Step<'_>) -> Result<ScalarBuffer<i128>> {
        let array = self.array(step)?;
        let decimals = array.as_primitive_opt::<Decimal128Type>().map(|array| array.values().clone());
        let unsigned = || array.as_primitive_opt::<UInt64Type>().map(|array| array.values().iter().map(|&v| v.into()).collect());
        decimals.or_else(unsigned).ok_or_else(|| internal_datafusion_err!("{} is no integer", array.data_type()))
    }

    /// Returns a mask of the rows that pass the filter and in which the argument is not NULL.
    fn mask(&self, step: &mut Step<'_>, filter: Option<BooleanBuffer>) -> Result<Option<BooleanBuffer>> {
        let nulls = match self {
            Self::Node(node) => step.vector(*node)?.nulls(step.rows),
            Self::Filtered(array) => array.logical_nulls(),
        };
        Ok(filter.into_iter().chain(nulls.map(NullBuffer::into_inner)).reduce(|a, b| &a & &b))
    }
}

pub(crate) enum Accumulator {
    Count(Counts),
    IntegerSum(Sums<i128>),
    FloatSum(Sums<f64>),
    Extreme(Extremes),
    General(States, Option<SeenPairs>),
}

impl Accumulator {
    pub(crate) fn new(plan: &AccumulatorPlan) -> Result<Self> {
        Ok(match plan.kind {
            Kind::Count => Self::Count(Counts::default()),
            Kind::IntegerSum => Self::IntegerSum(Sums::default()),
            Kind::FloatSum => Self::FloatSum(Sums::default()),
            Kind::Extreme { is_max } => Self::Extreme(Extremes::new(is_max)),
            Kind::General { ignores_repeats } => {
                Self::General(States::new(&plan.aggregate, plan.is_grouped)?, ignores_repeats.then(SeenPairs::default))
            }
        })
    }

    pub(crate) fn update(&mut self, plan: &AccumulatorPlan, step: &mut Step<'_>, targets: &mut Targets) -> Result<()> {
        let filter = plan.filter.map(|filter| step.is_true(filter)).transpose()?;
        let values =
            plan.arguments.iter().map(|argument| argument.evaluate(step, filter.as_ref())).collect::<Result<Vec<_>>>()?;
        let groups = targets.groups;
        let rows = if matches!(self, Self::General(..)) { filter } else { values[0].mask(step, filter)? };
        let mask = rows.as_ref();
        match self {
            Self::Count(counts) => counts.add(mask, targets),
            Self::IntegerSum(sums) if let Some(terms) = values[0].integers(step)? => sums.add_integers(&terms, mask, targets),
            Self::IntegerSum(sums) => sums.add(&values[0].wide(step)?, mask, targets),
            Self::FloatSum(sums) => sums.add(values[0].array(step)?.as_primitive::<Float64Type>().values(), mask, targets),
            Self::Extreme(best) if *step.graph.data_type(plan.arguments[0].node) == DataType::Float64 => {
                step.paths.insert(Path::NarrowAccumulator);
                best.add_integers(&float_keys(values[0].array(step)?.as_primitive::<Float64Type>().values()), mask, targets);
            }
            Self::Extreme(best) if let Some(integers) = values[0].integers(step)? => best.add_integers(&integers, mask, targets),
            Self::Extreme(best) => best.add(&values[0].wide(step)?, mask, targets),
            Self::General(states, seen) => {
                // For `min` and `max`, comparing plain strings is faster than searching them for repeated values.
                if let (Some(seen), &[Values::Node(node)]) = (seen, &values[..])
                    && !(plan.is_extreme && matches!(step.vector(node)?, Vector::Array(_)))
                    && let Some(rows) = seen.new_rows(step, node, mask, targets)?
                {
                    step.paths.insert(Path::DistinctPairs);
                    let values = step.vector(node)?.take(&rows, step.graph.data_type(node))?;
                    let ids = gather(targets.indices(), rows.values());
                    // An accumulator that gets no filter may assume that each group has a row, so a filtered aggregate still
                    // passes an all-true filter.
                    return states.update(
                        &[values],
                        &ids,
                        mask.map(|_| BooleanBuffer::new_set(ids.len()).into()).as_ref(),
                        groups,
                    );
                }
                let arrays = values.iter().map(|values| values.array(step)).collect::<Result<Vec<_>>>()?;
                let ids = if plan.is_grouped { targets.indices() } else { &[] };
                states.update(&arrays, ids, rows.map(Into::into).as_ref(), groups)?;
            }
        }
        Ok(())
    }

    /// Returns the state columns for each of the `outputs` that share this accumulator.
    pub(crate) fn states<'a>(self, outputs: impl Iterator<Item = &'a Output>, groups: usize) -> Result<Vec<Vec<ArrayRef>>> {
        match self {
            Self::Count(mut counts) => {
                let counts: ArrayRef =
                    Arc::new(Int64Array::from_iter_values(counts.take(groups).into_iter().map(u64::cast_signed)));
                Ok(outputs.map(|_| vec![Arc::clone(&counts)]).collect())
            }
            Self::IntegerSum(mut sums) => {
                let totals = sums.take_integers(groups);
                let sums = |output: &Output| array_of(totals.values.iter().copied(), totals.nulls(), &output.data_type);
                outputs.map(|output| output.columns(&totals, sums(output)?)).collect()
            }
            Self::FloatSum(mut sums) => {
                let totals = sums.take(groups, true);
                let sums = || Arc::new(Float64Array::new(totals.values.clone().into(), totals.nulls()));
                outputs.map(|output| output.columns(&totals, sums())).collect()
            }
            Self::Extreme(mut extremes) => outputs.map(|output| Ok(vec![output.extremes(&mut extremes, groups)?])).collect(),
            Self::General(mut states, _) => Ok(vec![states.take()?]),
        }
    }

    pub(crate) fn weight_bytes(&self) -> usize {
        match self {
            Self::Count(counts) => counts.bytes(),
            Self::IntegerSum(sums) => sums.bytes(),
            Self::FloatSum(sums) => sums.bytes(),
            Self::Extreme(extremes) => extremes.bytes(),
            Self::General(states, seen) => states.bytes() + seen.as_ref().map_or(0, SeenPairs::weight_bytes),
        }
    }

    pub(crate) fn release_dictionaries(&mut self) {
        if let Self::General(_, Some(seen)) = self {
            seen.domain.release();
        }
    }
}

impl Output {
    /// Returns the state column of `min` or `max`.
    fn extremes(&self, extremes: &mut Extremes, groups: usize) -> Result<ArrayRef> {
        if self.data_type != DataType::Float64 {
            return extremes.values(groups, &self.data_type);
        }
        let keys = extremes.values(groups, &DataType::Int64)?;
        Ok(Arc::new(keys.as_primitive::<Int64Type>().unary::<_, Float64Type>(float_of_key)))
    }

    /// Returns the state columns of a sum or an average. An unchecked sum wraps around, as `DataFusion`'s does.
    fn columns<N>(&self, totals: &Totals<N>, sums: ArrayRef) -> Result<Vec<ArrayRef>> {
        if self.is_checked && totals.has_overflowed {
            return Err(checked::overflow("sum", "the total", &self.data_type));
        }
        Ok(self.has_count.then(|| totals.count_column(self.is_grouped)).into_iter().chain([sums]).collect())
    }
}
