//! Plans a `FROM` clause one join at a time, to support `UNNEST`, `ASOF` and `USING`.
//!
//! `USING (k)` merges two columns. The merged value normally comes from the left input. It comes from the right input in a
//! right join, and is the first non-NULL value in a full join. `DataFusion` gets this wrong: `k` always means the left column,
//! and `*` picks the table whose name sorts first. This module therefore rewrites `USING` to `ON`, and replaces each reference
//! to the merged column.

use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Join, JoinConstraint, JoinOperator,
    ObjectNamePart, SetExpr, TableAlias, TableFactor, TableWithJoins, Value,
};

use super::asof::asof;
use super::sample::{SampleSize, sample_of_from};
use super::unnest::is_unnest_of_columns;
use super::wildcards::{VisibleColumn, VisibleColumns};
use super::{Planning, is_deferred};
use crate::nodes::{self, binary, call, derived, is_named, select_all, string};
use crate::refuse;

/// The plan of one or more joined tables, with the columns that a `SELECT` can refer to.
pub(super) struct Joined {
    pub(super) plan: LogicalPlan,
    /// The columns that names resolve to, in the order in which `*` expands them.
    pub(super) visible: Vec<VisibleColumn>,
}

impl Joined {
    fn new(plan: LogicalPlan) -> Self {
        Self { visible: plan.schema().columns().into_iter().map(VisibleColumn::new).collect(), plan }
    }
}

fn constraint(operator: &mut JoinOperator) -> Option<&mut JoinConstraint> {
    use JoinOperator as J;
    match operator {
        J::Join(on)
        | J::Inner(on)
        | J::Left(on)
        | J::LeftOuter(on)
        | J::Right(on)
        | J::RightOuter(on)
        | J::FullOuter(on)
        | J::CrossJoin(on)
        | J::LeftSemi(on)
        | J::RightSemi(on)
        | J::LeftAnti(on)
        | J::RightAnti(on) => Some(on),
        _ => None,
    }
}

pub(crate) fn has_using(join: &mut Join) -> bool {
    matches!(constraint(&mut join.join_operator), Some(JoinConstraint::Using(_) | JoinConstraint::Natural))
}

/// Returns whether `FROM` has an `ASOF`, `USING` or `NATURAL` join, which this crate plans itself.
pub(crate) fn has_own_joins(from: &mut [TableWithJoins]) -> bool {
    let is_within = |table: &mut TableFactor| {
        !is_deferred(table)
            && if let TableFactor::NestedJoin { table_with_joins, .. } = table {
                has_own_joins(std::slice::from_mut(table_with_joins))
            } else {
                false
            }
    };
    from.iter_mut().any(|TableWithJoins { relation, joins }| {
        is_within(relation) || joins.iter_mut().any(|join| join.global || has_using(join) || is_within(&mut join.relation))
    })
}

fn is_lateral(table: &TableFactor) -> bool {
    matches!(
        table,
        TableFactor::UNNEST { .. } | TableFactor::Derived { lateral: true, .. } | TableFactor::Function { lateral: true, .. }
    )
}

fn cross_join(relation: TableFactor) -> Join {
    Join { relation, global: false, join_operator: JoinOperator::CrossJoin(JoinConstraint::None) }
}

impl Planning<'_> {
    pub(super) fn joined(&mut self, mut from: Vec<TableWithJoins>) -> Result<Joined> {
        let sample = sample_of_from(&from).map(SampleSize::new).transpose()?;
        if sample.is_some() && from.pop().is_none_or(|last| !last.joins.is_empty() || sample_of_from(&from).is_some()) {
            return plan_err!("a query takes one USING SAMPLE, after all its tables and joins");
        }
        let mut items = from.into_iter();
        let Some(first) = items.next() else { return Ok(Joined::new(LogicalPlanBuilder::empty(true).build()?)) };
        let mut left = self.item(first)?;
        for item in items {
            // A lateral table can refer to the preceding comma-separated items of `FROM`, so it must be joined directly to
            // them.
            if is_lateral(&item.relation) || item.joins.iter().any(|join| is_lateral(&join.relation)) {
                use JoinOperator::{FullOuter, Right, RightAnti, RightOuter, RightSemi};
                if item.joins.iter().any(|join| {
                    matches!(join.join_operator, Right(_) | RightOuter(_) | FullOuter(_) | RightSemi(_) | RightAnti(_))
                }) {
                    return refuse("a right or full join beside UNNEST or LATERAL after a comma");
                }
                for join in std::iter::once(cross_join(item.relation)).chain(item.joins) {
                    left = self.join(left, join)?;
                }
            } else {
                left = self.join(left, cross_join(TableFactor::NestedJoin { table_with_joins: Box::new(item), alias: None }))?;
            }
        }
        if let Some(size) = sample {
            left.plan = self.sample(left.plan, size)?;
        }
        Ok(left)
    }

    fn item(&mut self, item: TableWithJoins) -> Result<Joined> {
        let TableWithJoins { mut relation, joins } = item;
        let first = if is_unnest_of_columns(&mut relation, true) {
            self.join(Joined::new(LogicalPlanBuilder::empty(true).build()?), cross_join(relation))?
        } else {
            self.table(relation)?
        };
        joins.into_iter().try_fold(first, |left, join| self.join(left, join))
    }

    fn table(&mut self, table: TableFactor) -> Result<Joined> {
        let is_operation = is_deferred(&table);
        match table {
            TableFactor::NestedJoin { table_with_joins, alias } if !is_operation => {
                let joined = self.item(*table_with_joins)?;
                if let Some(alias) = alias { self.aliased(joined, alias) } else { Ok(joined) }
            }
            TableFactor::Table { ref alias, args: None, .. } => {
                let has_alias = alias.is_some();
                let plan = self.context.plan(table)?;
                let plan = self.with_hidden_column(plan, has_alias)?;
                Ok(Joined { visible: plan.schema().columns().into_iter().map(|column| self.visible(column)).collect(), plan })
            }
            other => self.context.plan(other).map(Joined::new),
        }
    }

    /// Plans `(a JOIN b …) AS alias`. The result has only the columns that `*` would select from the join.
    fn aliased(&mut self, joined: Joined, alias: TableAlias) -> Result<Joined> {
        let mut select = select_all(self.as_table(joined.plan, None));
        select.projection = joined.visible.into_iter().filter(|column| !column.is_hidden).map(VisibleColumn::into_item).collect();
        let plan = self.context.plan(derived(nodes::query(SetExpr::Select(Box::new(select)))))?;
        self.context.plan(self.as_table(plan, Some(alias))).map(Joined::new)
    }

    fn join(&mut self, left: Joined, mut join: Join) -> Result<Joined> {
        let Joined { plan, mut visible } = left;
        let known = plan.schema().fields().len();
        if is_lateral(&join.relation) {
            let using = constraint(&mut join.join_operator).filter(|on| matches!(on, JoinConstraint::Using(_))).cloned();
            if join.global || (using.is_none() && has_using(&mut join)) {
                return refuse("NATURAL or ASOF with UNNEST or LATERAL");
            }
            let merged = self.merged_in_scope(&visible);
            VisibleColumns::new(&merged).write_out_merged(&mut join);
            let is_unnest = is_unnest_of_columns(&mut join.relation, false);
            let mut plan =
                self.seeing(merged, |this| if is_unnest { this.join_unnest(plan, join) } else { this.plan_join(plan, join) })?;
            let mut right: Vec<_> = plan.schema().columns().into_iter().skip(known).map(VisibleColumn::new).collect();
            if let (Some(using), LogicalPlan::Join(join), false) = (using, &mut plan, right.is_empty()) {
                // Switch from `USING` to `ON`. Otherwise `DataFusion` would omit one of the two key columns whenever it expands
                // `*` above this join.
                join.join_constraint = datafusion::common::JoinConstraint::On;
                let pairs = merged_pairs(&using, &visible, &right)?;
                self.merge(&mut visible, &mut right, &pairs, false, None);
            }
            visible.extend(right);
            return Ok(Joined { plan, visible });
        }
        let Join { relation, global: is_asof, mut join_operator } = join;
        let mut right = self.table(relation)?;
        let is_right = matches!(join_operator, JoinOperator::Right(_) | JoinOperator::RightOuter(_));
        let is_full = matches!(join_operator, JoinOperator::FullOuter(_));
        let shows_left = !matches!(join_operator, JoinOperator::RightSemi(_) | JoinOperator::RightAnti(_));
        let shows_right = !matches!(join_operator, JoinOperator::LeftSemi(_) | JoinOperator::LeftAnti(_));
        let mut merged = Vec::new();
        if let Some(constraint) = constraint(&mut join_operator) {
            let pairs = merged_pairs(constraint, &visible, &right.visible)?;
            let compared = |(at, &(left, other)): (usize, &(usize, usize))| {
                let op = if is_asof && at + 1 == pairs.len() { BinaryOperator::GtEq } else { BinaryOperator::Eq };
                binary(visible[left].expr.clone(), op, right.visible[other].expr.clone())
            };
            match (
                pairs.iter().enumerate().map(compared).reduce(|all, next| binary(all, BinaryOperator::And, next)),
                &mut *constraint,
            ) {
                (Some(condition), _) => *constraint = JoinConstraint::On(condition),
                (None, JoinConstraint::On(condition)) => {
                    merged = self.merged_in_scope(&[&visible[..], &right.visible[..]].concat());
                    VisibleColumns::new(&merged).write_out_merged(condition);
                }
                (None, JoinConstraint::Natural) => *constraint = JoinConstraint::On(Expr::value(Value::Boolean(true))),
                (None, _) => {}
            }
            if shows_left && shows_right {
                self.merge(&mut visible, &mut right.visible, &pairs, is_right, is_full.then(|| &**right.plan.schema()));
            }
        }
        let join = Join { relation: self.as_table(right.plan, None), global: false, join_operator };
        let plan = self.seeing(merged, |this| this.plan_join(plan, join))?;
        let plan = if is_asof { asof(plan)? } else { plan };
        visible.retain(|_| shows_left);
        visible.extend(right.visible.into_iter().filter(|_| shows_right));
        Ok(Joined { plan, visible })
    }

    fn plan_join(&mut self, left: LogicalPlan, join: Join) -> Result<LogicalPlan> {
        let table_with_joins = Box::new(TableWithJoins { relation: self.as_table(left, None), joins: vec![join] });
        self.context.plan(TableFactor::NestedJoin { table_with_joins, alias: None })
    }

    fn join_unnest(&mut self, left: LogicalPlan, join: Join) -> Result<LogicalPlan> {
        use JoinOperator::{CrossJoin, Inner, Left, LeftOuter};
        let TableFactor::UNNEST { alias: Some(alias), array_exprs, with_ordinality, .. } = join.relation else {
            return refuse("UNNEST without an alias in this place");
        };
        let is_true = |condition: &Expr| matches!(condition, Expr::Value(value) if value.value == Value::Boolean(true));
        let (keeps_rows, condition) = match join.join_operator {
            CrossJoin(JoinConstraint::None) | JoinOperator::Join(JoinConstraint::None) | Inner(JoinConstraint::None) => {
                (false, None)
            }
            JoinOperator::Join(JoinConstraint::On(condition)) | Inner(JoinConstraint::On(condition)) => (false, Some(condition)),
            Left(JoinConstraint::None) | LeftOuter(JoinConstraint::None) => (true, None),
            Left(JoinConstraint::On(condition)) | LeftOuter(JoinConstraint::On(condition)) if is_true(&condition) => (true, None),
            _ => return refuse("a join with UNNEST other than CROSS JOIN, JOIN … ON or LEFT JOIN … ON true"),
        };
        let plan = self.unnest(left, array_exprs, with_ordinality, &alias, keeps_rows)?;
        let Some(condition) = condition else { return Ok(plan) };
        let condition = self.context.sql_to_expr(condition, plan.schema())?;
        LogicalPlanBuilder::from(plan).filter(condition)?.build()
    }
}

/// The field metadata key that holds the name of an Arrow extension type.
const EXTENSION_NAME: &str = "ARROW:extension:name";
const UUID: &str = "arrow.uuid";

/// Returns the left and right index of each pair of columns that `USING` or `NATURAL` merges.
fn merged_pairs(constraint: &JoinConstraint, left: &[VisibleColumn], right: &[VisibleColumn]) -> Result<Vec<(usize, usize)>> {
    let sides = [(VisibleColumns::new(left), "left"), (VisibleColumns::new(right), "right")];
    let names: Vec<Ident> = match constraint {
        JoinConstraint::Using(names) => names
            .iter()
            .map(|name| {
                let [ObjectNamePart::Identifier(only)] = &name.0[..] else {
                    return plan_err!("USING takes the names of columns without their tables, not {name}");
                };
                Ok(only.clone())
            })
            .collect::<Result<_>>()?,
        JoinConstraint::Natural => {
            let names = left.iter().filter(|column| !column.is_hidden).map(|column| Ident::new(&column.name));
            names.filter(|name| sides[1].0.find(name).iter().any(|&at| !right[at].is_hidden)).collect()
        }
        JoinConstraint::On(_) | JoinConstraint::None => Vec::new(),
    };
    let position = |name: &Ident, (columns, side): &(VisibleColumns, &str)| match columns.find(name)[..] {
        [only] => Ok(only),
        [] => Err(columns.not_found(name)),
        _ => plan_err!("the {side} side of the join has several columns named {name}"),
    };
    names.iter().map(|name| Ok((position(name, &sides[0])?, position(name, &sides[1])?))).collect()
}

impl Planning<'_> {
    /// Merges each pair of `USING` columns: the merged column replaces the left column, and the right column is removed.
    /// `PostgreSQL`'s dialect moves merged columns to the front. For a full join, `full_join` is the schema of the right side.
    fn merge(
        &self,
        left: &mut Vec<VisibleColumn>,
        right: &mut Vec<VisibleColumn>,
        pairs: &[(usize, usize)],
        is_right: bool,
        full_join: Option<&DFSchema>,
    ) {
        let mut is_merged = vec![false; right.len()];
        for &(at, other) in pairs {
            let column = &mut left[at];
            if let Some(schema) = full_join {
                let next = right[other].expr.clone();
                let field = schema.field_with_unqualified_name(&right[other].name).ok();
                let uuid = field.and_then(|field| field.extension_type_name()).filter(|name| *name == UUID);
                match &mut column.expr {
                    // `coalesce` drops the UUID extension type, so restore it with `with_metadata`.
                    first if let Some(uuid) = uuid.filter(|_| self.is_postgres()) => {
                        let merged = call("coalesce", [first.clone(), next]);
                        *first = call("with_metadata", [merged, string(EXTENSION_NAME), string(uuid)]);
                    }
                    // Extend the existing call, because the optimizer duplicates a `coalesce` that is nested in another.
                    Expr::Function(Function { args: FunctionArguments::List(list), name, .. }) if is_named(name, "coalesce") => {
                        list.args.push(FunctionArg::Unnamed(FunctionArgExpr::Expr(next)));
                    }
                    first => *first = call("coalesce", [first.clone(), next]),
                }
            } else if is_right {
                column.expr = right[other].expr.clone();
            }
            column.is_merged = true;
            column.is_hidden &= right[other].is_hidden;
            is_merged[other] = true;
        }
        let mut is_merged = is_merged.into_iter();
        right.retain(|_| is_merged.next() == Some(false));
        if self.is_postgres() {
            let mut columns: Vec<_> = left.drain(..).map(Some).collect();
            left.extend(pairs.iter().filter_map(|&(at, _)| columns[at].take()));
            left.extend(columns.into_iter().flatten());
        }
    }
}
