//! Resolves references to the aliases of a select list from other expressions of the same `SELECT`.
//!
//! | clause | a name that is both a column and an alias refers to |
//! |---|---|
//! | the select list, `WHERE`, and the arguments of aggregates | the column |
//! | `HAVING`, `QUALIFY`, window functions, and an expression in `DISTINCT ON` | the column, unless grouping has removed it |
//! | an expression in `ORDER BY` | the alias. In `PostgreSQL`'s dialect or with `DISTINCT ON`, the rule for `HAVING` applies |
//!
//! The planner confuses an alias with a column of the same name, so such an alias gets an internal name while the `SELECT` is
//! planned. In clauses where the planner does not resolve aliases, they are inlined: `SELECT a + 1 AS b, b * 2` becomes
//! `SELECT a + 1 AS b, (a + 1) * 2`. In a long chain of aliases, some links are computed in projections below the select list, so
//! that the copies stay short.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering;

use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::Expr as PlanExpr;
use datafusion::sql::sqlparser::ast::{Distinct, Expr, Ident, OrderByExpr, Select, SelectItem};

use super::places::{Grouping, Place};
use super::select::Item;
use super::wildcards::VisibleColumns;
use super::{DeferredPlanner, Planning};
use crate::nodes::{for_own_expressions, function_name, is_draw, is_subquery, normalized, quoted};
use crate::refuse;

/// Maximum size of the expression that replaces a reference to an alias. Aliases that refer to each other could otherwise grow
/// exponentially.
///
/// The size is the expression's node count plus the nesting depth of the reference. `MAX_COPIED_TERMS` limits the total for a
/// statement.
const MAX_COPY_TERMS: usize = 2_048;
const MAX_COPIED_TERMS: usize = 200_000;
/// Number of nodes that inlining may add to a select item before the item is computed in a projection of its own.
const MAX_INLINED_TERMS: usize = 24;
/// Keywords that evaluate to the current user's name, unless a column has the same name.
const CALLER_KEYWORDS: [&str; 2] = ["current_user", "session_user"];

/// Returns whether a `SELECT` refers to one of its own aliases, other than as a whole sort key or in `GROUP BY`.
pub(crate) fn names_an_alias(select: &mut Select, sort_keys: &mut [OrderByExpr]) -> bool {
    let mut aliases = HashSet::new();
    let mut is_named = false;
    let mut search = |expr: &mut Expr, aliases: &HashSet<String>| {
        if !aliases.is_empty() {
            for_own_expressions(expr, |part| {
                is_named |= matches!(part, Expr::Identifier(name) if aliases.contains(&name.value.to_lowercase()));
            });
        }
    };
    for item in &mut select.projection {
        if let SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } = item {
            search(expr, &aliases);
        }
        if let SelectItem::ExprWithAlias { alias, .. } = item {
            aliases.insert(alias.value.to_lowercase());
        }
    }
    let distinct_keys = if let Some(Distinct::On(keys)) = &mut select.distinct { &mut keys[..] } else { &mut [] };
    let keys = sort_keys.iter_mut().map(|key| &mut key.expr).chain(distinct_keys);
    let conditions = [&mut select.selection, &mut select.having, &mut select.qualify].into_iter().flatten();
    keys.filter(|key| !is_bare_name(key)).chain(conditions).for_each(|expr| search(expr, &aliases));
    is_named
}

fn is_bare_name(expr: &Expr) -> bool {
    if let Expr::Nested(inner) = expr { is_bare_name(inner) } else { matches!(expr, Expr::Identifier(_)) }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Clause {
    SelectList,
    Where,
    /// `HAVING` or `QUALIFY`.
    Condition,
    /// A sort key in which an alias takes precedence over a column of the same name.
    AliasFirst,
    /// A sort key in which a column takes precedence over an alias of the same name.
    ColumnFirst,
    /// An expression in `DISTINCT ON`, or in its `ORDER BY`. It is computed before the select list.
    DistinctOn,
}

struct Alias {
    name: String,
    expr: Expr,
    /// The name by which the planner resolves the alias. `None` if the alias only repeats its column's name, as in `a AS a`.
    planned_name: Option<String>,
    /// Whether an enclosing query has a column with the same name as this alias.
    is_outer_column: bool,
}

/// What binding the aliases leaves to do.
#[derive(Default)]
pub(super) struct BoundAliases {
    /// The index and a temporary internal name of each item whose alias collides with a column.
    pub(super) hidden: Vec<(usize, String)>,
    /// The columns to add to `FROM`, with their internal names. Each layer may refer to the layers before it.
    pub(super) layers: Vec<BTreeMap<String, Expr>>,
}

impl BoundAliases {
    /// Moves an expression into a layer, and leaves a reference to it.
    fn compute_below(&mut self, expr: &mut Expr, name: String) {
        let mut needs_layer = self.layers.is_empty();
        for_own_expressions(expr, |part| {
            needs_layer |=
                matches!((part, self.layers.last()), (Expr::Identifier(it), Some(last)) if last.contains_key(&it.value));
        });
        self.layers.extend(needs_layer.then(BTreeMap::new));
        let moved = std::mem::replace(expr, Expr::Identifier(quoted(&name)));
        self.layers.last_mut().map(|layer| layer.insert(name, moved));
    }
}

struct Binder<'a> {
    planner: &'a DeferredPlanner,
    columns: &'a VisibleColumns<'a>,
    grouping: Grouping<'a>,
    /// The aliases, keyed by their names in lower case. If several have the same name, the last one wins.
    aliases: HashMap<String, Alias>,
}

impl Planning<'_> {
    /// Rewrites each name that may refer to an alias, so that the planner cannot confuse it with a column.
    pub(super) fn bind_aliases(
        &mut self,
        select: &mut Select,
        items: &mut [Item],
        sort_keys: &mut [OrderByExpr],
        columns: &VisibleColumns,
    ) -> Result<BoundAliases> {
        let mut outer_columns = HashSet::new();
        for name in items.iter().filter(|item| item.is_aliased).filter_map(Item::name) {
            let found = self.context.sql_expr_to_logical_expr(Expr::Identifier(quoted(&name)), &DFSchema::empty())?;
            if matches!(found, PlanExpr::OuterReferenceColumn(..))
                || self.planner.enclosing.lock().iter().any(|of| of.name == name)
            {
                outer_columns.insert(name);
            }
        }
        let grouping = Grouping::new(self.context.context_provider(), select, items, columns);
        let mut binder = Binder { planner: self.planner, columns, grouping, aliases: HashMap::new() };
        let mut bound = BoundAliases::default();
        // A layer must see only the rows that the select list sees, and must not change the name of an unnamed expression.
        let may_layer = !binder.grouping.is_grouped
            && select.qualify.is_none()
            && !matches!(select.distinct, Some(Distinct::On(_)))
            && select.selection.as_mut().is_none_or(|condition| binder.is_of_row(condition))
            && items.iter().all(|item| item.name().is_some());
        for (at, item) in items.iter_mut().enumerate() {
            let name = item.name();
            let is_column = item.is_own_column(columns);
            let is_alias = item.is_aliased || !is_column;
            let Some(expr) = item.expr() else { continue };
            if !is_column {
                let copied_terms = || self.planner.copied_terms.load(Ordering::Relaxed);
                let before = copied_terms();
                binder.bind(expr, Clause::SelectList)?;
                if may_layer && copied_terms() - before > MAX_INLINED_TERMS && binder.is_of_row(expr) {
                    bound.compute_below(expr, format!("flightcache.link.{at}"));
                }
            }
            let Some(name) = name.filter(|_| is_alias) else { continue };
            if let SelectItem::UnnamedExpr(expr) = &mut item.item {
                // An item that only refers to an earlier alias keeps that alias as its column name after inlining.
                if !matches!(expr, Expr::Nested(_)) {
                    continue;
                }
                item.item = SelectItem::ExprWithAlias { expr: expr.clone(), alias: quoted(&name) };
            }
            let Some(expr) = item.expr().cloned() else { continue };
            let mut planned_name = (!is_column).then(|| name.clone());
            if !is_column && !columns.find(&quoted(&name)).is_empty() {
                bound.hidden.push((at, planned_name.insert(format!("flightcache.{name}.{at}")).clone()));
            }
            let is_outer_column = outer_columns.contains(&name) || CALLER_KEYWORDS.contains(&name.as_str());
            binder.aliases.insert(name.to_lowercase(), Alias { name, expr, planned_name, is_outer_column });
        }
        select.selection.iter_mut().try_for_each(|condition| binder.bind(condition, Clause::Where))?;
        select
            .having
            .iter_mut()
            .chain(&mut select.qualify)
            .try_for_each(|condition| binder.bind(condition, Clause::Condition))?;
        let (distinct_keys, clause) = match &mut select.distinct {
            Some(Distinct::On(keys)) => (&mut keys[..], Clause::DistinctOn),
            _ => (&mut [][..], if self.is_postgres() { Clause::ColumnFirst } else { Clause::AliasFirst }),
        };
        for key in sort_keys.iter_mut().map(|key| &mut key.expr).chain(distinct_keys) {
            let clause = if is_bare_name(key) { Clause::AliasFirst } else { clause };
            binder.bind(key, clause)?;
        }
        Ok(bound)
    }
}

impl Binder<'_> {
    /// Returns whether an expression depends on nothing but one row, and has one value for it.
    fn is_of_row(&self, expr: &mut Expr) -> bool {
        let mut is_of_row = true;
        for_own_expressions(expr, |part| {
            let function = function_name(part).map(|name| self.grouping.functions.get_function_meta(&name));
            is_of_row &= !is_subquery(part) && function.is_none_or(|scalar| scalar.is_some_and(|scalar| !is_draw(&scalar)));
        });
        is_of_row
    }

    fn bind(&self, expr: &mut Expr, clause: Clause) -> Result<()> {
        if self.aliases.is_empty() {
            return Ok(());
        }
        self.grouping.walk(expr, &mut |part, place| {
            if let Expr::Identifier(name) = part
                && !place.in_subquery
                && !place.parameters.contains(&normalized(name))
                && let Some(alias) = self.aliases.get(&name.value.to_lowercase())
                && (name.quote_style.is_none() || name.value == alias.name)
                && let Some(meaning) = self.meaning(name, alias, clause, place)?
            {
                *part = meaning;
            }
            Ok(())
        })
    }

    /// Returns the expression that replaces `name`, which matches `alias`. Returns `None` if the planner should resolve the name.
    fn meaning(&self, name: &Ident, alias: &Alias, clause: Clause, place: &Place) -> Result<Option<Expr>> {
        let reads_rows = clause == Clause::Where || place.in_aggregate;
        let is_in_call = place.in_aggregate || place.in_window;
        if matches!(clause, Clause::SelectList | Clause::Where) {
            let is_column = alias.is_outer_column || !self.columns.find(name).is_empty();
            return if is_column { Ok(None) } else { self.copy(alias, place, reads_rows).map(Some) };
        }
        if let Some(column) = self.columns.only(name)
            && (clause != Clause::AliasFirst || is_in_call)
            && (reads_rows || place.in_key || !self.grouping.is_grouped)
            // If the alias and the column are the same expression, keep the alias. `SELECT DISTINCT` can sort by a `USING`
            // column of a full join only through its name in the select list.
            && (column.expr != alias.expr || is_in_call)
        {
            return Ok(Some(column.expr.clone()));
        }
        let by_name = alias.planned_name.as_deref().map(|name| Expr::Identifier(quoted(name)));
        match clause {
            // In `HAVING` and `QUALIFY`, the planner inlines the alias itself.
            Clause::Condition if by_name.is_some() => self.check_repeatable(alias, place, reads_rows).map(|_| by_name),
            Clause::AliasFirst | Clause::ColumnFirst if by_name.is_some() && !is_in_call => Ok(by_name),
            _ => self.copy(alias, place, reads_rows).map(Some),
        }
    }

    fn copy(&self, alias: &Alias, place: &Place, reads_rows: bool) -> Result<Expr> {
        let terms = self.check_repeatable(alias, place, reads_rows)?;
        let copied_terms = self.planner.copied_terms.fetch_add(terms, Ordering::Relaxed) + terms;
        if place.depth + terms > MAX_COPY_TERMS || copied_terms > MAX_COPIED_TERMS {
            return plan_err!(
                "the expression of the alias {} is too large to be used again. Compute it in a subquery",
                alias.name
            );
        }
        Ok(Expr::Nested(Box::new(alias.expr.clone())))
    }

    /// Checks that the alias's expression can be copied to `target` without changing its value, and returns its number of
    /// nodes.
    ///
    /// A volatile call such as `random()` normally fails the check. It is allowed inside an aggregate, a window function or a
    /// grouping key, because all copies of those share one evaluation.
    fn check_repeatable(&self, alias: &Alias, target: &Place, reads_rows: bool) -> Result<usize> {
        let mut terms = 0;
        self.grouping.walk(&mut alias.expr.clone(), &mut |part, place| {
            terms += 1;
            let is_shared = place.in_aggregate || place.in_window || (place.in_key && !reads_rows);
            let function = function_name(part).and_then(|name| self.grouping.functions.get_function_meta(&name));
            let obstacle = match part {
                Expr::Identifier(name) if target.parameters.contains(&normalized(name)) => format!("a lambda's parameter {name}"),
                _ => match function {
                    Some(function) if is_draw(&function) && !is_shared => {
                        format!("{}()", function.name())
                    }
                    _ => return Ok(()),
                },
            };
            refuse(format_args!("another use of the alias {}, which has {obstacle} (compute it in a subquery),", alias.name))
        })?;
        Ok(terms)
    }
}
