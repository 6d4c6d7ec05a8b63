//! Finds the columns that are in scope at a given word of a statement.
//!
//! The planner does not expose its scopes, but its error for an unknown column lists the visible columns. This module triggers
//! that error by replacing the word with a nonexistent name.

use std::collections::BTreeSet;

use datafusion::common::{Column, Result, plan_err};
use datafusion::execution::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use flightcache_dialect::walk::{for_each_node, for_each_subexpression};

use super::{is_name, missing_columns, plan_tokens, qualifier, quoted};
use crate::error::{Because as _, Cause};

pub(super) const NO_COLUMN: &str = "\0";

/// Returns the names that may have been wrongly resolved to an outer query's column. For each, the plan has another column that
/// differs only in letter case, and that may be in a closer scope.
pub(super) fn doubtful_outer_names(plan: &LogicalPlan) -> BTreeSet<String> {
    let (mut outer, mut doubtful) = (BTreeSet::new(), BTreeSet::new());
    for_each_subexpression(plan, |expr| {
        if let Expr::OuterReferenceColumn(_, column) = expr {
            outer.insert(column.name.clone());
        }
    });
    if !outer.is_empty() {
        for_each_node(plan, |node| {
            let names = node.schema().fields().iter().map(|field| field.name());
            doubtful.extend(
                names.filter(|name| name.chars().any(char::is_uppercase)).filter_map(|name| outer.take(&name.to_lowercase())),
            );
        });
    }
    doubtful
}

/// Rewrites each unquoted, unqualified occurrence of `name` to the letter case of the matching column in the closest scope.
/// Returns whether a word changed.
pub(super) async fn respell_by_scope(state: &SessionState, tokens: &mut [TokenWithSpan], name: &str) -> Result<bool> {
    let mut is_changed = false;
    for at in 0..tokens.len() {
        if !is_name(tokens, at, name) || qualifier(tokens, at).is_some() {
            continue;
        }
        let mut probe = tokens.to_vec();
        probe[at].token = quoted(NO_COLUMN);
        let Err(error) = plan_tokens(state, probe).await else { continue };
        let Some((_, visible)) = missing_columns(&error).find(|(missing, _)| missing.name == NO_COLUMN) else { continue };
        if let Some(spelled) = nearest(visible, name)? {
            tokens[at].token = quoted(spelled);
            is_changed = true;
        }
    }
    Ok(is_changed)
}

/// Returns the spelling of the closest column that matches `name` ignoring case, or `None` if no change is needed. `visible`
/// lists inner scopes first.
fn nearest<'a>(visible: &'a [Column], name: &str) -> Result<Option<&'a str>> {
    let exact = visible.iter().find(|column| column.name == name);
    let nearer = visible.iter().take_while(|column| exact.is_none_or(|exact| exact.relation != column.relation));
    let spellings: BTreeSet<&str> = nearer.map(Column::name).filter(|spelled| spelled.to_lowercase() == name).collect();
    if spellings.len() > 1 {
        return plan_err!("the name {name} is ambiguous: write one of {spellings:?} in double quotes")
            .because(Cause::AmbiguousName);
    }
    Ok(spellings.first().copied())
}
