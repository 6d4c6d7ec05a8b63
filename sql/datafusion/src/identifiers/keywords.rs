//! `current_user` and `session_user` name a column where one is in scope, and the caller elsewhere.
//!
//! The parser reads them as calls. So each of these words is quoted on trial, and stays so if the planner then finds a column.

use datafusion::common::Result;
use datafusion::common::config::Dialect;
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;

use super::{follows_as, is_name, missing_columns, plan_tokens, qualifier, quoted};

const KEYWORDS: [&str; 2] = ["current_user", "session_user"];

/// An extension of a session's configuration, with which these keywords never name a column. They never do in `PostgreSQL`'s dialect.
#[derive(Debug)]
pub struct KeywordsAreCalls;

/// Whether a statement may have a keyword that has to be tried as a column.
pub(super) fn may_name_column(state: &SessionState, sql: &str) -> bool {
    let is_there = |keyword: &&str| {
        state.scalar_functions().contains_key(*keyword)
            && sql.as_bytes().windows(keyword.len()).any(|word| word.eq_ignore_ascii_case(keyword.as_bytes()))
    };
    state.config_options().sql_parser.dialect != Dialect::PostgreSQL
        && state.config().get_extension::<KeywordsAreCalls>().is_none()
        && KEYWORDS.iter().any(is_there)
}

/// Quotes the first keyword that finds a column, in any spelling among `columns`. Returns whether there was one.
///
/// `planned` is what the tokens give as they are. A trial with the same error did not get as far as its word, and tells nothing.
pub(super) async fn quote_column(
    state: &SessionState,
    tokens: &mut Vec<TokenWithSpan>,
    planned: &Result<LogicalPlan>,
    columns: &[String],
) -> bool {
    let before = planned.as_ref().err().map(ToString::to_string);
    for at in 0..tokens.len() {
        let keyword = KEYWORDS.into_iter().find(|keyword| is_name(tokens, at, keyword));
        let Some(keyword) = keyword.filter(|_| qualifier(tokens, at).is_none() && !follows_as(tokens, at)) else { continue };
        let alike = columns.iter().map(String::as_str).filter(|name| *name != keyword && name.eq_ignore_ascii_case(keyword));
        for spelling in std::iter::once(keyword).chain(alike).collect::<Vec<_>>() {
            let mut trial = tokens.clone();
            trial[at].token = quoted(spelling);
            let is_found = plan_tokens(state, trial.clone()).await.err().is_none_or(|error| {
                Some(error.to_string()) != before && missing_columns(&error).all(|(missing, _)| missing.name != spelling)
            });
            if is_found {
                *tokens = trial;
                return true;
            }
        }
    }
    false
}
