//! `current_user` and `session_user` name a column where one is in scope, and the caller elsewhere.
//!
//! The parser reads them as calls. So all of these words are quoted on trial, and each one that then finds no column is restored.

use datafusion::common::DataFusionError;
use datafusion::common::config::Dialect;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use flightcache_dialect::walk::PlanWalks as _;

use super::scopes::NO_COLUMN;
use super::{follows_as, is_name, missing_columns, plan_tokens, qualifier, quoted};

const KEYWORDS: [&str; 2] = ["current_user", "session_user"];

/// An extension of a session's configuration, with which these keywords never name a column. They never do in `PostgreSQL`'s dialect.
#[derive(Debug)]
pub struct KeywordsAreCalls;

/// Whether a keyword of a statement may name a column. `plan` is the statement with calls, if that could be planned.
pub(super) fn may_name_column(state: &SessionState, sql: &str, plan: Option<&LogicalPlan>) -> bool {
    let has_column = |plan: &LogicalPlan, keyword: &str| {
        let end = plan.apply_with_subqueries_dyn(|node| {
            let is_there = node.schema().fields().iter().any(|field| field.name().eq_ignore_ascii_case(keyword));
            Ok(if is_there { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
        });
        !matches!(end, Ok(TreeNodeRecursion::Continue))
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

/// The keywords that are quoted on trial. Each has its position, and what to try there next, last first. The last try is the keyword itself.
#[derive(Default)]
pub(super) struct Trials(Vec<(usize, Vec<Token>)>);

impl Trials {
    /// Quotes all keywords. `columns` are those of the statement's tables, which may be spelled in another case.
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

    /// Takes the next try at the words that an error misses. Returns whether there were any.
    ///
    /// The error says no place. But a name that no table has, in the place of such a word, is missed among the same columns.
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
