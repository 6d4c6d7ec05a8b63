//! Inspects a statement's syntax for features that affect which files it needs, but that are not visible in its plan.

use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;

use datafusion::sql::parser::Statement as Parsed;
use datafusion::sql::sqlparser::ast::{Expr, LimitClause, Query, Select, SelectItem, SetExpr, Statement, Visitor};
use datafusion::sql::sqlparser::tokenizer::{Token, Word};
use flightcache_dialect::Text;
use flightcache_dialect::walk::{visit, visit_expressions_mut};

use crate::resolve::Syntax;

impl Syntax {
    /// Returns the syntactic features of the outermost query, such as a `*` or a `LIMIT`. Returns `None` unless the statement is
    /// a query or an `EXPLAIN` of a query.
    pub(super) fn of(parsed: &Parsed) -> Option<Self> {
        let query = query_of(parsed)?;
        let has_limit = query.fetch.is_some()
            || matches!(
                query.limit_clause,
                Some(LimitClause::LimitOffset { limit: Some(_), .. } | LimitClause::OffsetCommaLimit { .. })
            );
        let is_wildcard = |item: &SelectItem| matches!(item, SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..));
        let mut has_wildcard = !query.pipe_operators.is_empty();
        let mut bodies = vec![&*query.body];
        while let Some(body) = bodies.pop() {
            match body {
                SetExpr::Select(select) => has_wildcard |= select.projection.iter().any(is_wildcard),
                SetExpr::SetOperation { left, right, .. } => bodies.extend([&**left, &**right]),
                SetExpr::Query(inner) if inner.pipe_operators.is_empty() => bodies.push(&inner.body),
                _ => has_wildcard = true,
            }
        }
        Some(Self { has_limit, has_wildcard })
    }
}

/// Returns whether a query contains a keyword that makes it depend on the schemas of all files. The plan does not show such a
/// dependency.
///
/// A natural join compares whichever columns its tables have in common, a pivot keeps all columns that it does not name, and
/// `typeof` turns the name of a type into a constant.
pub(super) fn has_telling_word(text: &Text) -> bool {
    const WORDS: [&str; 6] = ["natural", "pivot", "unpivot", "typeof", "pg_typeof", "arrow_typeof"];
    let is_telling = |token: &Token| matches!(token, Token::Word(word) if WORDS.iter().any(|telling| word.value.eq_ignore_ascii_case(telling)));
    let lower = text.sql().to_lowercase();
    WORDS.iter().any(|word| lower.contains(word))
        && text.tokens().ok().is_none_or(|tokens| tokens.iter().any(|token| is_telling(&token.token)))
}

/// Returns those of the aliases in `names` that occur more than once in the SQL `texts`, ignoring letter case. One occurrence
/// is the alias's definition, so only a repeated alias can be in use.
pub(super) fn repeated_words(names: &BTreeSet<String>, texts: &[Text]) -> Vec<String> {
    let mut counts: HashMap<String, usize> = HashMap::new();
    for text in texts.iter().filter(|_| !names.is_empty()) {
        let Ok(tokens) = text.tokens() else { return names.iter().cloned().collect() };
        for token in &*tokens {
            if let Token::Word(Word { value, .. }) | Token::SingleQuotedString(value) = &token.token {
                *counts.entry(value.to_lowercase()).or_default() += 1;
            }
        }
    }
    names.iter().filter(|name| counts.get(&name.to_lowercase()).is_some_and(|&count| count > 1)).cloned().collect()
}

/// Returns the conjunction of all `WHERE` clauses, with unqualified column names.
/// It serves to guess the files of a statement that cannot be planned yet.
pub(super) fn where_clauses(parsed: &Parsed) -> Option<String> {
    struct Clauses(Vec<String>);

    impl Visitor for Clauses {
        type Break = ();

        fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
            let mut clause = select.selection.clone();
            visit_expressions_mut(&mut clause, |expr| {
                if let Expr::CompoundIdentifier(names) = expr
                    && let Some(name) = names.pop()
                {
                    *expr = Expr::Identifier(name);
                }
            });
            self.0.extend(clause.map(|clause| format!("({clause})")));
            ControlFlow::Continue(())
        }
    }

    let mut clauses = Clauses(Vec::new());
    let _ = visit(query_of(parsed)?, &mut clauses);
    (!clauses.0.is_empty()).then(|| clauses.0.join(" AND "))
}

fn query_of(parsed: &Parsed) -> Option<&Query> {
    match parsed {
        Parsed::Explain(explain) => query_of(&explain.statement),
        Parsed::Statement(statement) => match &**statement {
            Statement::Query(query) => Some(query),
            Statement::Explain { statement, .. } => match &**statement {
                Statement::Query(query) => Some(query),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    }
}
