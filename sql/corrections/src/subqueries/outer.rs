//! The outer side of subquery unnesting: the rows that a node's subqueries refer to, and the joins that are added to them.

use std::cell::Cell;
use std::sync::Arc;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Column, DFSchema, Result, resources_err};
use datafusion::logical_expr::{Expr, JoinType, LogicalPlan, SubqueryAlias};
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_frontend::error::{Because as _, Cause};

use super::lift::Lifted;
use super::plans::{Names, columns, has, inline, join, project, replace};
use super::repeatable::computed_once;

/// Maximum number of plan nodes after unnesting. Each level of subqueries may copy the plan below it several times.
const MAX_NODES: usize = 50_000;

pub(super) struct Outer<'a> {
    pub(super) names: &'a Names,
    /// The outer query's input before any subquery is joined to it. The distinct values of outer columns are computed from this
    /// plan.
    rows: LogicalPlan,
    is_read_again: Cell<bool>,
    /// The outer query's input, joined with the subqueries that have been unnested so far.
    pub(super) joined: LogicalPlan,
}

/// A decorrelated subquery that is ready to be joined. Its columns have unique names, and its conditions refer to outer columns
/// as ordinary columns.
pub(super) struct Inner {
    pub(super) plan: LogicalPlan,
    pub(super) conditions: Vec<Expr>,
    /// The subquery's columns.
    pub(super) values: Vec<Expr>,
}

impl<'a> Outer<'a> {
    /// Calls `add` to join subqueries to the outer query's `rows`, and returns the joined plan and the result of `add`.
    ///
    /// The joined plan may read `rows` twice, which is wrong if `rows` is nondeterministic. In that case `rows` is
    /// materialized, and `add` is called again.
    pub(super) fn extend<T>(
        names: &'a Names,
        rows: LogicalPlan,
        add: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<(LogicalPlan, T)> {
        let new = |rows: LogicalPlan| Self { names, joined: rows.clone(), rows, is_read_again: Cell::new(false) };
        let mut outer = new(rows);
        let mut result = add(&mut outer)?;
        if outer.is_read_again.get() {
            let rows = computed_once(outer.rows.clone(), names)?;
            if rows.transformed {
                outer = new(rows.data);
                result = add(&mut outer)?;
            }
        }
        let mut nodes = 0;
        outer.joined.apply_with_subqueries_dyn(|_| {
            nodes += 1;
            if nodes > MAX_NODES {
                resources_err!("the subqueries make a plan of more than {MAX_NODES} nodes").because(Cause::StatementLimit)
            } else {
                Ok(TreeNodeRecursion::Continue)
            }
        })?;
        Ok((outer.joined, result))
    }

    pub(super) fn has(&self, column: &Column) -> bool {
        has(self.rows.schema(), column)
    }

    pub(super) fn reference(&self, column: &Column) -> Result<Expr> {
        let (_, field) = self.rows.schema().qualified_field_from_column(column)?;
        Ok(Expr::OuterReferenceColumn(Arc::clone(field), column.clone()))
    }

    pub(super) fn rows_again(&self) -> LogicalPlan {
        self.is_read_again.set(true);
        self.rows.clone()
    }

    /// Replaces the references to this outer query in `expr` with ordinary columns, so that the outer query can evaluate it.
    pub(super) fn localize(&self, expr: Expr) -> Result<Expr> {
        replace(expr, |expr| match expr {
            Expr::OuterReferenceColumn(_, column) if self.has(column) => Some(column.clone().into()),
            _ => None,
        })
    }

    /// Prepares a decorrelated subquery for a join by giving its columns unique names. `schema` is the subquery's original output
    /// schema.
    pub(super) fn inner(&self, lifted: Lifted, schema: &DFSchema) -> Result<Inner> {
        let before = Arc::clone(lifted.plan.schema());
        let renamed = columns(&before).into_iter().map(|column| self.names.define(column).0).collect();
        // The alias is needed because a mark join qualifies its mark column with the name of its right input.
        let plan =
            LogicalPlan::SubqueryAlias(SubqueryAlias::try_new(Arc::new(project(lifted.plan, renamed)?), self.names.next())?);
        let after = columns(plan.schema());
        let moved =
            |exprs: Vec<Expr>| exprs.into_iter().map(|expr| self.localize(inline(expr, &before, &after)?)).collect::<Result<_>>();
        Ok(Inner { conditions: moved(lifted.conditions)?, values: moved(columns(schema))?, plan })
    }

    pub(super) fn attach(&mut self, kind: JoinType, inner: LogicalPlan, conditions: Vec<Expr>) -> Result<()> {
        self.joined = join(std::mem::take(&mut self.joined), kind, inner, conditions)?;
        Ok(())
    }
}
