//! Pushes field accesses through filters, and finally into scans.
//!
//! A filter that the scan can evaluate stays directly above the scan, and nested fields are extracted above the filter. With any
//! other filter, that order would make the scan return whole columns, so the fields are extracted below the filter. The conjuncts
//! that the scan can evaluate are still pushed into it, through the projection.

use std::sync::Arc;

use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::utils::{conjunction, split_conjunction_owned};
use datafusion::logical_expr::{Expr, Filter, LogicalPlan, lit};
use datafusion::physical_expr::create_physical_expr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::projection::ProjectionExec;
use flightcache_dialect::PhysicalRule;
use flightcache_proto::predicate::VERSION;

use super::expressions::Rewriter;
use super::nodes::{narrow_input, without_casts};
use super::steps::Path;
use crate::expressions::fields::access_of;
use crate::scan::source::cached_scan;
use crate::wire::predicate::write_for;

pub(super) fn filter(node: Filter, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let schema = Arc::clone(node.input.schema());
    let conjuncts = split_conjunction_owned(node.predicate);
    let rebuilt = |conjuncts, input| Filter::try_new(conjunction(conjuncts).unwrap_or(lit(true)), input).map(LogicalPlan::Filter);
    let mut at_scan = 0;
    if matches!(*node.input, LogicalPlan::TableScan(_)) {
        let mut rewriter = Rewriter::new(&schema, needs.to_vec());
        rewriter.is_in_place = true;
        let in_place = conjuncts.iter().map(|conjunct| rewriter.whole(conjunct.clone())).collect::<Result<Vec<_>>>()?;
        at_scan = leading_sayable(&in_place, &schema);
        if at_scan == conjuncts.len() {
            return rebuilt(in_place, narrow_input(node.input, &[])?);
        }
    }
    let mut rewriter = Rewriter::new(&schema, without_casts(needs));
    let rewritten = conjuncts.into_iter().enumerate().map(|(at, conjunct)| {
        // Mark the conjuncts that stay in this filter as conditional, so that their casts are not moved into the scan. There, a
        // cast could fail on a row that an earlier conjunct would have removed.
        rewriter.is_conditional = at >= at_scan;
        rewriter.whole(conjunct)
    });
    let conjuncts = rewritten.collect::<Result<_>>()?;
    rebuilt(conjuncts, narrow_input(node.input, &rewriter.needs)?)
}

/// Returns the number of leading conjuncts that a scan can evaluate, assuming the newest server version. With an older server,
/// the result is still correct, but the scan reads more data.
fn leading_sayable(conjuncts: &[Expr], scanned: &DFSchema) -> usize {
    let is_sayable = |conjunct: &&Expr| {
        let physical = create_physical_expr(conjunct, scanned, &ExecutionProps::new(), &PhysicalPlanningContext::default());
        physical.is_ok_and(|physical| write_for(VERSION, [&physical], [], scanned.as_arrow()).is_some())
    };
    conjuncts.iter().take_while(is_sayable).count()
}

/// Moves a projection of columns and fields into the scan below it. This rule must run right after `FilterPushdown`.
///
/// `DataFusion`'s projection pushdown runs too late: by then a repartition of whole structs may lie between the projection and
/// the scan.
pub const MERGE_FIELDS: PhysicalRule = PhysicalRule::BottomUp("flightcache_merge_fields", |node, _| merged(&**node));

fn merged(node: &dyn ExecutionPlan) -> Result<Option<Arc<dyn ExecutionPlan>>> {
    let projection = node.downcast_ref::<ProjectionExec>().filter(|projection| cached_scan(&**projection.input()).is_some());
    let Some(projection) = projection else { return Ok(None) };
    let scanned = projection.input().schema();
    let mut computed = projection.expr().iter().filter(|item| !item.expr.is::<Column>()).peekable();
    let takes_fields = computed.peek().is_some() && computed.all(|item| access_of(&item.expr, scanned.fields()).is_some());
    if takes_fields { projection.input().try_swapping_with_projection(projection) } else { Ok(None) }
}
