//! Rewrites aggregates over a `CASE` or with a `FILTER` as a choice between states.
//!
//! `sum(CASE WHEN d.is_holiday THEN f.price END)` reads both sides of a join. Among rows that agree on the condition, it is
//! either `sum(f.price)` or the sum of no rows. So the condition becomes a group key, and the `CASE` is applied to the states.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion::common::ScalarValue;
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use datafusion::physical_expr::expressions::{CaseExpr, CastExpr, Literal, case, lit};

use super::expressions::columns;
use super::grouping::{FinerKeys, Grouping, Measure};
use super::{Expr, Plan};
use crate::expressions::checked::may_fail;

/// Describes how to derive the states of a conditional aggregate from a grouping that has the conditions as extra keys.
struct Choice {
    /// The aggregate's `FILTER` condition, as an extra boolean group key. `None` if there is no `FILTER`.
    filter: Option<Expr>,
    /// The key that holds the number of the `CASE` branch that is taken.
    selector: Option<Expr>,
    /// For each `CASE` branch, the index of the aggregate over that branch's value, or `None` if the branch is NULL.
    branches: Vec<Option<usize>>,
}

/// Plans the partial aggregate `grouping` with its `CASE` and `FILTER` conditions turned into extra group keys. For example,
/// `sum(a) FILTER (WHERE b)` is derived from `sum(a)` grouped by `b`. Returns `None` if there are no such conditions.
///
/// `states_of` plans the aggregate that has the extra keys. `schema` is the input schema of both aggregates.
pub(super) fn by_cases(grouping: &Grouping, schema: &SchemaRef, states_of: &dyn Fn(&Grouping) -> Option<Plan>) -> Option<Plan> {
    let has_condition =
        |measure: &Measure| measure.filter.is_some() || measure.arguments.iter().any(|one| branches(one).is_some());
    grouping.measures.iter().any(|measure| is_simple(measure) && has_condition(measure)).then_some(())?;
    let mut finer = FinerKeys::default();
    let mut key = |expr: &Expr| Arc::new(finer.add(expr)) as Expr;
    let keys = grouping.keys.iter().map(|(expr, _)| key(expr)).collect();
    let mut measures: Vec<Measure> = Vec::new();
    let mut choices = Vec::new();
    for measure in &grouping.measures {
        if !is_simple(measure) {
            choices.push(Choice { filter: None, selector: None, branches: vec![Some(measures.len())] });
            measures.push(measure.clone());
            continue;
        }
        let argument = measure.arguments.first()?;
        let parts = branches(argument);
        // Reject conditions that may fail. Once a condition is a group key, it may be pushed below another join, where no
        // statistics prove that its arithmetic is safe.
        if parts.iter().map(|(selector, _)| selector).chain(&measure.filter).any(may_fail) {
            return None;
        }
        let (selector, values) = match parts {
            Some((selector, values)) => (Some(key(&selector)), values),
            None => (None, vec![Some(Arc::clone(argument))]),
        };
        let mut branches = Vec::new();
        for value in values {
            branches.push(match value {
                Some(value) => Some(add(&mut measures, measure, value, schema)?),
                None => None,
            });
        }
        choices.push(Choice { filter: measure.filter.as_ref().map(&mut key), selector, branches });
    }
    let finer_grouping = Grouping { measures, ..grouping.by(&finer) };
    let input = states_of(&finer_grouping)?;
    let mut rest = columns(&input.schema()).into_iter().skip(finer.len());
    let of_measure = |measure: &Measure| Some(rest.by_ref().take(measure.planned.state_fields().ok()?.len()).collect());
    let finer_states: Vec<Vec<Expr>> = finer_grouping.measures.iter().map(of_measure).collect::<Option<_>>()?;
    let mut states = Vec::new();
    for (measure, choice) in grouping.measures.iter().zip(&choices) {
        states.extend(choice.states(measure, &finer_states)?);
    }
    grouping.projected(keys, states, input)
}

impl Choice {
    fn states(&self, measure: &Measure, finer: &[Vec<Expr>]) -> Option<Vec<Expr>> {
        let mut states = Vec::new();
        for (at, field) in measure.planned.state_fields().ok()?.iter().enumerate() {
            let is_count = measure.planned.fun().name() == "count";
            let of_nothing = if is_count { lit(0_i64) } else { lit(ScalarValue::try_from(field.data_type()).ok()?) };
            let of_branch = |branch: &Option<usize>| Arc::clone(branch.map_or(&of_nothing, |branch| &finer[branch][at]));
            let (last, others) = self.branches.split_last()?;
            let mut state = of_branch(last);
            if let Some(selector) = &self.selector {
                let whens = others.iter().enumerate().map(|(number, branch)| (lit(number as i32), of_branch(branch)));
                state = case(Some(Arc::clone(selector)), whens.collect(), Some(state)).ok()?;
            }
            if let Some(filter) = &self.filter {
                state = case(None, vec![(Arc::clone(filter), state)], Some(of_nothing)).ok()?;
            }
            states.push(state);
        }
        Some(states)
    }
}

/// Returns whether an aggregate is `avg`, `count`, `max`, `min` or `sum`, with one argument and no `DISTINCT`. These ignore
/// NULLs, and their partial result for an empty input is NULL or a zero count.
fn is_simple(measure: &Measure) -> bool {
    let is_known = matches!(measure.planned.fun().name(), "avg" | "count" | "max" | "min" | "sum");
    is_known && !measure.planned.is_distinct() && measure.arguments.len() == 1
}

/// Splits a `CASE`, or a cast of a `CASE`, into an expression for the number of the branch taken and the value of each branch. A
/// NULL branch yields `None`.
fn branches(argument: &Expr) -> Option<(Expr, Vec<Option<Expr>>)> {
    if let Some(cast) = argument.downcast_ref::<CastExpr>() {
        let (selector, mut values) = branches(cast.expr())?;
        for value in values.iter_mut().flatten() {
            *value = Arc::clone(argument).with_new_children(vec![Arc::clone(value)]).ok()?;
        }
        return Some((selector, values));
    }
    let choice = argument.downcast_ref::<CaseExpr>()?;
    let whens = choice.when_then_expr();
    let numbered = whens.iter().enumerate().map(|(number, (when, _))| (Arc::clone(when), lit(number as i32)));
    let selector = case(choice.expr().cloned(), numbered.collect(), Some(lit(whens.len() as i32))).ok()?;
    let is_null = |value: &Expr| value.downcast_ref::<Literal>().is_some_and(|literal| literal.value().is_null());
    let values = whens.iter().map(|(_, then)| Some(then)).chain([choice.else_expr()]);
    Some((selector, values.map(|value| value.filter(|value| !is_null(value)).cloned()).collect()))
}

/// Adds the function of `measure` over `value` to `measures` unless it is present, and returns its position.
///
/// Returns `None` if `value` has another type than the original argument, which would change the states.
fn add(measures: &mut Vec<Measure>, measure: &Measure, value: Expr, schema: &SchemaRef) -> Option<usize> {
    let function = measure.planned.fun();
    let arguments = vec![value];
    (arguments[0].data_type(schema).ok()? == measure.arguments[0].data_type(schema).ok()?).then_some(())?;
    let is_same = |known: &Measure| is_simple(known) && known.planned.fun() == function && known.arguments == arguments;
    if let Some(at) = measures.iter().position(is_same) {
        return Some(at);
    }
    let builder = AggregateExprBuilder::new(Arc::new(function.clone()), arguments.clone()).schema(Arc::clone(schema));
    let planned = builder.alias(format!("__{}_{}", function.name(), measures.len())).build().ok()?;
    measures.push(Measure { planned: Arc::new(planned), arguments, filter: None });
    Some(measures.len() - 1)
}
