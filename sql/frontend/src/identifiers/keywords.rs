//! Resolves `current_user` and `session_user` to a column of that name if one is in scope, and otherwise to the user's name.
//!
//! The parser reads them as function calls. So each occurrence is tentatively quoted, and restored if it then matches no column.

use datafusion::common::DataFusionError;
use datafusion::common::config::Dialect;
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use flightcache_dialect::walk::PlanWalks as _;

use super::scopes::NO_COLUMN;
use super::{follows_as, is_name, missing_columns, plan_tokens, qualifier, quoted};

const KEYWORDS: [&str; 2] = ["current_user", "session_user"];

/// A session extension that makes `current_user` and `session_user` always function calls, and never column names. `PostgreSQL`'s
/// dialect behaves that way regardless.
#[derive(Debug)]
pub struct KeywordsAreCalls;

/// Returns whether `current_user` or `session_user` in `sql` may refer to a column. `plan` is the plan that treats them as
/// function calls, if that planning succeeded.
pub(super) fn may_name_column(state: &SessionState, sql: &str, plan: Option<&LogicalPlan>) -> bool {
    let has_column = |plan: &LogicalPlan, keyword: &str| {
        let is_in = |node: &LogicalPlan| node.schema().fields().iter().any(|field| field.name().eq_ignore_ascii_case(keyword));
        plan.exists_with_subqueries(|node| Ok(is_in(node))).unwrap_or(true)
    };
    let may_be_column = |keyword: &&str| {
        state.scalar_functions().contains_key(*keyword)
            && sql.as_bytes().windows(keyword.len()).any(|word| word.eq_ignore_ascii_case(keyword.as_bytes()))
            && plan.is_none_or(|plan| has_column(plan, keyword))
    };
    state.config_options().sql_parser.dialect != Dialect::PostgreSQL
        && state.config().get_extension::<KeywordsAreCalls>().is_none()
        && KEYWORDS.iter().any(may_be_column)
}

/// Occurrences of `current_user` and `session_user` that are tentatively quoted as column names. Each has its token index and a
/// stack of the spellings left to try. The final spelling is the unquoted keyword.
#[derive(Default)]
pub(super) struct Trials(Vec<(usize, Vec<Token>)>);

impl Trials {
    /// Quotes each unqualified `current_user` and `session_user` in `tokens`. `columns` holds the column names of the statement's
    /// tables, which provide other letter cases to try.
    pub(super) fn begin(tokens: &mut [TokenWithSpan], columns: &[String]) -> Self {
        let mut trials = Vec::new();
        for at in 0..tokens.len() {
            let keyword = KEYWORDS.into_iter().find(|keyword| is_name(tokens, at, keyword));
            let Some(keyword) = keyword.filter(|_| qualifier(tokens, at).is_none() && !follows_as(tokens, at)) else { continue };
            let alike = columns.iter().filter(|name| *name != keyword && name.eq_ignore_ascii_case(keyword));
            let call = std::mem::replace(&mut tokens[at].token, quoted(keyword));
            trials.push((at, std::iter::once(call).chain(alike.map(|name| quoted(name))).collect()));
        }
        Self(trials)
    }

    /// Switches to the next spelling for the quoted keywords that `error` reports as unknown columns. Returns whether any
    /// changed.
    ///
    /// The error has no source location. To find the failing occurrence, each candidate in turn is replaced with a nonexistent
    /// name, and the statement is planned again. The failing occurrence is the one whose error lists the same columns in scope
    /// as `error`.
    pub(super) async fn advance(&mut self, state: &SessionState, tokens: &mut [TokenWithSpan], error: &DataFusionError) -> bool {
        let Some((missing, visible)) = missing_columns(error).next() else { return false };
        let is_suspect = |(at, left): &&mut (usize, Vec<Token>)| !left.is_empty() && tokens[*at].token == quoted(&missing.name);
        let mut suspects: Vec<_> = self.0.iter_mut().filter(is_suspect).collect();
        for index in 0..suspects.len() {
            let mut probe = tokens.to_vec();
            probe[suspects[index].0].token = quoted(NO_COLUMN);
            let Err(probed) = plan_tokens(state, probe).await else { continue };
            if missing_columns(&probed).any(|(name, columns)| name.name == NO_COLUMN && columns == visible) {
                suspects = vec![suspects.swap_remove(index)];
                break;
            }
        }
        let is_changed = !suspects.is_empty();
        for (at, left) in suspects {
            tokens[*at].token = left.pop().unwrap_or(Token::EOF);
        }
        is_changed
    }
}
