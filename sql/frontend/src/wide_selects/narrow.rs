//! Replaces the wildcards and plain columns of select lists by markers.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::common::TableReference;
use datafusion::logical_expr::expr::WildcardOptions;
use datafusion::sql::parser::Statement;
use datafusion::sql::planner::object_name_to_table_reference;
use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, Ident, ObjectName, OrderBy, OrderByExpr, OrderByKind, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, Statement as Sql, Value, VisitorMut, WildcardAdditionalOptions,
};
use flightcache_dialect::walk::{visit_expressions, visit_mut};

use super::{MARKER, POSITION};

/// An item of a select list that computes nothing.
#[derive(Debug)]
pub(super) enum PlainItem {
    Wildcard { table: Option<TableReference>, options: Box<WildcardOptions> },
    Column { table: Option<TableReference>, name: String, is_quoted: bool, alias: Option<String> },
}

/// The items that one marker stands for.
pub(super) type Run = Vec<PlainItem>;

/// What the select lists that can be narrowed have.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) has_wildcard: bool,
    pub(super) most_columns: usize,
}

/// Changes nothing.
pub(super) fn survey(statement: &mut Statement) -> Survey {
    let mut survey = Survey::default();
    if let Some(query) = query_of(statement) {
        for_each_query(query, |query| {
            let Some((select, _)) = plain_select(query) else { return };
            let is_wildcard = |item: &SelectItem| matches!(item, SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..));
            survey.has_wildcard |= select.projection.iter().any(is_wildcard);
            survey.most_columns = survey.most_columns.max(select.projection.len());
        });
    }
    survey
}

/// Narrows a statement's own select list and those of its common table expressions. Returns the runs, by the numbers of their markers.
///
/// Subqueries in `FROM` are narrowed when they reach the planner: the dialect reads the lists of some before that.
pub(super) fn narrow_statement(statement: &mut Statement) -> Vec<Run> {
    let mut runs = Vec::new();
    if let Some(query) = query_of(statement) {
        narrow(query, &mut runs);
        for_each_query(query, |query| {
            let tables = query.with.iter_mut().filter(|with| !with.recursive).flat_map(|with| &mut with.cte_tables);
            tables.filter(|table| table.alias.columns.is_empty()).for_each(|table| narrow(&mut table.query, &mut runs));
        });
    }
    runs
}

/// Narrows one query's select list, if its plan can be widened.
pub(super) fn narrow(query: &mut Query, runs: &mut Vec<Run>) {
    if let Some((select, order)) = plain_select(query) {
        narrow_select(select, order, runs);
    }
}

fn query_of(statement: &mut Statement) -> Option<&mut Query> {
    match statement {
        Statement::Explain(explain) => query_of(&mut explain.statement),
        Statement::Statement(sql) => match &mut **sql {
            Sql::Query(query) => Some(query),
            _ => None,
        },
        _ => None,
    }
}

fn for_each_query(query: &mut Query, visit: impl FnMut(&mut Query)) {
    struct Queries<F>(F);

    impl<F: FnMut(&mut Query)> VisitorMut for Queries<F> {
        type Break = ();

        fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
            (self.0)(query);
            ControlFlow::Continue(())
        }
    }

    let _ = visit_mut(query, &mut Queries(visit));
}

/// A query's `SELECT` and `ORDER BY`, unless it groups its rows or is more than that.
fn plain_select(query: &mut Query) -> Option<(&mut Select, &mut [OrderByExpr])> {
    let SetExpr::Select(select) = &mut *query.body else { return None };
    let order = match &mut query.order_by {
        None => &mut [][..],
        Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) => keys,
        Some(_) => return None,
    };
    // The planner adds a column for a key that is not selected. A position beyond the list must not find that.
    let positions = order.iter().filter(|key| position(&key.expr).is_some()).count();
    let is_plain = (positions == 0 || positions == order.len())
        && query.pipe_operators.is_empty()
        && !select.from.is_empty()
        && select.distinct.is_none()
        && select.having.is_none()
        && matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if keys.is_empty());
    is_plain.then_some((select, order))
}

fn narrow_select(select: &mut Select, order: &mut [OrderByExpr], runs: &mut Vec<Run>) {
    // These clauses may refer to the name that an item gives its column. The planner has to see such an item.
    let mut mentioned = HashSet::new();
    for expr in order.iter().map(|key| &key.expr).chain(&select.qualify) {
        let _ = visit_expressions(expr, |expr| {
            match expr {
                Expr::Identifier(name) => drop(mentioned.insert(normalized(name))),
                Expr::CompoundIdentifier(names) => mentioned.extend(names.iter().map(normalized)),
                _ => {}
            }
            ControlFlow::<()>::Continue(())
        });
    }
    let is_mentioned = |item: &PlainItem| matches!(item, PlainItem::Column { name, alias: Some(alias), .. } if alias != name && mentioned.contains(alias));
    let runs_before = runs.len();
    let mut is_in_run = false;
    for item in std::mem::take(&mut select.projection) {
        let Some(plain) = plain_item(&item).filter(|item| !is_mentioned(item)) else {
            select.projection.push(item);
            is_in_run = false;
            continue;
        };
        if let Some(run) = runs.last_mut().filter(|_| is_in_run) {
            run.push(plain);
            continue;
        }
        let marker = format!("{MARKER}{}", runs.len());
        select.projection.push(SelectItem::ExprWithAlias { expr: text(marker.clone()), alias: Ident::with_quote('"', marker) });
        runs.push(vec![plain]);
        is_in_run = true;
    }
    for key in order.iter_mut().filter(|_| runs.len() > runs_before) {
        if let Some(position) = position(&key.expr) {
            key.expr = text(format!("{POSITION}{position}"));
        }
    }
}

fn plain_item(item: &SelectItem) -> Option<PlainItem> {
    let (expr, alias) = match item {
        SelectItem::Wildcard(options) => return wildcard(None, options),
        SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(table), options) => {
            return wildcard(Some(object_name_to_table_reference(table.clone(), true).ok()?), options);
        }
        SelectItem::UnnamedExpr(expr) => (expr, None),
        SelectItem::ExprWithAlias { expr, alias } => (expr, Some(normalized(alias))),
        _ => return None,
    };
    let (name, table) = match expr {
        Expr::Identifier(name) => (name, None),
        Expr::CompoundIdentifier(names) => {
            let (name, table) = names.split_last()?;
            (name, Some(object_name_to_table_reference(ObjectName::from(table.to_vec()), true).ok()?))
        }
        _ => return None,
    };
    Some(PlainItem::Column { table, name: normalized(name), is_quoted: name.quote_style.is_some(), alias })
}

fn wildcard(table: Option<TableReference>, options: &WildcardAdditionalOptions) -> Option<PlainItem> {
    let others = WildcardAdditionalOptions { opt_exclude: None, opt_except: None, ..options.clone() };
    let options =
        WildcardOptions { exclude: options.opt_exclude.clone(), except: options.opt_except.clone(), ..Default::default() };
    (others == WildcardAdditionalOptions::default()).then(|| PlainItem::Wildcard { table, options: Box::new(options) })
}

/// The number of `ORDER BY 2`.
fn position(key: &Expr) -> Option<&str> {
    let Expr::Value(value) = key else { return None };
    if let Value::Number(number, _) = &value.value { Some(number) } else { None }
}

fn text(text: String) -> Expr {
    Expr::value(Value::SingleQuotedString(text))
}

/// A name as the planner reads it.
fn normalized(name: &Ident) -> String {
    if name.quote_style.is_some() { name.value.clone() } else { name.value.to_ascii_lowercase() }
}
