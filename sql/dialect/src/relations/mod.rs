//! Plans SQL operations that depend on the columns of their inputs. These columns are known only during planning, so the
//! operations run as an extension of `DataFusion`'s planner.
//!
//! 1. `syntax/` records an [`Operation`], and replaces it with `(TABLE(n) CROSS JOIN operand …)`, where `n` is its index. The
//!    operands stay in the syntax tree, so their tables are opened like all others.
//! 2. `DataFusion` offers each item of `FROM` to [`DeferredPlanner`], which plans the operands, and then the operation.
//! 3. A finished plan that is part of a larger query is passed back to `DataFusion` as the placeholder `TABLE((n))`, so that
//!    nothing is planned twice.

mod aliases;
mod asof;
mod from;
mod hidden;
mod multisets;
mod pivot;
mod places;
mod read_parquet;
mod sample;
mod select;
mod summarize;
mod ties;
mod unnest;
mod wildcards;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use datafusion::common::{Column, Result, internal_datafusion_err, internal_err, plan_datafusion_err};
use datafusion::logical_expr::planner::{PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning};
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::sql::sqlparser::ast::{
    Expr as SqlExpr, Ident, Join, JoinConstraint, JoinOperator, OrderBy, OrderByKind, OrderByOptions, Query, SetExpr, TableAlias,
    TableFactor, TableWithJoins,
};
use parking_lot::Mutex;

pub(crate) use self::aliases::names_an_alias;
pub(crate) use self::from::{has_own_joins, has_using};
pub use self::hidden::HiddenColumn;
pub(crate) use self::pivot::Pivot;
pub use self::read_parquet::WithFileNames;
pub(crate) use self::read_parquet::{ParquetFiles, table_named};
pub(crate) use self::sample::{SampleSize, sample_of_from};
pub use self::select::{AGAIN, repeated_name};
pub(crate) use self::unnest::{is_of_json, is_unnest_of_columns};
use self::wildcards::{VisibleColumn, VisibleColumns};
use crate::nodes::{self, as_number, by_positions, derived, number, quoted, select_all};

#[derive(Debug)]
pub(crate) enum Operation {
    /// A query whose body is a `SELECT`. If `renames` is set, duplicate column names are made unique.
    Select {
        order_all: Option<OrderByOptions>,
        renames: bool,
        is_answer: bool,
    },
    /// `ORDER BY ALL` on a query whose body is not a plain `SELECT`, such as a union.
    OrderByAll(OrderByOptions),
    IntersectAll,
    ExceptAll,
    Sample(SampleSize),
    Summarize,
    Pivot(Pivot),
    /// `FETCH … WITH TIES` on a query with `ORDER BY`. The expressions are the row count and the offset.
    WithTies(Box<[SqlExpr; 2]>),
    ReadParquet {
        name_column: Option<String>,
    },
}

/// The operations of one statement that are deferred until their inputs are planned. The syntax tree refers to them by index.
#[derive(Debug, Default)]
pub(crate) struct Operations(Vec<Operation>);

impl Operations {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records an operation to be planned later, and returns the placeholder table that represents its result in the syntax tree.
    pub(crate) fn defer(
        &mut self,
        operation: Operation,
        operands: impl IntoIterator<Item = TableFactor>,
        alias: Option<TableAlias>,
    ) -> TableFactor {
        let relation = TableFactor::TableFunction { expr: number(self.0.len()), alias: None };
        self.0.push(operation);
        let join = |relation| Join { relation, global: false, join_operator: JoinOperator::CrossJoin(JoinConstraint::None) };
        let joins = operands.into_iter().map(join).collect();
        TableFactor::NestedJoin { table_with_joins: Box::new(TableWithJoins { relation, joins }), alias }
    }
}

/// Returns whether `table` is a placeholder that [`Operations::defer`] created.
pub(crate) fn is_deferred(table: &TableFactor) -> bool {
    matches!(table, TableFactor::NestedJoin { table_with_joins, .. } if matches!(table_with_joins.relation, TableFactor::TableFunction { expr: SqlExpr::Value(_), .. }))
}

/// A `DataFusion` relation planner for the operations of one statement that were deferred until their input columns are known.
#[derive(Debug)]
pub(crate) struct DeferredPlanner {
    operations: Operations,
    with_file_names: WithFileNames,
    hidden: Option<Arc<HiddenColumn>>,
    /// Finished subplans, each kept until `DataFusion` reaches the placeholder table that refers to it. One thread plans a
    /// statement, and the lock is held only to add or take a plan.
    finished: Mutex<Vec<Option<LogicalPlan>>>,
    /// The columns that `USING` has merged in the `SELECT`s that enclose the current one. `DataFusion` cannot resolve them by
    /// name.
    enclosing: Mutex<Vec<VisibleColumn>>,
    /// Total number of expression nodes that inlining aliases has added to the statement.
    copied_terms: AtomicUsize,
}

impl DeferredPlanner {
    pub(crate) fn new(operations: Operations, with_file_names: WithFileNames, hidden: Option<Arc<HiddenColumn>>) -> Self {
        Self {
            operations,
            with_file_names,
            hidden,
            finished: Mutex::default(),
            enclosing: Mutex::default(),
            copied_terms: AtomicUsize::new(0),
        }
    }
}

impl RelationPlanner for DeferredPlanner {
    fn plan_relation(&self, relation: TableFactor, context: &mut dyn RelationPlannerContext) -> Result<RelationPlanning> {
        let is_operation = is_deferred(&relation);
        let (plan, alias) = match relation {
            TableFactor::NestedJoin { table_with_joins, alias } if is_operation => {
                let TableWithJoins { relation, joins } = *table_with_joins;
                let TableFactor::TableFunction { expr, .. } = relation else {
                    return internal_err!("an operation has no number");
                };
                let operation = as_number(&expr).and_then(|at| self.operations.0.get(at));
                let operation = operation.ok_or_else(|| internal_datafusion_err!("there is no operation {expr}"))?;
                let operands = joins.into_iter().map(|join| join.relation).collect();
                (Planning { planner: self, context, hidden: Vec::new() }.operation(operation, operands)?, alias)
            }
            TableFactor::TableFunction { expr: SqlExpr::Nested(at), alias } => {
                let plan = as_number(&at).and_then(|at| self.finished.lock().get_mut(at)?.take());
                (plan.ok_or_else(|| internal_datafusion_err!("there is no finished plan {at}"))?, alias)
            }
            other => return Ok(RelationPlanning::Original(Box::new(other))),
        };
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, alias))))
    }
}

/// The context for planning one deferred operation. It gives access to `DataFusion`'s planner, with the common table expressions
/// and outer columns that are in scope.
struct Planning<'a> {
    planner: &'a DeferredPlanner,
    context: &'a mut dyn RelationPlannerContext,
    /// The columns in the operation's `FROM` that can be selected by name, but that `*` omits.
    hidden: Vec<Column>,
}

impl Planning<'_> {
    fn operation(&mut self, operation: &Operation, operands: Vec<TableFactor>) -> Result<LogicalPlan> {
        let mut operands = operands.into_iter();
        let mut next = || operands.next().ok_or_else(|| internal_datafusion_err!("{operation:?} lacks an operand"));
        match operation {
            Operation::Select { order_all, renames, is_answer } => {
                self.select(query_of(next()?)?, *order_all, *renames, *is_answer)
            }
            Operation::OrderByAll(options) => self.order_by_all(query_of(next()?)?, *options),
            Operation::IntersectAll | Operation::ExceptAll => {
                let left = self.context.plan(next()?)?;
                let right = self.context.plan(next()?)?;
                multisets::multiset(left, right, matches!(operation, Operation::IntersectAll))
            }
            Operation::Sample(size) => {
                let input = self.context.plan(next()?)?;
                self.sample(input, *size)
            }
            Operation::Summarize => {
                let input = self.context.plan(next()?)?;
                self.summarize(input)
            }
            Operation::Pivot(pivot) => {
                let input = self.context.plan(next()?)?;
                self.pivot(input, pivot)
            }
            Operation::WithTies(bounds) => {
                let input = self.context.plan(next()?)?;
                self.with_ties(input, &bounds[0], &bounds[1])
            }
            Operation::ReadParquet { name_column } => self.read_parquet(operands, name_column.as_deref()),
        }
    }

    fn order_by_all(&mut self, query: Query, options: OrderByOptions) -> Result<LogicalPlan> {
        let body = self.context.plan(derived(nodes::query(*query.body)))?;
        let kind = OrderByKind::Expressions(by_positions(body.schema().fields().len(), options));
        let all = nodes::query(SetExpr::Select(Box::new(select_all(self.as_table(body, None)))));
        self.context.plan(derived(Query {
            order_by: Some(OrderBy { kind, interpolate: None }),
            limit_clause: query.limit_clause,
            ..all
        }))
    }

    fn visible(&self, column: Column) -> VisibleColumn {
        VisibleColumn { is_hidden: self.hidden.contains(&column), ..VisibleColumn::new(column) }
    }

    fn is_postgres(&self) -> bool {
        crate::is_postgres(self.context.context_provider().options())
    }

    /// Returns the columns merged by `USING` that are in scope in a `SELECT` with the input columns `own`. This includes the
    /// merged columns of enclosing queries, unless `own` shadows them.
    fn merged_in_scope(&self, own: &[VisibleColumn]) -> Vec<VisibleColumn> {
        let mut merged = self.planner.enclosing.lock().clone();
        if !merged.is_empty() || own.iter().any(|column| column.is_merged) {
            let columns = VisibleColumns::new(own);
            merged.retain(|outer| columns.find(&Ident::new(&outer.name)).is_empty());
            merged.extend(own.iter().filter(|column| column.is_merged && columns.only(&quoted(&column.name)).is_some()).cloned());
        }
        merged
    }

    /// Calls `plan` with `merged`, the columns of `USING` joins, visible to correlated subqueries. Restores the previous scope
    /// afterwards.
    fn seeing<T>(&mut self, merged: Vec<VisibleColumn>, plan: impl FnOnce(&mut Self) -> T) -> T {
        let before = std::mem::replace(&mut *self.planner.enclosing.lock(), merged);
        let planned = plan(self);
        *self.planner.enclosing.lock() = before;
        planned
    }

    /// Stores a finished plan, and returns a placeholder table that refers to it. The placeholder can be planned only once.
    fn as_table(&self, plan: LogicalPlan, alias: Option<TableAlias>) -> TableFactor {
        let mut finished = self.planner.finished.lock();
        finished.push(Some(plan));
        TableFactor::TableFunction { expr: SqlExpr::Nested(Box::new(number(finished.len() - 1))), alias }
    }

    /// Builds a call of the scalar function that the session has registered as `name`. That function may override `DataFusion`'s,
    /// and other nodes also look it up by name.
    fn scalar(&self, name: &str, args: Vec<Expr>) -> Result<Expr> {
        let function = self.context.context_provider().get_function_meta(name);
        Ok(function.ok_or_else(|| plan_datafusion_err!("the statement needs the function {name}"))?.call(args))
    }

    fn aggregate(&self, name: &str, args: Vec<Expr>) -> Result<Expr> {
        let function = self.context.context_provider().get_aggregate_meta(name);
        Ok(function.ok_or_else(|| plan_datafusion_err!("the statement needs the function {name}"))?.call(args))
    }
}

fn query_of(operand: TableFactor) -> Result<Query> {
    if let TableFactor::Derived { subquery, .. } = operand { Ok(*subquery) } else { internal_err!("an operand is no query") }
}

/// Returns a column expression for each output column of `plan`.
fn columns_of(plan: &LogicalPlan) -> Vec<Expr> {
    plan.schema().columns().into_iter().map(Expr::Column).collect()
}

/// Returns a reference to the unqualified column `name`. The name is not parsed, so it may contain any characters.
fn column(name: &str) -> Expr {
    Expr::Column(Column::new_unqualified(name))
}
