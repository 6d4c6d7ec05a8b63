//! Corrects the letter case of many names at once. The planner reports only the first unknown name of an expression, so a sum of
//! 300 columns would otherwise be planned 300 times.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use datafusion::common::Column;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{Expr, Select, VisitorMut};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan};
use flightcache_dialect::nodes::for_own_expressions;
use flightcache_dialect::walk::visit_mut;

use super::quoted;
use crate::wide_selects::query_of;

/// The positions of the column names in each `SELECT`, without those of its subqueries.
#[derive(Default)]
struct Names(Vec<HashSet<Location>>);

impl VisitorMut for Names {
    type Break = ();

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        let mut own = HashSet::new();
        for_own_expressions(select, |expr| match expr {
            Expr::Identifier(name) => own.extend([name.span.start]),
            Expr::CompoundIdentifier(names) => own.extend(names.last().map(|name| name.span.start)),
            _ => {}
        });
        self.0.push(own);
        ControlFlow::Continue(())
    }
}

/// Quotes the names that stand in the only `SELECT` with the `missing` column, and that can only mean one of its `valid` columns.
/// `known` has the names of all columns and fields of the statement's tables.
pub(super) fn respell<'a>(
    tokens: &mut [TokenWithSpan],
    mut statement: Statement,
    (missing, valid): (&Column, &'a [Column]),
    known: impl Iterator<Item = &'a String>,
) -> Option<()> {
    let mut names = Names::default();
    let _ = visit_mut(query_of(&mut statement)?, &mut names);
    let is_missing = |it: &&TokenWithSpan| matches!(&it.token, Token::Word(word) if word.value.to_lowercase() == missing.name);
    let places: HashSet<Location> = tokens.iter().filter(is_missing).map(|token| token.span.start).collect();
    let mut selects = names.0.iter().filter(|own| !own.is_disjoint(&places));
    let own = selects.next().filter(|_| selects.next().is_none())?;
    let mut spellings: HashMap<String, Option<&String>> =
        valid.iter().map(|it| (it.name.to_lowercase(), Some(&it.name))).collect();
    for name in known.chain(valid.iter().map(|column| &column.name)) {
        spellings.entry(name.to_lowercase()).and_modify(|only| *only = only.filter(|only| *only == name));
    }
    // A word that also stands elsewhere may be an alias, or the name of a table.
    let all: HashSet<&Location> = names.0.iter().flatten().collect();
    for token in tokens.iter().filter(|token| !all.contains(&token.span.start)) {
        if let Token::Word(word) = &token.token {
            spellings.remove(&word.value.to_lowercase());
        }
    }
    for token in tokens.iter_mut().filter(|token| own.contains(&token.span.start)) {
        if let Token::Word(word) = &token.token
            && (word.quote_style, word.keyword) == (None, Keyword::NoKeyword)
            && let Some(Some(spelled)) = spellings.get(&word.value.to_lowercase())
        {
            token.token = quoted(spelled);
        }
    }
    Some(())
}
