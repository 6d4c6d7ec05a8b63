//! Expands the placeholder constants (*markers*) of a shortened select list back into its items. Errors here never reach the
//! user, because the statement is then planned again without markers.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::common::display::{PlanType, ToStringifiedPlan as _};
use datafusion::common::{Column, DFSchema, DataFusionError, Result, SchemaError};
use datafusion::logical_expr::builder::validate_unique_names;
use datafusion::logical_expr::planner::{PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning};
use datafusion::logical_expr::{
    Distinct, Expr, ExprSchemable as _, Filter, LogicalPlan, LogicalPlanBuilder, Projection, SubqueryAlias,
};
use datafusion::sql::sqlparser::ast::{Query, SetExpr, SetQuantifier, TableFactor};
use flightcache_dialect::nodes::{self, derived};
use flightcache_dialect::walk::{contains, has_subexpression};

use super::items::{Columns, Grouping, Source};
use super::narrow::{Hidden, Run, left_of_union, narrow};
use super::{ENCLOSED, MARKER, POSITION, unfit};

/// Plans the subqueries in `FROM` with shortened select lists, and restores their items.
#[derive(Debug, Default)]
pub(super) struct Widener {
    /// Set when a relation is delegated to `DataFusion`, which then calls this planner again for the same relation. That call
    /// must decline it.
    is_reentered: AtomicBool,
}

impl RelationPlanner for Widener {
    fn plan_relation(&self, mut relation: TableFactor, context: &mut dyn RelationPlannerContext) -> Result<RelationPlanning> {
        let is_reentered = self.is_reentered.swap(false, Ordering::Relaxed);
        let alias = match &mut relation {
            TableFactor::Derived { alias, lateral: false, sample: None, .. } | TableFactor::Table { alias, .. }
                if !is_reentered =>
            {
                alias.take()
            }
            _ => return Ok(RelationPlanning::Original(Box::new(relation))),
        };
        let plan = match relation {
            TableFactor::Derived { subquery, .. } => self.query(*subquery, context)?,
            table => disclosed(self.delegate(table, context)?)?,
        };
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, alias))))
    }
}

impl Widener {
    fn delegate(&self, relation: TableFactor, context: &mut dyn RelationPlannerContext) -> Result<LogicalPlan> {
        self.is_reentered.store(true, Ordering::Relaxed);
        context.plan(relation)
    }

    fn query(&self, mut query: Query, context: &mut dyn RelationPlannerContext) -> Result<LogicalPlan> {
        let has_only_body = matches!(&query, Query { with: None, order_by: None, limit_clause: None, fetch: None, .. });
        if has_only_body && query.pipe_operators.is_empty() && left_of_union(&query.body).is_some() {
            return self.union(*query.body, context);
        }
        if has_only_body
            && query.pipe_operators.is_empty()
            && let SetExpr::Query(inner) = *query.body
        {
            return self.query(*inner, context);
        }
        let runs = narrow(&mut query);
        match self.delegate(derived(query), context) {
            Ok(plan) if runs.is_empty() => Ok(plan),
            Ok(plan) => Widening { runs, context }.query(plan),
            Err(error) if error.iter().any(|error| misses_alias(error, &runs)) => Err(unfit()),
            Err(error) => Err(error),
        }
    }

    fn union(&self, mut body: SetExpr, context: &mut dyn RelationPlannerContext) -> Result<LogicalPlan> {
        let mut later = Vec::new();
        while left_of_union(&body).is_some() {
            let SetExpr::SetOperation { left, right, set_quantifier, .. } = body else { return Err(unfit()) };
            later.push((right, set_quantifier));
            body = *left;
        }
        let mut union = LogicalPlanBuilder::from(self.query(nodes::query(body), context)?);
        for (branch, quantifier) in later.into_iter().rev() {
            let branch = self.query(nodes::query(*branch), context)?;
            union = if quantifier == SetQuantifier::All { union.union(branch)? } else { union.union_distinct(branch)? };
        }
        // Another relation planner gives an untyped `NULL` the type of a later branch.
        if union.schema().fields().iter().any(|field| field.data_type().is_null()) { Err(unfit()) } else { union.build() }
    }
}

/// Returns whether the planner has failed on a name that is the alias of a hidden item.
fn misses_alias(error: &DataFusionError, runs: &[Run]) -> bool {
    let DataFusionError::SchemaError(error, _) = error.find_root() else { return false };
    let SchemaError::FieldNotFound { field, .. } = &**error else { return false };
    runs.iter().flatten().filter_map(Hidden::alias).any(|alias| *alias == field.name)
}

/// Removes the query that encloses a statement or a common table expression.
fn disclosed(plan: LogicalPlan) -> Result<LogicalPlan> {
    match plan {
        _ if plan.schema().fields().first().is_none_or(|field| field.name() != ENCLOSED) => Ok(plan),
        LogicalPlan::SubqueryAlias(named) => {
            let input = disclosed(Arc::unwrap_or_clone(named.input))?;
            SubqueryAlias::try_new(Arc::new(input), named.alias).map(LogicalPlan::SubqueryAlias)
        }
        LogicalPlan::Projection(enclosing) => Ok(Arc::unwrap_or_clone(enclosing.input)),
        _ => Err(unfit()),
    }
}

/// Returns the plan of an enclosed statement. Fails if a marker is left anywhere in the plan.
pub(super) fn statement(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = match plan {
        LogicalPlan::Explain(mut explain) => {
            explain.plan = Arc::new(disclosed(Arc::unwrap_or_clone(explain.plan))?);
            explain.stringified_plans = vec![explain.plan.to_stringified(PlanType::InitialLogicalPlan)];
            LogicalPlan::Explain(explain)
        }
        LogicalPlan::Analyze(mut analyze) => {
            analyze.input = Arc::new(disclosed(Arc::unwrap_or_clone(analyze.input))?);
            LogicalPlan::Analyze(analyze)
        }
        query => disclosed(query)?,
    };
    let is_marker = |expr: &Expr| {
        let name = expr.try_as_col().map(Column::name);
        name.or_else(|| text(expr)).is_some_and(|text| text.starts_with(MARKER))
    };
    if has_subexpression(&plan, is_marker) { Err(unfit()) } else { Ok(plan) }
}

/// Restores the hidden items of one query.
struct Widening<'a> {
    runs: Vec<Run>,
    context: &'a mut dyn RelationPlannerContext,
}

impl Widening<'_> {
    /// Replaces the markers in a plan of the form `[Limit] [Projection] [Sort] [Distinct] Projection`. The upper projection drops
    /// the sort keys that are not selected.
    fn query(self, plan: LogicalPlan) -> Result<LogicalPlan> {
        match plan {
            LogicalPlan::Limit(mut limit) => {
                limit.input = Arc::new(self.query(Arc::unwrap_or_clone(limit.input))?);
                Ok(LogicalPlan::Limit(limit))
            }
            LogicalPlan::Projection(upper) if !upper.expr.iter().any(|expr| marker_number(expr).is_some()) => {
                let columns = upper.input.schema().columns();
                if !upper.expr.iter().zip(&columns).all(|(expr, column)| expr.try_as_col() == Some(column)) {
                    return Err(unfit());
                }
                let (sorted, width) = self.sorted(Arc::unwrap_or_clone(upper.input), upper.expr.len())?;
                let selected = sorted.schema().columns().into_iter().take(width).map(Expr::Column).collect();
                project(Arc::new(sorted), selected)
            }
            plan => {
                let items = plan.schema().fields().len();
                Ok(self.sorted(plan, items)?.0)
            }
        }
    }

    /// Replaces the markers in a plan of the form `[Sort] [Distinct] Projection`, whose first `items` expressions are the select
    /// list. Also returns the number of columns that the list expands to.
    fn sorted(self, plan: LogicalPlan, items: usize) -> Result<(LogicalPlan, usize)> {
        match plan {
            LogicalPlan::Projection(projection) => self.projection(projection, items),
            LogicalPlan::Distinct(Distinct::All(input)) => {
                let (input, width) = self.sorted(Arc::unwrap_or_clone(input), items)?;
                Ok((LogicalPlan::Distinct(Distinct::All(Arc::new(input))), width))
            }
            LogicalPlan::Sort(mut sort) => {
                let (input, width) = self.sorted(Arc::unwrap_or_clone(sort.input), items)?;
                for key in &mut sort.expr {
                    if let Some(position) = text(&key.expr).and_then(|text| text.strip_prefix(POSITION)) {
                        let position = position.parse::<usize>().ok().filter(|position| (1..=width).contains(position));
                        key.expr = Expr::Column(input.schema().qualified_field(position.ok_or_else(unfit)? - 1).into());
                    }
                }
                sort.input = Arc::new(input);
                Ok((LogicalPlan::Sort(sort), width))
            }
            _ => Err(unfit()),
        }
    }

    fn projection(mut self, Projection { expr, mut input, .. }: Projection, items: usize) -> Result<(LogicalPlan, usize)> {
        let below = Arc::clone(&input);
        let top = below_filters(&below);
        let aggregate = if let LogicalPlan::Aggregate(aggregate) = top { Some(aggregate) } else { None };
        let from = from_clause(aggregate.map_or(top, |aggregate| &aggregate.input))?;
        let mut source =
            Source { plan: from, columns: Columns::new(from.schema()), using: from.using_columns()?, context: self.context };
        // Each expression comes with whether it was hidden.
        let mut selected = Vec::new();
        let mut planned = expr.into_iter();
        for expr in planned.by_ref().take(items) {
            let Some(run) = marker_number(&expr).and_then(|number| self.runs.get_mut(number)) else {
                selected.push((expr, false));
                continue;
            };
            for item in std::mem::take(run) {
                selected.extend(source.select(item)?.into_iter().map(|expr| (expr, true)));
            }
        }
        let width = selected.len();
        selected.extend(planned.map(|key| (key, false)));
        let has_call = |expr: &Expr| contains(expr, |part| matches!(part, Expr::AggregateFunction(_)));
        let mut grouping = aggregate.map(Grouping::of).transpose()?;
        if grouping.is_none() && selected.iter().any(|(expr, _)| has_call(expr)) {
            let is_constant = |expr: &Expr| matches!(expr.clone().unalias(), Expr::Literal(..));
            if !std::ptr::eq(top, from) || selected.iter().any(|(expr, is_hidden)| !is_hidden && !is_constant(expr)) {
                return Err(unfit());
            }
            grouping = Some(Grouping::default());
        }
        let rebased = selected.into_iter().map(|(expr, is_hidden)| match &mut grouping {
            Some(grouping) if is_hidden => grouping.rebase(expr),
            _ => Ok(expr),
        });
        let mut selected = rebased.collect::<Result<Vec<_>>>()?;
        if let Some(grouping) = grouping {
            let grouped = Arc::new(grouping.over(Arc::clone(aggregate.map_or(&below, |aggregate| &aggregate.input)))?);
            input = match &*below {
                LogicalPlan::Filter(having) if aggregate.is_some() => {
                    Arc::new(LogicalPlan::Filter(Filter::try_new(having.predicate.clone(), grouped)?))
                }
                _ => grouped,
            };
        }
        let mut keys = selected.split_off(width);
        let columns: HashSet<&Column> = selected.iter().filter_map(Expr::try_as_col).collect();
        keys.retain(|key| key.try_as_col().is_none_or(|key| !columns.contains(key)));
        selected.extend(keys);
        if width == 0 {
            return Err(unfit());
        }
        Ok((project(input, selected)?, width))
    }
}

fn marker_number(expr: &Expr) -> Option<usize> {
    let Expr::Alias(alias) = expr else { return None };
    text(&alias.expr)?.strip_prefix(MARKER)?.parse().ok()
}

fn below_filters(mut plan: &LogicalPlan) -> &LogicalPlan {
    while let LogicalPlan::Filter(filter) = plan {
        plan = &filter.input;
    }
    plan
}

/// Returns the plan of a query's `FROM`, which lies below its filters and windows.
fn from_clause(mut plan: &LogicalPlan) -> Result<&LogicalPlan> {
    loop {
        plan = match below_filters(plan) {
            LogicalPlan::Window(window) => &window.input,
            LogicalPlan::Aggregate(_) | LogicalPlan::Unnest(_) => return Err(unfit()),
            from => return Ok(from),
        };
    }
}

/// Builds a projection, or returns `input` itself if the projection would change nothing.
fn project(input: Arc<LogicalPlan>, exprs: Vec<Expr>) -> Result<LogicalPlan> {
    let is_same = |(expr, (table, field)): (&Expr, (_, &arrow::datatypes::FieldRef))| {
        expr.try_as_col().is_some_and(|column| column.relation.as_ref() == table && column.name == *field.name())
    };
    let is_identity = exprs.len() == input.schema().fields().len() && exprs.iter().zip(input.schema().iter()).all(is_same);
    // A projection must stay above a window or an aggregate, which the enclosing query would otherwise mistake for its own.
    if is_identity && !matches!(below_filters(&input), LogicalPlan::Window(_) | LogicalPlan::Aggregate(_)) {
        return Ok(Arc::unwrap_or_clone(input));
    }
    validate_unique_names("Projections", &exprs)?;
    let columns = Columns::new(input.schema());
    let fields = exprs.iter().map(|expr| expr.to_field(&columns)).collect::<Result<_>>()?;
    let schema = DFSchema::new_with_metadata(fields, input.schema().metadata().clone())?;
    schema.check_names()?;
    Projection::try_new_with_schema(exprs, input, Arc::new(schema)).map(LogicalPlan::Projection)
}

fn text(expr: &Expr) -> Option<&str> {
    expr.as_literal()?.try_as_str()?
}
