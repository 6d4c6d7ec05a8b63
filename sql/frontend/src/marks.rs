//! Traces a mark on a table's column through a plan, to the expressions that return that column's values. `DataFusion` carries the
//! metadata of fields through some expressions only, and also through casts.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::{grouping_set_to_exprlist, merge_schema};
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable as _, LogicalPlan};
use flightcache_dialect::walk::{PlanWalks as _, with_stack};
use flightcache_piece::{children, leaf_types};

/// Functions that return values of their first argument, by themselves or in a list.
const OF_FIRST: &str = "min max any_value first_value last_value nth_value arg_min arg_max mode lag lead nullif corrected array_agg \
    array_element array_sort array_distinct array_slice array_min array_max";
/// Functions that return values of any argument.
const OF_ANY: &str = "coalesce nvl ifnull greatest least make_array";

/// A key of fields' metadata, and how it passes through expressions.
pub struct Mark {
    pub key: &'static str,
    /// Returns whether a value of this type can have the mark.
    pub fits: fn(&DataType) -> bool,
    /// Further functions that pass on the mark of their first argument, separated by spaces.
    pub also_through: &'static str,
    /// A function whose result always has the mark.
    pub made_by: Option<&'static str>,
    /// Whether a choice between values has the mark only if all of them have it, apart from literals.
    pub needs_all: bool,
}

/// The columns that an expression can refer to: those of some plans, or else those of a table.
pub struct Marked<'a> {
    mark: &'a Mark,
    inputs: Vec<&'a LogicalPlan>,
    pub schema: Arc<DFSchema>,
}

impl Mark {
    /// Rewrites each expression of a plan, and keeps its name. Does nothing unless a table of the plan has the mark.
    pub fn rewrite(
        &self,
        plan: LogicalPlan,
        rewrite: impl Fn(Expr, &Marked<'_>) -> Result<Transformed<Expr>>,
    ) -> Result<LogicalPlan> {
        let mut is_present = false;
        plan.apply_with_subqueries_dyn(|node| {
            is_present |= matches!(node, LogicalPlan::TableScan(_)) && node.schema().fields().iter().any(|it| self.is_on(it));
            Ok(TreeNodeRecursion::Continue)
        })?;
        if !is_present {
            return Ok(plan);
        }
        plan.transform_up_with_subqueries(|node| {
            let names = NamePreserver::new(&node);
            let inputs: Vec<LogicalPlan> = node.inputs().into_iter().cloned().collect();
            let marked = self.over(inputs.iter().collect());
            node.map_expressions(|expr| {
                let name = names.save(&expr);
                Ok(rewrite(expr, &marked)?.update_data(|expr| name.restore(expr)))
            })
        })
        .data()
    }

    /// Returns the columns of a scan's filter.
    pub fn in_table(&self, table: &DFSchema) -> Marked<'_> {
        Marked { mark: self, inputs: Vec::new(), schema: Arc::new(table.clone()) }
    }

    fn over<'a>(&'a self, inputs: Vec<&'a LogicalPlan>) -> Marked<'a> {
        let schema = if let [input] = inputs[..] { Arc::clone(input.schema()) } else { Arc::new(merge_schema(&inputs)) };
        Marked { mark: self, inputs, schema }
    }

    fn is_on(&self, field: &Field) -> bool {
        field.metadata().contains_key(self.key) || children(field.data_type()).iter().any(|child| self.is_on(child))
    }

    fn may_be_on(&self, field: &Field) -> bool {
        leaf_types(field.data_type()).iter().any(|of| (self.fits)(of))
    }

    /// Traces a column of a plan back to its table.
    fn is_on_column(&self, plan: &LogicalPlan, at: usize) -> bool {
        let Some(field) = plan.schema().fields().get(at).filter(|it| self.may_be_on(it)) else { return false };
        let computed = |expr: Option<&Expr>| expr.is_some_and(|expr| self.over(plan.inputs()).has(expr));
        with_stack(|| match plan {
            LogicalPlan::TableScan(_) => self.is_on(field),
            LogicalPlan::Projection(projection) => computed(projection.expr.get(at)),
            LogicalPlan::Distinct(Distinct::On(on)) => computed(on.select_expr.get(at)),
            LogicalPlan::Aggregate(all) => match (at + all.aggr_expr.len()).checked_sub(plan.schema().fields().len()) {
                Some(call) => computed(all.aggr_expr.get(call)),
                None => computed(grouping_set_to_exprlist(&all.group_expr).unwrap_or_default().get(at).copied()),
            },
            LogicalPlan::Window(window) if at >= window.input.schema().fields().len() => {
                computed(window.window_expr.get(at - window.input.schema().fields().len()))
            }
            LogicalPlan::Unnest(unnest) => self.is_on_column(&unnest.input, unnest.dependency_indices[at]),
            LogicalPlan::Union(_) | LogicalPlan::SubqueryAlias(_) => plan.inputs().iter().any(|it| self.is_on_column(it, at)),
            _ => self.is_on_input(&Column::from(plan.schema().qualified_field(at)), &plan.inputs()),
        })
    }

    fn is_on_input(&self, column: &Column, inputs: &[&LogicalPlan]) -> bool {
        inputs.iter().any(|input| input.schema().maybe_index_of_column(column).is_some_and(|at| self.is_on_column(input, at)))
    }
}

impl Marked<'_> {
    /// Returns whether an expression returns the values of a marked column.
    pub fn has(&self, expr: &Expr) -> bool {
        let mark = self.mark;
        let (name, arguments) = match expr {
            Expr::Column(column) if self.inputs.is_empty() => {
                return self.schema.qualified_field_from_column(column).is_ok_and(|it| mark.is_on(it.1));
            }
            Expr::Column(column) => return mark.is_on_input(column, &self.inputs),
            Expr::OuterReferenceColumn(field, _) => return mark.is_on(field) && mark.may_be_on(field),
            Expr::Alias(alias) => return self.has(&alias.expr),
            Expr::Negative(value) => ("-", std::slice::from_ref(&**value)),
            Expr::ScalarSubquery(query) => return mark.is_on_column(&query.subquery, 0),
            Expr::Case(case) => {
                return self
                    .has_choice(case.when_then_expr.iter().map(|(_, then)| then).chain(&case.else_expr).map(AsRef::as_ref));
            }
            Expr::ScalarFunction(call) => (call.name(), &call.args[..]),
            Expr::AggregateFunction(call) => (call.func.name(), &call.params.args[..]),
            Expr::WindowFunction(call) => (call.fun.name(), &call.params.args[..]),
            _ => return false,
        };
        let is_among = |names: &str| names.split(' ').any(|known| known == name);
        match name {
            _ if mark.made_by == Some(name) => true,
            "if" => self.has_choice(arguments.iter().skip(1)),
            "get_field" => expr.to_field(&*self.schema).is_ok_and(|it| mark.is_on(&it.1)) && self.has(&arguments[0]),
            _ if is_among(OF_ANY) => self.has_choice(arguments.iter()),
            _ => (is_among(OF_FIRST) || is_among(mark.also_through)) && arguments.first().is_some_and(|first| self.has(first)),
        }
    }

    fn has_choice<'a>(&self, values: impl Iterator<Item = &'a Expr>) -> bool {
        let mut marks = values.filter(|value| literal(value).is_none()).map(|value| self.has(value)).peekable();
        if self.mark.needs_all { marks.peek().is_some() && marks.all(|has| has) } else { marks.any(|has| has) }
    }
}

/// Returns the value of a literal, below any casts and signs.
pub fn literal(expr: &Expr) -> Option<&ScalarValue> {
    match expr {
        Expr::Cast(cast) => literal(&cast.expr),
        Expr::Negative(value) => literal(value),
        other => other.as_literal(),
    }
}
