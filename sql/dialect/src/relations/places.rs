//! Tracks whether a subexpression is within an aggregate, a window function, a grouping key, a lambda or a subquery.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result};
use datafusion::logical_expr::planner::ContextProvider;
use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr, GroupByExpr, Query, Select, VisitorMut};

use super::select::Item;
use super::wildcards::VisibleColumns;
use crate::nodes::{as_number, for_own_expressions, function_name, normalized, plain_text, quoted};
use crate::walk::visit_mut;

/// The constructs that enclose a subexpression. The subexpression itself counts: `in_aggregate` is also set for an aggregate
/// call.
#[derive(Clone, Default)]
#[allow(clippy::struct_excessive_bools)] // They are independent of each other.
pub(super) struct Place {
    pub(super) in_aggregate: bool,
    pub(super) in_window: bool,
    pub(super) in_key: bool,
    pub(super) in_subquery: bool,
    /// The parameter names of the enclosing lambdas.
    pub(super) parameters: Vec<String>,
    pub(super) depth: usize,
}

/// How a `SELECT` groups its rows.
pub(super) struct Grouping<'a> {
    pub(super) functions: &'a dyn ContextProvider,
    pub(super) is_grouped: bool,
    /// The text of each grouping key, normalized by [`plain_text`].
    keys: HashSet<String>,
}

impl<'a> Grouping<'a> {
    pub(super) fn new(functions: &'a dyn ContextProvider, select: &Select, items: &mut [Item], columns: &VisibleColumns) -> Self {
        let mut grouping = Self { functions, is_grouped: select.having.is_some(), keys: HashSet::new() };
        for expr in items.iter_mut().filter_map(Item::expr) {
            let mut has_aggregate = false;
            for_own_expressions(expr, |part| has_aggregate |= grouping.is_aggregate(part));
            grouping.is_grouped |= has_aggregate;
            if !has_aggregate && matches!(select.group_by, GroupByExpr::All(_)) {
                grouping.keys.insert(plain_text(expr, true));
            }
        }
        let written = if let GroupByExpr::Expressions(keys, _) = &select.group_by { &keys[..] } else { &[] };
        let keys = written.iter().flat_map(|key| match key {
            Expr::Rollup(sets) | Expr::Cube(sets) | Expr::GroupingSets(sets) => sets.iter().flatten().collect(),
            Expr::Tuple(keys) => keys.iter().collect(),
            key => vec![key],
        });
        for key in keys {
            let item = match key {
                Expr::Identifier(name) if columns.find(&quoted(&normalized(name))).is_empty() => {
                    items.iter_mut().find(|item| item.name() == Some(normalized(name)))
                }
                _ => as_number(key).and_then(|position| items.get_mut(position.checked_sub(1)?)),
            };
            grouping.keys.insert(plain_text(item.and_then(Item::expr).map_or(key, |expr| expr), true));
        }
        grouping.is_grouped |= !grouping.keys.is_empty();
        grouping
    }

    fn is_aggregate(&self, expr: &Expr) -> bool {
        matches!(expr, Expr::Function(call) if call.over.is_none())
            && function_name(expr).is_some_and(|name| self.functions.get_aggregate_meta(&name).is_some())
    }

    /// Calls `visit` for each part of an expression, inner ones first.
    pub(super) fn walk(&self, expr: &mut Expr, visit: &mut dyn FnMut(&mut Expr, &Place) -> Result<()>) -> Result<()> {
        visit_mut(expr, &mut Walk { grouping: self, places: Vec::new(), visit }).break_value().map_or(Ok(()), Err)
    }
}

struct Walk<'a> {
    grouping: &'a Grouping<'a>,
    places: Vec<Place>,
    visit: &'a mut dyn FnMut(&mut Expr, &Place) -> Result<()>,
}

impl VisitorMut for Walk<'_> {
    type Break = DataFusionError;

    fn pre_visit_query(&mut self, _: &mut Query) -> ControlFlow<DataFusionError> {
        self.places.push(Place { in_subquery: true, ..self.places.last().cloned().unwrap_or_default() });
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<DataFusionError> {
        self.places.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<DataFusionError> {
        let mut place = self.places.last().cloned().unwrap_or_default();
        place.depth += 1;
        if !place.in_subquery {
            let keys = &self.grouping.keys;
            // Do not look up `AND` and `OR` nodes among the grouping keys. Formatting every node of a long chain of conditions
            // would take quadratic time.
            let is_chain = matches!(expr, Expr::BinaryOp { op: BinaryOperator::And | BinaryOperator::Or, .. });
            place.in_key |= !keys.is_empty() && !is_chain && keys.contains(&plain_text(expr, true));
            place.in_aggregate |= self.grouping.is_aggregate(expr);
            place.in_window |= matches!(expr, Expr::Function(call) if call.over.is_some());
        }
        if let Expr::Lambda(lambda) = expr {
            place.parameters.extend(lambda.params.iter().map(|parameter| normalized(&parameter.name)));
        }
        self.places.push(place);
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<DataFusionError> {
        let place = self.places.pop().unwrap_or_default();
        (self.visit)(expr, &place).map_or_else(ControlFlow::Break, ControlFlow::Continue)
    }
}
