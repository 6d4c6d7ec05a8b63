//! Keeps the type `uuid`, `json` or `jsonb` of a scalar subquery in a select list.
//!
//! These types exist only as field metadata. The analyser rewrites scalar subqueries to aggregates and `CASE` expressions,
//! which drop that metadata.
//!
//! Tests: `sql/pipeline/cases/postgres/uuids.slt`.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_functions::json::Mark;

use super::json::marked;
use crate::types::{Scalar, Type};

/// Wraps each scalar subquery of type `uuid`, `json` or `jsonb` in a select list in a cast, so that later rewrites preserve its
/// type.
pub(crate) fn keep_types_of_subqueries(plan: LogicalPlan) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries_dyn(|node| {
        if !matches!(node, LogicalPlan::Projection(_)) {
            return Ok(Transformed::no(node));
        }
        let names = NamePreserver::new(&node);
        node.map_expressions_dyn(|expr| {
            let value = if let Expr::Alias(alias) = &expr { &*alias.expr } else { &expr };
            Ok(match with_own_type(value)? {
                Some(typed) => Transformed::yes(names.save(&expr).restore(typed)),
                None => Transformed::no(expr),
            })
        })
    });
    Ok(rewritten?.data)
}

/// Casts a scalar subquery of type `uuid`, `json` or `jsonb` to its own type. Returns `None` for any other expression.
fn with_own_type(expr: &Expr) -> Result<Option<Expr>> {
    let Expr::ScalarSubquery(query) = expr else { return Ok(None) };
    let Some(field) = query.subquery.schema().fields().first() else { return Ok(None) };
    let uuid = Type::from(Scalar::Uuid);
    if Type::of_field(field) == uuid {
        return Ok(Some(Expr::Cast(Cast::new_from_field(Box::new(expr.clone()), Arc::new(uuid.field(&Arc::from("UTC")))))));
    }
    Mark::of(field).filter(|_| field.data_type().is_string()).map(|mark| marked(expr.clone(), mark)).transpose()
}
