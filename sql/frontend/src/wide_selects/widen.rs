//! Expands the placeholder constants (*markers*) of a shortened select list back into columns. Errors here never reach the
//! user, because the statement is then planned again without markers.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::datatypes::{Field, FieldRef};
use datafusion::common::display::{PlanType, ToStringifiedPlan as _};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Column, DFSchema, DataFusionError, Result, TableReference, plan_datafusion_err};
use datafusion::logical_expr::planner::{PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning};
use datafusion::logical_expr::utils::{expand_qualified_wildcard, expand_wildcard};
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, SubqueryAlias};
use datafusion::sql::sqlparser::ast::TableFactor;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};
use parking_lot::Mutex;

use super::narrow::{PlainItem, Run, narrow};
use super::{MARKER, POSITION};

/// An expression of a projection, with the qualifier and the field of its output column.
type Selected = (Expr, (Option<TableReference>, FieldRef));

/// Restores the select items that were replaced with marker constants, in the plans of one statement and its subqueries.
#[derive(Debug)]
pub(super) struct Widener {
    /// The select items that each placeholder constant replaces. One thread plans a statement, and the lock is never held while
    /// `DataFusion`'s planner is called.
    runs: Mutex<Vec<Run>>,
    /// Set when a relation is delegated to `DataFusion`, which then calls this planner again for the same relation. That call
    /// must decline it.
    is_reentered: AtomicBool,
}

impl RelationPlanner for Widener {
    fn plan_relation(&self, mut relation: TableFactor, context: &mut dyn RelationPlannerContext) -> Result<RelationPlanning> {
        let is_reentered = self.is_reentered.swap(false, Ordering::Relaxed);
        let alias = match &mut relation {
            TableFactor::Derived { alias, .. } | TableFactor::Table { alias, .. } if !is_reentered => alias.take(),
            _ => return Ok(RelationPlanning::Original(Box::new(relation))),
        };
        if let TableFactor::Derived { lateral: false, subquery, .. } = &mut relation {
            narrow(subquery, &mut self.runs.lock());
        }
        self.is_reentered.store(true, Ordering::Relaxed);
        let plan = self.query(context.plan(relation)?)?;
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, alias))))
    }
}

impl Widener {
    pub(super) fn new(runs: Vec<Run>) -> Self {
        Self { runs: Mutex::new(runs), is_reentered: AtomicBool::new(false) }
    }

    /// Returns whether a select item with the alias `name` has been replaced with a placeholder constant.
    pub(super) fn hides_alias(&self, name: &str) -> bool {
        self.runs
            .lock()
            .iter()
            .flatten()
            .any(|item| matches!(item, PlainItem::Column { alias: Some(alias), .. } if alias == name))
    }

    /// Replaces the placeholder constants in a statement's plan with their columns. Fails if a marker is left anywhere in the
    /// plan.
    pub(super) fn statement(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        let plan = match plan {
            LogicalPlan::Explain(mut explain) => {
                explain.plan = Arc::new(self.query(Arc::unwrap_or_clone(explain.plan))?);
                explain.stringified_plans = vec![explain.plan.to_stringified(PlanType::InitialLogicalPlan)];
                LogicalPlan::Explain(explain)
            }
            LogicalPlan::Analyze(mut analyze) => {
                analyze.input = Arc::new(self.query(Arc::unwrap_or_clone(analyze.input))?);
                LogicalPlan::Analyze(analyze)
            }
            query => self.query(query)?,
        };
        let is_marker = |expr: &Expr| {
            let name = expr.try_as_col().map(Column::name);
            Ok(name.or_else(|| text(expr)).is_some_and(|text| text.starts_with(MARKER)))
        };
        plan.apply_with_subqueries_dyn(|node| {
            node.apply_expressions_dyn(
                |expr| if expr.exists_dyn(is_marker)? { Err(unfit()) } else { Ok(TreeNodeRecursion::Continue) },
            )
        })?;
        Ok(plan)
    }

    /// Replaces the placeholder constants in one query's plan, which has the form `[Limit] [Projection] [Sort] Projection`. The
    /// upper projection drops the sort keys that are not selected.
    fn query(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        if !plan.schema().fields().iter().any(|field| field.name().starts_with(MARKER)) {
            return Ok(plan);
        }
        match plan {
            LogicalPlan::SubqueryAlias(named) => {
                let input = self.query(Arc::unwrap_or_clone(named.input))?;
                SubqueryAlias::try_new(Arc::new(input), named.alias).map(LogicalPlan::SubqueryAlias)
            }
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
                let selected = (0..width).map(|at| column(sorted.schema(), at)).collect();
                project(Arc::new(sorted), selected)
            }
            plan => {
                let items = plan.schema().fields().len();
                Ok(self.sorted(plan, items)?.0)
            }
        }
    }

    /// Replaces the placeholder constants in a plan of the form `[Sort] Projection`, whose first `items` expressions are the
    /// select list. Also returns the number of columns that the list expands to.
    fn sorted(&self, plan: LogicalPlan, items: usize) -> Result<(LogicalPlan, usize)> {
        match plan {
            LogicalPlan::Projection(projection) => self.projection(projection, items),
            LogicalPlan::Sort(mut sort) => {
                let (input, width) = self.sorted(Arc::unwrap_or_clone(sort.input), items)?;
                for key in &mut sort.expr {
                    if let Some(position) = text(&key.expr).and_then(|text| text.strip_prefix(POSITION)) {
                        let position = position.parse::<usize>().ok().filter(|position| (1..=width).contains(position));
                        key.expr = column(input.schema(), position.ok_or_else(unfit)? - 1).0;
                    }
                }
                sort.input = Arc::new(input);
                Ok((LogicalPlan::Sort(sort), width))
            }
            _ => Err(unfit()),
        }
    }

    fn projection(&self, projection: Projection, items: usize) -> Result<(LogicalPlan, usize)> {
        let from = FromColumns::below(&projection.input)?;
        let fields = projection.schema.iter().map(|(table, field)| (table.cloned(), Arc::clone(field)));
        let mut planned = projection.expr.into_iter().zip(fields);
        let mut selected = Vec::new();
        let runs = self.runs.lock();
        for (expr, field) in planned.by_ref().take(items) {
            match marker_number(&expr).and_then(|number| runs.get(number)) {
                Some(run) => run.iter().try_for_each(|item| from.select(item, &mut selected))?,
                None => selected.push((expr, field)),
            }
        }
        let width = selected.len();
        let columns: HashSet<&Column> = selected.iter().filter_map(|(expr, _)| expr.try_as_col()).collect();
        let keys: Vec<_> = planned.filter(|(key, _)| key.try_as_col().is_none_or(|key| !columns.contains(key))).collect();
        selected.extend(keys);
        if width == 0 {
            return Err(unfit());
        }
        Ok((project(Arc::clone(&projection.input), selected)?, width))
    }
}

fn marker_number(expr: &Expr) -> Option<usize> {
    let Expr::Alias(alias) = expr else { return None };
    text(&alias.expr)?.strip_prefix(MARKER)?.parse().ok()
}

/// The columns of a `FROM` clause.
struct FromColumns<'a> {
    plan: &'a LogicalPlan,
    /// The indexes of the columns, keyed by their names in lower case.
    by_name: HashMap<String, Vec<usize>>,
}

impl<'a> FromColumns<'a> {
    /// Finds the columns of `FROM`, given the input of a select list's projection. Filters and windows are skipped.
    fn below(mut plan: &'a LogicalPlan) -> Result<Self> {
        loop {
            plan = match plan {
                LogicalPlan::Filter(filter) => &filter.input,
                LogicalPlan::Window(window) => &window.input,
                LogicalPlan::Aggregate(_) | LogicalPlan::Unnest(_) => return Err(unfit()),
                _ => break,
            };
        }
        let mut by_name = HashMap::<_, Vec<_>>::new();
        for (at, field) in plan.schema().fields().iter().enumerate() {
            by_name.entry(field.name().to_lowercase()).or_default().push(at);
        }
        Ok(Self { plan, by_name })
    }

    fn select(&self, item: &PlainItem, selected: &mut Vec<Selected>) -> Result<()> {
        let schema = self.plan.schema();
        match item {
            PlainItem::Wildcard { table, options } => {
                let columns = match table {
                    None => expand_wildcard(schema, self.plan, Some(options))?,
                    Some(table) => expand_qualified_wildcard(table, schema, Some(options))?,
                };
                for expr in &columns {
                    let Column { relation, name, .. } = expr.try_as_col().ok_or_else(unfit)?;
                    selected.push(column(schema, self.find(relation.as_ref(), name, true)?));
                }
            }
            PlainItem::Column { table, name, is_quoted, alias } => {
                let (expr, (table, field)) = column(schema, self.find(table.as_ref(), name, *is_quoted)?);
                selected.push(match alias.as_ref().filter(|alias| *alias != field.name()) {
                    Some(alias) => (expr.alias(alias), (None, Arc::new(Field::clone(&field).with_name(alias)))),
                    None => (expr, (table, field)),
                });
            }
        }
        Ok(())
    }

    /// Returns the index of the only column called `name`. If there is no exact match, an unquoted name matches in any letter
    /// case.
    fn find(&self, table: Option<&TableReference>, name: &str, is_quoted: bool) -> Result<usize> {
        let field = |at: usize| self.plan.schema().qualified_field(at);
        let is_of_table = |at: &usize| table.is_none_or(|table| field(*at).0.is_some_and(|other| table.resolved_eq(other)));
        let alike = self.by_name.get(&name.to_lowercase()).into_iter().flatten().copied().filter(is_of_table);
        let (exact, others): (Vec<_>, Vec<_>) = alike.partition(|at| field(*at).1.name() == name);
        match (&exact[..], &others[..]) {
            ([at], _) => Ok(*at),
            ([], [at]) if !is_quoted => Ok(*at),
            _ => Err(unfit()),
        }
    }
}

fn column(schema: &DFSchema, at: usize) -> Selected {
    let (table, field) = schema.qualified_field(at);
    (Expr::Column(Column::from((table, field))), (table.cloned(), Arc::clone(field)))
}

/// Builds a projection from expressions whose fields are already known. Returns `input` itself if the projection would change
/// nothing, unless `input` is a window or a filter of a window.
fn project(input: Arc<LogicalPlan>, selected: Vec<Selected>) -> Result<LogicalPlan> {
    let (exprs, fields): (Vec<_>, Vec<_>) = selected.into_iter().unzip();
    let schema = DFSchema::new_with_metadata(fields, input.schema().metadata().clone())?;
    schema.check_names()?;
    let is_identity = exprs.iter().all(|expr| matches!(expr, Expr::Column(_))) && schema.iter().eq(input.schema().iter());
    // A projection must stay above window nodes, or `FromColumns::below` would mistake them for the enclosing query's windows.
    let has_windows = match &*input {
        LogicalPlan::Filter(filter) => matches!(*filter.input, LogicalPlan::Window(_)),
        other => matches!(other, LogicalPlan::Window(_)),
    };
    if is_identity && !has_windows {
        return Ok(Arc::unwrap_or_clone(input));
    }
    Projection::try_new_with_schema(exprs, input, Arc::new(schema)).map(LogicalPlan::Projection)
}

fn text(expr: &Expr) -> Option<&str> {
    expr.as_literal()?.try_as_str()?
}

fn unfit() -> DataFusionError {
    plan_datafusion_err!("the select list cannot be widened")
}
