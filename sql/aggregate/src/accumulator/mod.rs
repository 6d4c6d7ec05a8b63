//! The states of one aggregate for all groups.
//!
//! This module has specialized loops for `count`, and for `sum`, `avg`, `min` and `max` of numbers (`numbers.rs`, `targets.rs`).
//! All other aggregates use `DataFusion`'s accumulators (`foreign.rs`).

mod foreign;
mod numbers;
mod targets;

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::functions_aggregate::approx_distinct::approx_distinct_udaf;
use datafusion::functions_aggregate::average::avg_udaf;
use datafusion::functions_aggregate::count::count_udaf;
use datafusion::functions_aggregate::sum::sum_udaf;
use datafusion::logical_expr::AggregateUDF;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::CastExpr;
use flightcache_datafusion::aggregate::extremes::{self, max_udaf, min_udaf};
use flightcache_datafusion::checked;
use flightcache_piece::is_integer_like;

pub(crate) use self::foreign::Foreign;
use self::foreign::SeenPairs;
use self::numbers::{Counts, Extremes, Numbers, Sums};
use self::targets::Mask;
pub(crate) use self::targets::Targets;
use crate::expression::{Call, Graph, NodeId, Scope, Step};
use crate::path::Path;
use crate::vector::Vector;

pub(crate) struct AccumulatorPlan {
    kind: Kind,
    arguments: Vec<Argument>,
    filter: Option<NodeId>,
    aggregate: Arc<AggregateFunctionExpr>,
    is_grouped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Count,
    IntegerSum,
    FloatSum,
    Extreme { is_max: bool },
    Foreign { ignores_repeats: bool },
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
            [_] if aggregate.is_distinct() => Kind::Foreign { ignores_repeats: is_sum || is(count_udaf) },
            [_] if is(count_udaf) => Kind::Count,
            [_] if is_sum && state == DataType::Float64 => Kind::FloatSum,
            [argument] if is_sum && is_summable(&state) && is_summable(&argument.data_type(&scope.schema)?) => Kind::IntegerSum,
            [argument] if is_extreme && is_integer_like(&state) && argument.data_type(&scope.schema)? == state => {
                Kind::Extreme { is_max: is(max_udaf) }
            }
            [_] => Kind::Foreign {
                ignores_repeats: is(approx_distinct_udaf) || (is_extreme && (state.is_string() || state.is_binary())),
            },
            _ => Kind::Foreign { ignores_repeats: false },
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
        let plan = Self { kind, arguments, filter, aggregate: Arc::clone(aggregate), is_grouped };
        Ok((plan, Output { data_type: state, has_count: is(avg_udaf), is_checked: replaced.is_some(), is_grouped }))
    }

    pub(crate) fn computes_the_same(&self, other: &Self) -> bool {
        !matches!(self.kind, Kind::Foreign { .. })
            && (self.kind, self.filter) == (other.kind, other.filter)
            && self.arguments[0].node == other.arguments[0].node
    }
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

    fn numbers(&self, step: &mut Step<'_>) -> Result<Numbers> {
        let integers = match self {
            Self::Node(node) => step.integers(*node)?,
            Self::Filtered(array) => Vector::Array(Arc::clone(array)).to_integers(step.rows, array.data_type()),
        };
        let Some(integers) = integers else { return Numbers::of_wide_array(&self.array(step)?) };
        step.paths.insert(Path::NarrowAccumulator);
        Ok(Numbers::of_integers(integers))
    }

    /// Returns a mask of the rows that pass the filter and in which the argument is not NULL.
    fn mask(&self, step: &mut Step<'_>, plan: &AccumulatorPlan, filter: Option<BooleanBuffer>) -> Result<Mask> {
        let nulls = match self {
            Self::Node(node) => step.vector(*node)?.nulls(step.rows),
            Self::Filtered(array) => array.logical_nulls(),
        };
        let Some(nulls) = nulls else { return Ok(Mask { rows: filter, origin: (plan.filter, None) }) };
        let rows = filter.map_or_else(|| nulls.inner().clone(), |filter| &filter & nulls.inner());
        Ok(Mask { rows: Some(rows), origin: (plan.filter, Some(plan.arguments[0].node)) })
    }
}

pub(crate) struct Accumulator(States);

enum States {
    Count(Counts),
    IntegerSum(Sums<i128>),
    FloatSum(Sums<f64>),
    Extreme(Extremes),
    Foreign(Foreign, Option<SeenPairs>),
}

impl Accumulator {
    pub(crate) fn new(plan: &AccumulatorPlan) -> Result<Self> {
        Ok(Self(match plan.kind {
            Kind::Count => States::Count(Counts::default()),
            Kind::IntegerSum => States::IntegerSum(Sums::default()),
            Kind::FloatSum => States::FloatSum(Sums::default()),
            Kind::Extreme { is_max } => States::Extreme(Extremes::new(is_max)),
            Kind::Foreign { ignores_repeats } => {
                States::Foreign(Foreign::new(&plan.aggregate, plan.is_grouped)?, ignores_repeats.then(SeenPairs::default))
            }
        }))
    }

    pub(crate) fn update(&mut self, plan: &AccumulatorPlan, step: &mut Step<'_>, targets: &mut Targets) -> Result<()> {
        let filter = plan.filter.map(|filter| step.is_true(filter)).transpose()?;
        let values =
            plan.arguments.iter().map(|argument| argument.evaluate(step, filter.as_ref())).collect::<Result<Vec<_>>>()?;
        let groups = targets.groups;
        match &mut self.0 {
            States::Count(counts) => counts.add(&values[0].mask(step, plan, filter)?, targets),
            States::IntegerSum(sums) => sums.add(&values[0].numbers(step)?, &values[0].mask(step, plan, filter)?, targets),
            States::FloatSum(sums) => sums.add(&values[0].array(step)?, &values[0].mask(step, plan, filter)?, targets)?,
            States::Extreme(extremes) => extremes.add(&values[0].numbers(step)?, &values[0].mask(step, plan, filter)?, targets),
            States::Foreign(foreign, seen) => {
                if let (Some(seen), &[Values::Node(node)]) = (seen, &values[..])
                    && let Some(rows) = seen.new_rows(step, node, filter.as_ref(), targets)?
                {
                    step.paths.insert(Path::DistinctPairs);
                    let values = step.vector(node)?.take(&rows, step.graph.data_type(node))?;
                    let all_ids = targets.indices();
                    let ids: Vec<usize> = rows.values().iter().map(|&row| all_ids[row as usize]).collect();
                    // An accumulator that gets no filter may assume that each group has a row, so a filtered aggregate still
                    // passes an all-true filter.
                    return foreign.update(&[values], &ids, filter.map(|_| BooleanBuffer::new_set(ids.len())), groups);
                }
                let arrays = values.iter().map(|values| values.array(step)).collect::<Result<Vec<_>>>()?;
                foreign.update(&arrays, if plan.is_grouped { targets.indices() } else { &[] }, filter, groups)?;
            }
        }
        Ok(())
    }

    pub(crate) fn state(&mut self, output: &Output, groups: usize) -> Result<Vec<ArrayRef>> {
        let (counts, last) = match &mut self.0 {
            States::Count(counts) => {
                let counts: Vec<i64> = counts.finish(groups).iter().map(|&count| count as i64).collect();
                (None, Arc::new(Int64Array::from(counts)) as ArrayRef)
            }
            States::IntegerSum(sums) => {
                sums.finish(groups);
                if output.is_checked && sums.has_wrapped {
                    return Err(checked::overflow("sum", "the total", &output.data_type));
                }
                (output.has_count.then(|| sums.counts(output.is_grouped)), sums.sums(&output.data_type)?)
            }
            States::FloatSum(sums) => {
                sums.finish(groups);
                (output.has_count.then(|| sums.counts(output.is_grouped)), sums.sums())
            }
            States::Extreme(extremes) => (None, extremes.values(groups, &output.data_type)?),
            States::Foreign(foreign, _) => return foreign.state(),
        };
        Ok(counts.into_iter().chain([last]).collect())
    }

    pub(crate) fn weight_bytes(&self) -> usize {
        match &self.0 {
            States::Count(counts) => counts.weight_bytes(),
            States::IntegerSum(sums) => sums.weight_bytes(),
            States::FloatSum(sums) => sums.weight_bytes(),
            States::Extreme(extremes) => extremes.weight_bytes(),
            States::Foreign(foreign, seen) => foreign.weight_bytes() + seen.as_ref().map_or(0, SeenPairs::weight_bytes),
        }
    }

    pub(crate) fn release_dictionaries(&mut self) {
        if let States::Foreign(_, Some(seen)) = &mut self.0 {
            seen.domain.release();
        }
    }
}
