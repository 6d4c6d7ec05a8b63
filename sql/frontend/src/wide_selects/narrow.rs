//! Shortens select lists before planning, by replacing their wildcards and plain columns with placeholder constants
//! (*markers*).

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

/// A select item that is a wildcard or a plain column reference.
#[derive(Debug)]
pub(super) enum PlainItem {
    Wildcard { table: Option<TableReference>, options: Box<WildcardOptions> },
    Column { table: Option<TableReference>, name: String, is_quoted: bool, alias: Option<String> },
}

/// Consecutive select items that one marker constant replaces during planning.
pub(super) type Run = Vec<PlainItem>;

/// A summary of a statement's select lists, which is used to decide whether shortening them is worthwhile.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) has_wildcard: bool,
    pub(super) most_columns: usize,
}

/// Finds the length of the longest select list that could be shortened, and whether any such list has a wildcard. Does not modify
/// `statement`.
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

/// Replaces wildcards and plain columns with markers, in the select lists of a statement and its common table expressions.
/// Returns the replaced items, indexed by marker number.
///
/// Subqueries in `FROM` are handled only when they reach the planner, because the dialect must read some of their select lists
/// first.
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

/// Replaces the wildcards and plain columns of one query with placeholder constants, and appends the replaced items to `runs`.
/// Does nothing if they could not be restored in the query's plan.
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

/// Returns a query's `SELECT` and sort keys, if it is a simple query without grouping, `DISTINCT`, set operations or pipe
/// operators.
fn plain_select(query: &mut Query) -> Option<(&mut Select, &mut [OrderByExpr])> {
    let SetExpr::Select(select) = &mut *query.body else { return None };
    let order = match &mut query.order_by {
        None => &mut [][..],
        Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) => keys,
        Some(_) => return None,
    };
    // Skip queries whose `ORDER BY` mixes column positions with other keys. The planner appends a column for each unselected
    // key, and an out-of-range position could then wrongly refer to that column.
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
    // `ORDER BY` and `QUALIFY` may refer to an item's alias, so such an item must stay visible to the planner.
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

/// Returns the digits of a positional sort key, as in `ORDER BY 2`.
fn position(key: &Expr) -> Option<&str> {
    let Expr::Value(value) = key else { return None };
    if let Value::Number(number, _) = &value.value { Some(number) } else { None }
}

fn text(text: String) -> Expr {
    Expr::value(Value::SingleQuotedString(text))
}

/// Normalizes an identifier as the planner does: it is converted to lower case unless it is quoted.
fn normalized(name: &Ident) -> String {
    if name.quote_style.is_some() { name.value.clone() } else { name.value.to_ascii_lowercase() }
}
