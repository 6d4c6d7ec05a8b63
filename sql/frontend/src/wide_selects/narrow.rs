//! Shortens select lists before planning, by replacing their items with placeholder constants (*markers*).

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::common::TableReference;
use datafusion::logical_expr::expr::WildcardOptions;
use datafusion::sql::parser::Statement;
use datafusion::sql::planner::object_name_to_table_reference;
use datafusion::sql::sqlparser::ast::{
    Distinct, Expr, GroupByExpr, ObjectName, OrderBy, OrderByExpr, OrderByKind, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, SetOperator, SetQuantifier, Statement as Sql, VisitorMut,
    WildcardAdditionalOptions,
};
use flightcache_dialect::nodes::{
    self, as_number, derived, is_named, is_subquery, is_wildcard, normalized, quoted, select_all, string,
};
use flightcache_dialect::walk::{has_expression, visit_expressions, visit_mut};

use super::{ENCLOSED, MARKER, MIN_COLUMNS, POSITION};

/// A select item that the planner does not see.
#[derive(Debug)]
pub(super) enum Hidden {
    Wildcard { table: Option<TableReference>, options: Box<WildcardOptions> },
    Column { table: Option<TableReference>, name: String, is_quoted: bool, alias: Option<String> },
    Computed { expr: Box<Expr>, alias: Option<String> },
}

impl Hidden {
    /// Returns the item's alias, unless that only repeats the name of its column.
    pub(super) fn alias(&self) -> Option<&String> {
        match self {
            Self::Wildcard { .. } => None,
            Self::Column { name, alias, .. } => alias.as_ref().filter(|alias| *alias != name),
            Self::Computed { alias, .. } => alias.as_ref(),
        }
    }
}

/// Consecutive select items that one marker constant replaces during planning.
pub(super) type Run = Vec<Hidden>;

/// A summary of a statement's select lists, which is used to decide whether shortening them is worthwhile.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) has_wildcard: bool,
    /// The length of the longest select list or union.
    pub(super) longest: usize,
}

/// Surveys the select lists of a statement, which is not modified.
pub(super) fn survey(statement: &mut Statement) -> Survey {
    let mut survey = Survey::default();
    if let Some(query) = query_of(statement) {
        let _ = visit_mut(query, &mut survey);
    }
    survey
}

impl VisitorMut for Survey {
    type Break = ();

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        let unions = std::iter::successors(Some(&*query.body), |body| left_of_union(body));
        self.longest = self.longest.max(unions.count());
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        self.has_wildcard |= select.projection.iter().any(is_wildcard);
        self.longest = self.longest.max(select.projection.len());
        ControlFlow::Continue(())
    }
}

/// Returns the left operand of a union that matches its columns by position.
pub(super) fn left_of_union(body: &SetExpr) -> Option<&SetExpr> {
    use SetQuantifier::{All, Distinct, None as Plain};
    let SetExpr::SetOperation { op: SetOperator::Union, set_quantifier: All | Distinct | Plain, left, .. } = body else {
        return None;
    };
    Some(left)
}

pub(super) fn enclose_statement(statement: &mut Statement) {
    query_of(statement).into_iter().for_each(enclose);
}

fn enclose(query: &mut Query) {
    let inner = std::mem::replace(query, nodes::query(nodes::no_rows()));
    *query.body = SetExpr::Select(Box::new(Select { projection: vec![marker(ENCLOSED)], ..select_all(derived(inner)) }));
}

/// Encloses the common table expressions of a query, and hides its select items. Returns them by their markers' numbers.
pub(super) fn narrow(query: &mut Query) -> Vec<Run> {
    let tables = query.with.iter_mut().filter(|with| !with.recursive).flat_map(|with| &mut with.cte_tables);
    tables.filter(|table| table.alias.columns.is_empty()).for_each(|table| enclose(&mut table.query));
    // A union is planned as a subquery of its own, apart from the query's other clauses.
    if left_of_union(&query.body).is_some() {
        let union = nodes::query(std::mem::replace(&mut *query.body, nodes::no_rows()));
        *query.body = SetExpr::Select(Box::new(select_all(derived(union))));
    }
    plain_select(query).map_or_default(|(select, order)| narrow_select(select, order))
}

pub(crate) fn query_of(statement: &mut Statement) -> Option<&mut Query> {
    match statement {
        Statement::Explain(explain) => query_of(&mut explain.statement),
        Statement::Statement(sql) => match &mut **sql {
            Sql::Query(query) => Some(query),
            _ => None,
        },
        _ => None,
    }
}

/// Returns a query's `SELECT` and sort keys, if its items can be restored in its plan.
fn plain_select(query: &mut Query) -> Option<(&mut Select, &mut [OrderByExpr])> {
    let SetExpr::Select(select) = &mut *query.body else { return None };
    let order = match &mut query.order_by {
        None => &mut [][..],
        Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) => keys,
        Some(_) => return None,
    };
    // Skip queries whose `ORDER BY` mixes column positions with other keys. The planner appends a column for each unselected
    // key, and an out-of-range position could then wrongly refer to that column.
    let positions = order.iter().filter(|key| as_number(unnested(&key.expr)).is_some()).count();
    let is_long = select.projection.len() >= MIN_COLUMNS;
    let is_plain = (positions == 0 || positions == order.len())
        && query.pipe_operators.is_empty()
        && (is_long || select.projection.iter().any(is_wildcard))
        // The sort keys of `DISTINCT` must be among the items that the planner sees.
        && (select.distinct.is_none() || select.distinct == Some(Distinct::Distinct) && positions == order.len())
        && matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if is_long || keys.is_empty());
    is_plain.then_some((select, order))
}

fn narrow_select(select: &mut Select, order: &mut [OrderByExpr]) -> Vec<Run> {
    let keys = if let GroupByExpr::Expressions(keys, _) = &select.group_by { &keys[..] } else { &[] };
    // Other clauses may refer to an item by its alias or its position, so such an item must stay visible to the planner.
    let mut mentioned = HashSet::new();
    for expr in order.iter().map(|key| &key.expr).chain(&select.qualify).chain(&select.having).chain(keys) {
        mentioned.extend(names_in(expr));
    }
    let last_position = keys.iter().filter_map(|key| as_number(unnested(key))).max().unwrap_or(0);
    let is_long = select.projection.len() >= MIN_COLUMNS;
    let mut runs: Vec<Run> = Vec::new();
    let mut is_in_run = false;
    for (at, item) in std::mem::take(&mut select.projection).into_iter().enumerate() {
        let may_hide =
            |it: &Hidden| at >= last_position && it.alias().is_none_or(|alias| !mentioned.contains(&alias.to_lowercase()));
        let Some(hidden) = hidden(&item, is_long).filter(may_hide) else {
            select.projection.push(item);
            is_in_run = false;
            continue;
        };
        if let Some(run) = runs.last_mut().filter(|_| is_in_run) {
            run.push(hidden);
            continue;
        }
        select.projection.push(marker(&format!("{MARKER}{}", runs.len())));
        runs.push(vec![hidden]);
        is_in_run = true;
    }
    for key in order.iter_mut().filter(|_| !runs.is_empty()) {
        if let Some(position) = as_number(unnested(&key.expr)) {
            key.expr = string(&format!("{POSITION}{position}"));
        }
    }
    runs
}

/// Returns all names in an expression, in lower case.
pub(super) fn names_in(expr: &Expr) -> HashSet<String> {
    let mut found = HashSet::new();
    let _ = visit_expressions(expr, |expr| {
        let names = match expr {
            Expr::Identifier(name) => std::slice::from_ref(name),
            Expr::CompoundIdentifier(names) => names,
            _ => &[],
        };
        found.extend(names.iter().map(|name| name.value.to_lowercase()));
        ControlFlow::<()>::Continue(())
    });
    found
}

fn hidden(item: &SelectItem, may_be_computed: bool) -> Option<Hidden> {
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
        _ => return (may_be_computed && stands_alone(expr)).then(|| Hidden::Computed { expr: Box::new(expr.clone()), alias }),
    };
    Some(Hidden::Column { table, name: normalized(name), is_quoted: name.quote_style.is_some(), alias })
}

/// Returns whether an expression needs no plan node other than an aggregate, and has no names other than those of columns.
fn stands_alone(expr: &Expr) -> bool {
    !has_expression(expr, |part| match part {
        Expr::Function(call) => call.over.is_some() || is_named(&call.name, "unnest"),
        Expr::Lambda(_) | Expr::CompoundFieldAccess { .. } => true,
        _ => is_subquery(part),
    })
}

fn wildcard(table: Option<TableReference>, options: &WildcardAdditionalOptions) -> Option<Hidden> {
    let others = WildcardAdditionalOptions { opt_exclude: None, opt_except: None, ..options.clone() };
    let options =
        WildcardOptions { exclude: options.opt_exclude.clone(), except: options.opt_except.clone(), ..Default::default() };
    (others == WildcardAdditionalOptions::default()).then(|| Hidden::Wildcard { table, options: Box::new(options) })
}

fn unnested(expr: &Expr) -> &Expr {
    if let Expr::Nested(inner) = expr { unnested(inner) } else { expr }
}

fn marker(name: &str) -> SelectItem {
    SelectItem::ExprWithAlias { expr: string(name), alias: quoted(name) }
}
