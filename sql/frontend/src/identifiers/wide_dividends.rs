//! A decimal quotient normally has 12 decimal places, which leaves 26 integer digits. A *wide* value has more integer digits than
//! that. Its quotient keeps them, and gets only Arrow's default scale: the dividend's scale plus four.
//!
//! The dividend's type does not show whether it is wide, since sums and products of small decimals have 38 digits too. So a
//! statement is first planned with 12 places. That plan shows which columns derive from a wide table column, cast or constant. If
//! a dividend uses such a column, the statement is planned again.

use std::collections::HashSet;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan};
use flightcache_dialect::walk::{ExprWalks as _, for_each_node, for_each_subexpression};

use crate::markers::Marker;
use crate::markers::QUOTIENT_PLACES;
use crate::stand_in::is_stand_in;

/// Removes [`Marker::Dividend`] from decimal dividends that have too many integer digits for a quotient with 12 decimal places.
/// Holds the names of the columns that derive from such wide decimals.
#[derive(Debug, Default)]
pub(super) struct WideDividends(HashSet<String>);

impl WideDividends {
    /// Collects the columns that derive from decimals with more than 26 integer digits. Returns `None` if no dividend in the plan
    /// derives from such a decimal.
    pub(super) fn of(plan: &LogicalPlan) -> Option<Self> {
        let mut dividends = Vec::new();
        for_each_subexpression(plan, |part| {
            if let Some((Marker::Dividend, dividend)) = Marker::of(part) {
                dividends.push(dividend.clone());
            }
        });
        let mut wide = Self::default();
        if !dividends.is_empty() {
            wide.add_columns(plan);
        }
        dividends.iter().any(|dividend| wide.is_source_of(dividend)).then_some(wide)
    }

    /// Walks `plan` bottom-up, and records the names of the columns that derive from decimals with more than 26 integer digits.
    fn add_columns(&mut self, plan: &LogicalPlan) {
        let mut nodes = Vec::new();
        for_each_node(plan, |node| nodes.push(node.clone()));
        for node in nodes.iter().rev() {
            let fields = node.schema().fields();
            let inputs = node.inputs();
            for (at, field) in fields.iter().enumerate().filter(|(_, field)| field.data_type().is_decimal()) {
                let computes = |expr: &Expr| expr.qualified_name().1 == *field.name() && self.is_source_of(expr);
                let has_source = match node {
                    LogicalPlan::Projection(projection) => self.is_source_of(&projection.expr[at]),
                    LogicalPlan::Aggregate(_) | LogicalPlan::Window(_) => node.expressions().iter().any(computes),
                    _ if inputs.is_empty() => is_wide(field.data_type()),
                    // Match by position, because the inputs of a union may name their columns differently.
                    _ => inputs
                        .iter()
                        .map(|input| input.schema().fields())
                        .any(|own| own.len() == fields.len() && self.0.contains(own[at].name())),
                };
                if has_source {
                    self.0.insert(field.name().clone());
                }
            }
        }
    }

    fn is_source_of(&self, expr: &Expr) -> bool {
        let is_source = |part: &Expr| match part {
            Expr::Column(column) | Expr::OuterReferenceColumn(_, column) => self.0.contains(&column.name),
            Expr::ScalarSubquery(inner) => inner.subquery.schema().fields().iter().any(|field| self.0.contains(field.name())),
            Expr::Cast(_) | Expr::TryCast(_) | Expr::Literal(..) => {
                part.get_type(&DFSchema::empty()).is_ok_and(|own| is_wide(&own))
            }
            _ => false,
        };
        // Ignore a cast directly inside the wrapper function `stand_in`, because a rewrite generated it and not the user. The
        // traversal visits that cast right after the wrapper.
        let mut follows_stand_in = false;
        let found = expr.exists_dyn(|part| Ok(!std::mem::replace(&mut follows_stand_in, is_stand_in(part)) && is_source(part)));
        found.unwrap_or(false)
    }
}

/// This planner must run after `WidenDividends`, which adds the marker that this planner removes.
impl ExprPlanner for WideDividends {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if let Some((Marker::Dividend, dividend)) = Marker::of(&expr.left)
            && dividend.get_type(schema).is_ok_and(|own| is_wide(&own))
            && self.is_source_of(dividend)
        {
            Marker::Dividend.remove(&mut expr.left);
        }
        Ok(PlannerResult::Original(expr))
    }
}

pub(crate) fn is_wide(data_type: &DataType) -> bool {
    let max_whole_digits = i16::from(DECIMAL128_MAX_PRECISION) - i16::from(QUOTIENT_PLACES);
    matches!(*data_type, DataType::Decimal128(digits, places) if i16::from(digits) - i16::from(places) > max_whole_digits)
}
