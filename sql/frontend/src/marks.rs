//! Traces a mark on a table's column through a plan, to the expressions that return that column's values. `DataFusion` carries the
//! metadata of fields through some expressions only, and also through casts.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{Column, DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::{grouping_set_to_exprlist, merge_schema};
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable as _, LogicalPlan};
use flightcache_dialect::walk::{has_node, with_stack};
use flightcache_piece::{children, leaf_types};

/// Functions that return values of their first argument, by themselves or in a list.
const OF_FIRST: &str = "min max any_value first_value last_value nth_value arg_min arg_max mode lag lead nullif corrected array_agg \
    array_element array_sort array_distinct array_slice array_min array_max array_reverse quantile_disc";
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
}

/// How many of an expression's values come from marked columns. Literals beside them do not count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Share {
    None,
    /// Some of the values, or an unknown share.
    Part,
    All,
}

impl Share {
    fn of_all(has_mark: bool) -> Self {
        if has_mark { Self::All } else { Self::None }
    }

    fn of_choice(shares: impl Iterator<Item = Self>) -> Self {
        shares.reduce(|one, other| if one == other { one } else { Self::Part }).unwrap_or(Self::None)
    }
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
        let is_marked_scan = |node: &LogicalPlan| {
            matches!(node, LogicalPlan::TableScan(_)) && node.schema().fields().iter().any(|it| self.is_on(it))
        };
        if !has_node(&plan, is_marked_scan) {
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
    fn of_column(&self, plan: &LogicalPlan, at: usize) -> Share {
        let Some(field) = plan.schema().fields().get(at).filter(|it| self.may_be_on(it)) else { return Share::None };
        let computed = |expr: Option<&Expr>| expr.map_or(Share::None, |expr| self.over(plan.inputs()).share(expr));
        let is_constant = |input: &LogicalPlan| matches!(input, LogicalPlan::Projection(projection) if projection.expr.get(at).and_then(literal).is_some());
        with_stack(|| match plan {
            LogicalPlan::TableScan(_) => Share::of_all(self.is_on(field)),
            LogicalPlan::Projection(projection) => computed(projection.expr.get(at)),
            LogicalPlan::Distinct(Distinct::On(on)) => computed(on.select_expr.get(at)),
            LogicalPlan::Aggregate(all) => match (at + all.aggr_expr.len()).checked_sub(plan.schema().fields().len()) {
                Some(call) => computed(all.aggr_expr.get(call)),
                None => computed(grouping_set_to_exprlist(&all.group_expr).unwrap_or_default().get(at).copied()),
            },
            LogicalPlan::Window(window) if at >= window.input.schema().fields().len() => {
                computed(window.window_expr.get(at - window.input.schema().fields().len()))
            }
            LogicalPlan::Unnest(unnest) => self.of_column(&unnest.input, unnest.dependency_indices[at]),
            LogicalPlan::Union(_) | LogicalPlan::SubqueryAlias(_) => {
                Share::of_choice(plan.inputs().into_iter().filter(|it| !is_constant(it)).map(|it| self.of_column(it, at)))
            }
            _ => self.of_input(&Column::from(plan.schema().qualified_field(at)), &plan.inputs()),
        })
    }

    fn of_input(&self, column: &Column, inputs: &[&LogicalPlan]) -> Share {
        Share::of_choice(
            inputs.iter().filter_map(|input| Some(self.of_column(input, input.schema().maybe_index_of_column(column)?))),
        )
    }
}

impl Marked<'_> {
    /// Returns whether an expression may return values of a marked column.
    pub fn has(&self, expr: &Expr) -> bool {
        self.share(expr) != Share::None
    }

    pub fn share(&self, expr: &Expr) -> Share {
        let mark = self.mark;
        let field = |expr: &Expr| expr.to_field(&*self.schema).ok().map(|(_, field)| field);
        let is_stated = |expr: &Expr| field(expr).is_some_and(|field| mark.is_on(&field));
        let is_nested = |expr: &Expr| field(expr).is_some_and(|field| field.data_type().is_nested());
        let (name, arguments) = match expr {
            Expr::Column(_) if self.inputs.is_empty() => return Share::of_all(is_stated(expr)),
            Expr::Column(column) => return mark.of_input(column, &self.inputs),
            Expr::OuterReferenceColumn(field, _) => return Share::of_all(mark.is_on(field) && mark.may_be_on(field)),
            Expr::Alias(alias) => return self.share(&alias.expr),
            Expr::Negative(value) => ("-", std::slice::from_ref(&**value)),
            Expr::ScalarSubquery(query) => return mark.of_column(&query.subquery, 0),
            Expr::Case(case) => {
                return self
                    .of_choice(case.when_then_expr.iter().map(|(_, then)| then).chain(&case.else_expr).map(AsRef::as_ref));
            }
            Expr::ScalarFunction(call) => (call.name(), &call.args[..]),
            Expr::AggregateFunction(call) => (call.func.name(), &call.params.args[..]),
            Expr::WindowFunction(call) => (call.fun.name(), &call.params.args[..]),
            _ => return Share::None,
        };
        let is_among = |names: &str| names.split(' ').any(|known| known == name);
        match name {
            _ if mark.made_by == Some(name) => Share::All,
            "if" => self.of_choice(arguments.iter().skip(1)),
            "get_field" if is_stated(&arguments[0]) && !is_stated(expr) => Share::None,
            _ if is_among(OF_ANY) => self.of_choice(arguments.iter()),
            _ if name == "get_field" || is_among(OF_FIRST) || is_among(mark.also_through) => {
                self.of_choice(arguments.iter().take(1))
            }
            // Any other call that builds or reads a list, a struct or a map may return the values in it.
            _ if arguments.iter().any(|it| (is_nested(it) || is_nested(expr)) && self.has(it))
                && field(expr).is_some_and(|field| mark.may_be_on(&field)) =>
            {
                Share::Part
            }
            _ => Share::None,
        }
    }

    fn of_choice<'a>(&self, values: impl Iterator<Item = &'a Expr>) -> Share {
        Share::of_choice(values.filter(|value| literal(value).is_none()).map(|value| self.share(value)))
    }
}

/// Returns the value of a literal, below any aliases, casts and signs.
pub fn literal(expr: &Expr) -> Option<&ScalarValue> {
    match expr {
        Expr::Cast(cast) => literal(&cast.expr),
        Expr::Alias(alias) => literal(&alias.expr),
        Expr::Negative(value) => literal(value),
        other => other.as_literal(),
    }
}
