//! In `GROUP BY`, a column takes precedence over an alias of the same name, whatever the column's letter case.
//!
//! In `SELECT lower(Status) AS Status … GROUP BY Status`, the planner converts both names to `status`, which matches the alias
//! but not the column. Planning succeeds, so the usual retry with the column's letter case is never triggered.

use std::collections::{BTreeSet, HashSet};

use datafusion::common::Result;
use datafusion::common::config::Dialect;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::sql::sqlparser::keywords::Keyword as K;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use flightcache_dialect::Text;
use flightcache_dialect::walk::{PlanWalks as _, for_each_node};

use super::{is_name, plan_tokens, qualifier, quoted, tokens_of};

/// Returns the columns that may be wrongly shadowed by an alias in `GROUP BY`. For example, `GROUP BY Status` resolves to an
/// alias `status`, although the user may mean the column `Status`.
pub(super) fn hidden_columns(plan: &LogicalPlan) -> BTreeSet<String> {
    let mut aliases = HashSet::new();
    let mut columns = BTreeSet::new();
    for_each_node(plan, |node| match node {
        LogicalPlan::Aggregate(aggregate) if !aggregate.group_expr.is_empty() => {
            let input = aggregate.input.schema();
            let is_hidden = |name: &&String| {
                let folded = name.to_lowercase();
                aliases.contains(&folded) && !input.has_column_with_unqualified_name(&folded)
            };
            columns.extend(input.fields().iter().map(|field| field.name()).filter(is_hidden).cloned());
        }
        LogicalPlan::Projection(_) | LogicalPlan::Distinct(_) => {
            let _ = node.apply_expressions_dyn(|expr| {
                if let Expr::Alias(alias) = expr {
                    aliases.insert(alias.name.clone());
                }
                Ok(TreeNodeRecursion::Continue)
            });
        }
        _ => {}
    });
    columns
}

/// Quotes each unquoted word in `GROUP BY` that matches `column`, in the column's letter case. Returns the new plan if any word
/// changed.
///
/// If planning fails when a word refers to the column, that word keeps referring to the alias.
pub(super) async fn respell(
    state: &SessionState,
    text: &Text,
    tokens: &mut [TokenWithSpan],
    column: &str,
) -> Result<Option<LogicalPlan>> {
    let name = column.to_lowercase();
    // In `PostgreSQL`, this `GROUP BY` key would mean the alias rather than the mixed-case column. Keep that meaning, unless
    // the statement already relies on case-insensitive matching for this name.
    if state.config_options().sql_parser.dialect == Dialect::PostgreSQL {
        let written = tokens_of(state, text)?;
        if !(0..tokens.len()).any(|at| is_name(&written, at, &name) && !is_name(tokens, at, &name)) {
            return Ok(None);
        }
    }
    let mut plan = None;
    for at in in_group_by(tokens) {
        if is_name(tokens, at, &name) && qualifier(tokens, at).is_none() {
            let word = std::mem::replace(&mut tokens[at].token, quoted(column));
            match plan_tokens(state, tokens.to_vec()).await {
                Ok(respelled) => plan = Some(respelled),
                Err(_) => tokens[at].token = word,
            }
        }
    }
    Ok(plan)
}

/// Returns the positions of the words within `GROUP BY` clauses.
pub(super) fn in_group_by(tokens: &[TokenWithSpan]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut is_within = false;
    let mut outside_parentheses = Vec::new();
    let mut previous = K::NoKeyword;
    for (at, token) in tokens.iter().enumerate() {
        match &token.token {
            Token::LParen => outside_parentheses.push(is_within),
            Token::RParen => is_within = outside_parentheses.pop().unwrap_or(false),
            Token::Word(word) => {
                match word.keyword {
                    K::BY => is_within = previous == K::GROUP,
                    K::SELECT | K::WHERE | K::HAVING | K::QUALIFY => is_within = false,
                    _ => positions.extend(is_within.then_some(at)),
                }
                previous = word.keyword;
            }
            _ => {}
        }
    }
    positions
}
