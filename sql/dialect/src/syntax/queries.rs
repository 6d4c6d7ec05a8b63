//! Validates and rewrites set operations and query-level clauses, such as `WITH`, `ORDER BY` and `LIMIT`.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::helpers::attached_token::AttachedToken;
use datafusion::sql::sqlparser::ast::{
    Cte, Distinct, Expr, ExprWithAliasAndOrderBy, Fetch, LimitClause, ObjectName, Offset, OrderBy, OrderByExpr, OrderByKind,
    OrderByOptions, PipeOperator, Query, Select, SetExpr, SetOperator, SetQuantifier, TableFactor, Values, Visitor, With,
};

use super::{Rewriter, repeated_names, rows, selects, tables};
use crate::nodes::{
    self, by_positions, derived, is_wildcard, normalized, number, quoted, select_all, sort_keys, table_alias, take_body,
};
use crate::relations::{Operation, has_using, names_an_alias, table_named};
use crate::tokens::MATERIALIZED_ALIAS;
use crate::walk::{visit, visit_expressions, visit_relations, with_stack};
use crate::{ColumnNames, HiddenColumn, is_postgres, refuse, refuse_any};

/// An alias suffix that marks a common table expression to be materialized only if it calls a volatile function such as
/// `random()`.
pub const IF_VOLATILE: &str = "_if_volatile";

impl Rewriter<'_> {
    pub(super) fn rewrite_query(&mut self, query: &mut Query) -> Result<()> {
        if let Some(Fetch { quantity, .. }) = &mut query.fetch
            && quantity.as_ref().is_some_and(|count| count.to_string().trim_matches('"') == crate::tokens::COUNT_MARKER)
            && let Some(LimitClause::LimitOffset { limit, offset, .. }) = &mut query.limit_clause
        {
            *quantity = limit.take();
            if offset.is_none() {
                query.limit_clause = None;
            }
        }
        let Some(fetch) = query.fetch.take_if(|fetch| fetch.with_ties && !fetch.percent) else {
            return self.rewrite_clauses(query);
        };
        let offset = match &query.limit_clause {
            _ if query.order_by.is_none() => return plan_err!("FETCH … WITH TIES needs ORDER BY"),
            Some(LimitClause::LimitOffset { limit: None, offset: Some(offset), limit_by }) if limit_by.is_empty() => {
                offset.value.clone()
            }
            Some(_) => return plan_err!("a query takes LIMIT or FETCH, not both"),
            None => number(0),
        };
        let limit_clause = query.limit_clause.take();
        self.rewrite_clauses(query)?;
        let sorted = Query { order_by: query.order_by.take(), ..nodes::query(take_body(&mut query.body)) };
        let ties = Operation::WithTies(Box::new([fetch.quantity.unwrap_or_else(|| number(1)), offset]));
        *query.body = SetExpr::Select(Box::new(self.select_from(ties, [sorted])));
        query.limit_clause = limit_clause;
        Ok(())
    }

    fn rewrite_clauses(&mut self, query: &mut Query) -> Result<()> {
        // Mark common table expressions for materialization only if one may be read twice. Each marker is a unique alias, so a
        // marked plan cannot be shared between statements.
        let may_share = query.with.is_some() && is_postgres(self.state.config_options()) && may_read_twice(query);
        let Query { with, body, order_by, limit_clause, fetch, locks, for_clause, settings, format_clause, pipe_operators } =
            query;
        refuse_any([
            (!locks.is_empty(), "FOR UPDATE or FOR SHARE"),
            (for_clause.is_some(), "FOR XML, FOR JSON or FOR BROWSE"),
            (settings.is_some(), "SETTINGS"),
            (format_clause.is_some(), "FORMAT"),
        ])?;
        if let Some(With { with_token: _, recursive, cte_tables }) = with {
            let mut is_marked = Vec::new();
            cte_tables.retain(|table| {
                let is_marker = table.alias.name.value == MATERIALIZED_ALIAS;
                is_marked.truncate(is_marked.len().saturating_sub(usize::from(is_marker)));
                is_marked.push(is_marker);
                !is_marker
            });
            for (table, is_marked) in cte_tables.iter_mut().zip(is_marked) {
                let is_volatile =
                    || visit_expressions(&*table.query, |expr| rows::break_if_volatile(self.state, expr)).is_break();
                if is_marked || may_share || is_volatile() {
                    mark_materialized(table, *recursive, if is_marked { "" } else { IF_VOLATILE });
                }
            }
            // The `materialized` field is ignored, because the rewrite in `tokens/` has already replaced that keyword with a
            // marker.
            for Cte { alias, query: _, from, materialized: _, closing_paren_token: _ } in cte_tables {
                refuse_any([(from.is_some(), "FROM after a common table expression")])?;
                tables::check_alias(alias)?;
            }
        }
        rewrite_limit(limit_clause, fetch.take())?;
        pipe_operators.iter_mut().try_for_each(check_pipe)?;

        let mut order_all = take_order_by_all(order_by)?;
        let operation = if let SetExpr::Select(select) = &mut **body {
            if let Some(options) = order_all.take_if(|_| !select.projection.iter().any(is_wildcard)) {
                let kind = OrderByKind::Expressions(by_positions(select.projection.len(), options));
                *order_by = Some(OrderBy { kind, interpolate: None });
            }
            self.select_operation(select, order_by, order_all)
        } else {
            self.rewrite_operand(body)?;
            order_all.map(Operation::OrderByAll)
        };
        if let Some(operation) = operation {
            let mut inner = take_body(body);
            let into = if let SetExpr::Select(select) = &mut inner { select.into.take() } else { None };
            let inner = Query { order_by: order_by.take(), limit_clause: limit_clause.take(), ..nodes::query(inner) };
            **body = SetExpr::Select(Box::new(Select { into, ..self.select_from(operation, [inner]) }));
        }
        Ok(())
    }

    /// Rewrites a query's body other than a `SELECT`, or an operand of a set operation.
    fn rewrite_operand(&mut self, body: &mut SetExpr) -> Result<()> {
        let deferred = match body {
            SetExpr::Select(select) => {
                refuse_any([(select.into.is_some(), "INTO within a set operation")])?;
                self.select_operation(select, &mut None, None)
                    .map(|operation| self.select_from(operation, [nodes::query(take_body(body))]))
            }
            SetExpr::SetOperation { left, op, set_quantifier, right } => {
                // Each set operation in a chain adds a level of recursion.
                with_stack(|| self.rewrite_operand(left))?;
                with_stack(|| self.rewrite_operand(right))?;
                let operation = match (*op, *set_quantifier) {
                    (SetOperator::Intersect, SetQuantifier::All) => Some(Operation::IntersectAll),
                    (SetOperator::Except, SetQuantifier::All) => Some(Operation::ExceptAll),
                    (SetOperator::Minus, _) => return refuse("MINUS (write EXCEPT)"),
                    (SetOperator::Union | SetOperator::Intersect | SetOperator::Except, _) => None,
                };
                operation.map(|operation| self.select_from(operation, [left, right].map(|side| nodes::query(take_body(side)))))
            }
            // The planner itself rejects the bodies that modify data, and any `TABLE` that `tokens/` has not rewritten.
            SetExpr::Query(_)
            | SetExpr::Values(Values { explicit_row: _, value_keyword: _, rows: _ })
            | SetExpr::Insert(_)
            | SetExpr::Update(_)
            | SetExpr::Delete(_)
            | SetExpr::Merge(_)
            | SetExpr::Table(_) => None,
        };
        if let Some(select) = deferred {
            *body = SetExpr::Select(Box::new(select));
        }
        Ok(())
    }

    /// Returns the deferred operation that plans `select`, or `None` if `DataFusion` can plan it directly.
    fn select_operation(
        &self,
        select: &mut Select,
        order_by: &mut Option<OrderBy>,
        order_all: Option<OrderByOptions>,
    ) -> Option<Operation> {
        if self.names == ColumnNames::Unique {
            repeated_names::name_subqueries(select);
            repeated_names::separate_calls(select, order_by, self.state);
        }
        let may_repeat_name = select.projection.len() > 1 || order_by.is_some() || select.projection.iter().any(is_wildcard);
        let renames = self.names == ColumnNames::Unique && may_repeat_name;
        let is_answer = self.answer == Some(std::ptr::from_ref(select));
        let is_computed =
            |key: &OrderByExpr| !matches!(key.expr, Expr::Identifier(_) | Expr::CompoundIdentifier(_) | Expr::Value(_));
        let may_repeat_item = select.distinct == Some(Distinct::Distinct) && sort_keys(order_by).iter().any(is_computed);
        let may_hide_column = !select.from.is_empty() && self.state.config().get_extension::<HiddenColumn>().is_some();
        let has_doubtful_name =
            may_repeat_item || may_hide_column || self.merging_selects > 0 || names_an_alias(select, sort_keys(order_by));
        (renames || order_all.is_some() || has_doubtful_name || selects::needs_columns(select)).then_some(Operation::Select {
            order_all,
            renames,
            is_answer,
        })
    }

    fn select_from<const N: usize>(&mut self, operation: Operation, operands: [Query; N]) -> Select {
        select_all(self.rewritten.operations.defer(operation, operands.map(derived), None))
    }
}

/// Returns whether a query contains `WITH RECURSIVE`, or refers to one of its common table expressions more than once.
fn may_read_twice(query: &Query) -> bool {
    /// Maps the name of each common table expression to whether a reference to it has been seen.
    struct Reads(HashMap<String, bool>);

    impl Visitor for Reads {
        type Break = ();

        fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
            if query.with.as_ref().is_some_and(|with| with.recursive) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        }

        fn pre_visit_relation(&mut self, name: &ObjectName) -> ControlFlow<()> {
            let is_read = name.0.last().and_then(|last| self.0.get_mut(&normalized(last.as_ident()?)));
            if is_read.is_some_and(|it| std::mem::replace(it, true)) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        }
    }

    let names = query.with.iter().flat_map(|with| &with.cte_tables).map(|table| (normalized(&table.alias.name), false));
    visit(query, &mut Reads(names.collect())).is_break()
}

/// Marks a common table expression as materialized by wrapping its query in an alias, which identifies all its copies in a plan.
/// The alias is unique in the process, because a statement's views are planned separately from the statement.
fn mark_materialized(table: &mut Cte, is_recursive: bool, suffix: &str) {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let name = quoted(&format!("{MATERIALIZED_ALIAS}.{}{suffix}", COUNT.fetch_add(1, Ordering::Relaxed)));
    let alias = Some(table_alias(name));
    let all_of = |table| nodes::query(SetExpr::Select(Box::new(select_all(table))));
    let mut subquery = table.query.clone();
    // The planner requires a recursive query's union at the top level, so the query gets its own `WITH` inside the wrapper.
    if is_recursive && matches!(*subquery.body, SetExpr::SetOperation { .. }) {
        let with = With { with_token: AttachedToken::empty(), recursive: true, cte_tables: vec![table.clone()] };
        *subquery = Query { with: Some(with), ..all_of(table_named(&normalized(&table.alias.name), None)) };
    }
    *table.query = all_of(TableFactor::Derived { lateral: false, subquery, alias, sample: None });
}

/// Turns `FETCH FIRST` into `LIMIT`.
fn rewrite_limit(clause: &mut Option<LimitClause>, fetch: Option<Fetch>) -> Result<()> {
    match clause {
        Some(LimitClause::LimitOffset { limit: _, offset: None | Some(Offset { value: _, rows: _ }), limit_by }) => {
            refuse_any([(!limit_by.is_empty(), "LIMIT BY (write QUALIFY)")])?;
        }
        Some(LimitClause::OffsetCommaLimit { offset: _, limit: _ }) | None => {}
    }
    let Some(Fetch { with_ties: _, percent, quantity }) = fetch else { return Ok(()) };
    refuse_any([(percent, "FETCH … PERCENT")])?;
    match clause.get_or_insert(LimitClause::LimitOffset { limit: None, offset: None, limit_by: Vec::new() }) {
        LimitClause::LimitOffset { limit: limit @ None, .. } => *limit = Some(quantity.unwrap_or_else(|| number(1))),
        _ => return plan_err!("a query takes LIMIT or FETCH, not both"),
    }
    Ok(())
}

/// Removes `ORDER BY ALL`, which the parser reads as a column's name, and returns its options.
fn take_order_by_all(clause: &mut Option<OrderBy>) -> Result<Option<OrderByOptions>> {
    let Some(OrderBy { kind, interpolate }) = clause else { return Ok(None) };
    refuse_any([(interpolate.is_some(), "INTERPOLATE")])?;
    let options = match kind {
        OrderByKind::All(options) => *options,
        OrderByKind::Expressions(keys) => {
            for OrderByExpr { expr: _, options: OrderByOptions { asc: _, nulls_first: _ }, with_fill } in &*keys {
                refuse_any([(with_fill.is_some(), "WITH FILL")])?;
            }
            match &keys[..] {
                [OrderByExpr { expr: Expr::Identifier(name), options, .. }]
                    if name.quote_style.is_none() && normalized(name) == "all" =>
                {
                    *options
                }
                _ => return Ok(None),
            }
        }
    };
    *clause = None;
    Ok(Some(options))
}

/// Rejects the forms of a pipe operator (`|>`) that need our own planning. `DataFusion` plans pipe operators one by one, so no
/// part of them can be deferred to `relations/`.
fn check_pipe(operator: &mut PipeOperator) -> Result<()> {
    match operator {
        PipeOperator::Select { exprs } | PipeOperator::Extend { exprs } => {
            refuse_any([(exprs.iter().any(selects::has_dropped_options), "* with ILIKE, REPLACE or RENAME after |>")])
        }
        PipeOperator::Aggregate { full_table_exprs, group_by_expr } => {
            let is_ordered =
                |ExprWithAliasAndOrderBy { expr: _, order_by }: &ExprWithAliasAndOrderBy| *order_by != OrderByOptions::default();
            refuse_any([(full_table_exprs.iter().chain(&*group_by_expr).any(is_ordered), "ASC or DESC in |> AGGREGATE")])
        }
        PipeOperator::Intersect { set_quantifier, queries: _ } | PipeOperator::Except { set_quantifier, queries: _ } => {
            refuse_any([(*set_quantifier == SetQuantifier::All, "INTERSECT ALL or EXCEPT ALL after |>")])
        }
        PipeOperator::Join(join) => {
            tables::rewrite_join(join)?;
            refuse_any([(tables::is_outer(join) && has_using(join), "an outer join with USING after |>")])
        }
        // The planner fully supports the first five operators, and reports the others as unsupported.
        PipeOperator::Limit { expr: _, offset: _ }
        | PipeOperator::Where { expr: _ }
        | PipeOperator::OrderBy { exprs: _ }
        | PipeOperator::As { alias: _ }
        | PipeOperator::Union { set_quantifier: _, queries: _ }
        | PipeOperator::Set { .. }
        | PipeOperator::Drop { .. }
        | PipeOperator::TableSample { .. }
        | PipeOperator::Rename { .. }
        | PipeOperator::Call { .. }
        | PipeOperator::Pivot { .. }
        | PipeOperator::Unpivot { .. } => Ok(()),
    }
}

/// Keeps the planner from silently dropping the clauses around a `UNION` under `WITH RECURSIVE`, such as `ORDER BY` and `LIMIT`.
///
/// A union that does not refer to itself is put into parentheses, which makes it an ordinary query. A recursive union with such
/// clauses is rejected.
pub(super) fn separate_recursion(with: Option<&mut With>) -> Result<()> {
    for Cte { alias, query, .. } in with.into_iter().filter(|with| with.recursive).flat_map(|with| &mut with.cte_tables) {
        let SetExpr::SetOperation { op: SetOperator::Union, set_quantifier, .. } = *query.body else { continue };
        let clauses = [
            (query.with.is_some(), "WITH within a recursive query"),
            (query.order_by.is_some(), "ORDER BY in a recursive query"),
            (query.limit_clause.is_some() || query.fetch.is_some(), "LIMIT, OFFSET or FETCH in a recursive query"),
            (!query.pipe_operators.is_empty(), "|> in a recursive query"),
            (
                !matches!(set_quantifier, SetQuantifier::None | SetQuantifier::All | SetQuantifier::Distinct),
                "BY NAME in a recursive query",
            ),
        ];
        if !clauses.iter().any(|(is_there, _)| *is_there) {
            continue;
        }
        let own_name = Some(normalized(&alias.name));
        let named = visit_relations(&query.body, |name| match &name.0[..] {
            [only] if only.as_ident().map(normalized) == own_name => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        });
        if named.is_break() {
            return refuse_any(clauses);
        }
        *query.body = SetExpr::Query(Box::new(nodes::query(take_body(&mut query.body))));
    }
    Ok(())
}
