//! Reads the text or the bytes of a filter into `DataFusion`'s expressions, within limits.

use std::ops::ControlFlow;
use std::sync::Arc;

use arrow::datatypes::Field;
use chrono::{DateTime, Utc};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, DataFusionError, ScalarValue};
use datafusion::execution::SessionState;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite as _;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::prelude::SessionConfig;
use datafusion::sql::sqlparser::ast::{Expr as SqlExpr, ExprWithAlias};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_base::opaque::Opaque;
use flightcache_cluster::Cluster;
use flightcache_corrections::RoundCasts;
use flightcache_datafusion::predicate::{self, TypedPredicate};
use flightcache_datafusion::schema::PADDED_KEY;
use flightcache_datafusion::to_datafusion;
use flightcache_dialect::walk::visit_expressions;
use flightcache_frontend::check_type_argument;
use flightcache_frontend::literals::{WrittenNumbers, exact_literals, keep_digits};
use flightcache_pipeline::{Profile, StepBound};
use flightcache_proto::{Error, Result};

const MAX_FILTER_BYTES: usize = 1 << 20;
/// Maximum number of operators in a filter. `a OR b OR c …` nests as deep as it is long, and is cloned and dropped recursively.
pub(super) const MAX_FILTER_OPERATORS: usize = 1_500;
/// Maximum number of operators for an item of an `IN` list to count as short, such as `CAST(-1 AS DECIMAL(9, 2))`. Short items
/// do not count towards `MAX_FILTER_OPERATORS`, except for the last item of the list.
const MAX_ITEM_OPERATORS: usize = 16;
/// Size of a stack that is large enough for an expression of `MAX_FILTER_OPERATORS` levels.
const STACK_BYTES: usize = 16 << 20;

/// Parses and simplifies filter expressions, using `DataFusion`'s functions and rewrite rules.
pub(crate) struct FilterPlanner {
    state: Opaque<SessionState>,
    /// The same session before it was given a time zone. Other nodes refer to its functions by name.
    functions: Opaque<SessionState>,
    /// A session with the default behavior of `DataFusion`, without this server's overrides in `state`. It is used for
    /// serialized predicates, so that they mean the same here as in the client.
    plain: Opaque<SessionState>,
    /// The other nodes. Each parses the text of a ticket's filter itself. So while some run the last release, the text keeps that
    /// release's meaning: casts truncate, and a literal with a point is a double.
    peers: Opaque<Option<Arc<Cluster>>>,
}

impl Default for FilterPlanner {
    fn default() -> Self {
        let state = flightcache_pipeline::session(Profile::Filter, SessionConfig::new(), Arc::default());
        let functions = state.expect("a session takes any function");
        let mut state = functions.clone();
        flightcache_functions::set_time_zone(&mut state, None).expect("a session takes any function");
        Self {
            state: Opaque::new(state),
            functions: Opaque::new(functions),
            plain: Opaque::new(SessionStateBuilder::new().build()),
            peers: Opaque::new(None),
        }
    }
}

impl FilterPlanner {
    pub(crate) fn among(peers: Arc<Cluster>) -> Self {
        Self { peers: Opaque::new(Some(peers)), ..Self::default() }
    }

    pub(crate) fn is_upgrading(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.has_other_versions())
    }

    /// Resolves the column names in a SQL expression. An unquoted name is matched case-insensitively, provided that the match
    /// is unique.
    pub(super) fn logical(&self, mut expr: SqlExpr, schema: &DFSchema) -> Result<Expr, DataFusionError> {
        flightcache_functions::bind_arrows_of_expr(&mut expr);
        let checked =
            visit_expressions(&expr, |expr| check_type_argument(expr).map_or_else(ControlFlow::Break, ControlFlow::Continue));
        if let ControlFlow::Break(error) = checked {
            return Err(to_datafusion(error));
        }
        flightcache_frontend::identifiers::spell_as_in(&mut expr, schema.fields());
        keep_digits(&mut expr);
        let numbers = WrittenNumbers::new(&mut expr);
        let expr = self.state.create_logical_expr_from_sql_expr(ExprWithAlias { expr, alias: None }, schema)?;
        let is_upgrading = self.is_upgrading();
        let mut expr = numbers.settle_filter(expr, schema, is_upgrading)?;
        let rewrites = self.state.analyzer().function_rewrites().iter();
        for rewrite in rewrites.filter(|rewrite| !is_upgrading || rewrite.name() != RoundCasts::NAME) {
            expr = expr.transform_up(|expr| rewrite.rewrite(expr, schema, self.state.config_options()))?.data;
        }
        let expr = flightcache_functions::guard_mixed_numbers(expr, schema)?;
        let expr = flightcache_functions::rewrite_variants(expr, schema)?;
        // A call through one of a function's alternative names is wrapped in an alias, which would hide it from pruning.
        Ok(expr.unalias_nested().data)
    }

    /// Simplifies an expression: coerces types, folds constants and `now()`, and limits the work that `levenshtein` may do.
    pub(super) fn simplified(
        &self,
        expr: Expr,
        schema: &Arc<DFSchema>,
        asked_at: DateTime<Utc>,
        is_text: bool,
    ) -> Result<Expr, DataFusionError> {
        let options = self.state.config_options();
        let context = SimplifyContext::builder()
            .with_schema(Arc::clone(schema))
            .with_config_options(Arc::clone(options))
            .with_query_execution_start_time(Some(asked_at))
            .build();
        // Limit the work of expensive functions first, because constant folding evaluates them.
        let expr = expr.transform_up(|expr| StepBound.rewrite(expr, schema, options))?.data;
        let expr = exact_literals(expr, schema, options)?;
        let simplifier = ExprSimplifier::new(context);
        let mut expr = simplifier.coerce(expr, schema)?;
        if is_text && !self.is_upgrading() {
            expr = expr.transform_up(|expr| RoundCasts::ToOthers.rewrite(expr, schema, options))?.data;
            expr = flightcache_corrections::spell_padded_keys(expr, schema)?;
        }
        let expr = if is_text { flightcache_datafusion::checked::rewrite(expr, schema)? } else { expr };
        flightcache_corrections::simplify_filter(&simplifier, expr, schema, is_text)
    }

    /// Returns the session that holds the SQL functions, including this server's overrides of the `DataFusion` functions.
    pub(crate) fn functions(&self) -> &SessionState {
        &self.functions
    }

    pub(super) fn physical(&self, expr: Expr, schema: &DFSchema) -> Result<Arc<dyn PhysicalExpr>, DataFusionError> {
        self.plain.create_physical_expr(expr, schema)
    }
}

/// Returns whether a filter may match other rows if the partition column `key` is text than if it is an integer.
pub(super) fn shows_type_of(key: &Field, sql: &str) -> bool {
    let tokens: Vec<Token> = flightcache_dialect::tokenize(sql).unwrap_or_default().into_iter().map(|it| it.token).collect();
    let is = |token: &Token, keyword| matches!(token, Token::Word(word) if word.keyword == keyword);
    tokens.split(|token| is(token, Keyword::AND) || is(token, Keyword::OR)).any(|condition| {
        let orders =
            |token: &Token| matches!(token, Token::Lt | Token::LtEq | Token::Gt | Token::GtEq) || is(token, Keyword::BETWEEN);
        let is_same = |text: &str| match text.parse::<u64>() {
            Ok(_) if key.metadata().contains_key(PADDED_KEY) => text.len() == 2,
            Ok(number) => number.to_string() == text && !condition.iter().any(orders),
            Err(_) => false,
        };
        condition.iter().any(|token| matches!(token, Token::Word(word) if word.value.eq_ignore_ascii_case(key.name())))
            && condition.iter().any(|token| matches!(token, Token::SingleQuotedString(text) if !is_same(text)))
    })
}

/// Refuses a filter that is too long to parse. Returns its number of operators, which bounds its depth.
pub(super) fn check_size(sql: &str) -> Result<usize> {
    if sql.len() > MAX_FILTER_BYTES {
        return Err(Error::invalid(format!("filter of {} bytes; at most {MAX_FILTER_BYTES} are read", sql.len())));
    }
    let tokens = flightcache_dialect::tokenize(sql).map_err(|e| Error::invalid(format!("filter {sql:?}: {e}")))?;
    let tokens: Vec<Token> = tokens.into_iter().map(|token| token.token).collect();
    let operators = count_operators(&tokens);
    if operators > MAX_FILTER_OPERATORS {
        return Err(Error::invalid(format!(
            "filter of {operators} names, operators and brackets; at most {MAX_FILTER_OPERATORS} are read. Long lists of values go into IN (…)"
        )));
    }
    Ok(operators)
}

/// Runs work that recurses into a deeply nested expression, on a stack that is large enough.
pub(crate) fn on_deep_stack<T>(work: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(STACK_BYTES / 2, STACK_BYTES, work)
}

/// Counts the operators of a filter. Short items of `IN` lists are left out, because they are siblings and add no depth.
fn count_operators(tokens: &[Token]) -> usize {
    let is = |token: &Token, keywords: &[Keyword]| matches!(token, Token::Word(word) if keywords.contains(&word.keyword));
    let mut count = 0;
    let mut depth = 0_usize;
    // While inside an `IN` list, this holds the nesting depth of the outermost list's items, and the operator count at the
    // start of the current item.
    let mut list: Option<(usize, usize)> = None;
    let mut is_after_in = false;
    for token in tokens.iter().filter(|token| !matches!(token, Token::Whitespace(_))) {
        count += usize::from(is_operator(token));
        match (token, &mut list) {
            (Token::LParen | Token::LBracket | Token::LBrace, _) => {
                depth += 1;
                list = list.or(is_after_in.then_some((depth, count)));
            }
            (Token::RParen | Token::RBracket | Token::RBrace, _) => {
                depth = depth.saturating_sub(1);
                list = list.filter(|(of_items, _)| *of_items <= depth);
            }
            (Token::Comma, Some((of_items, before))) if *of_items == depth => {
                count = if count - *before <= MAX_ITEM_OPERATORS { *before } else { count };
                *before = count;
            }
            // Stop treating commas as list separators. After these tokens, a comma may belong to a nested type or a subquery,
            // which does add depth.
            (Token::Lt | Token::VerticalBarRightAngleBracket, _) => list = None,
            _ if is(token, &[Keyword::UNION, Keyword::INTERSECT, Keyword::EXCEPT, Keyword::MINUS]) => list = None,
            _ => {}
        }
        is_after_in = is(token, &[Keyword::IN]);
    }
    count
}

/// Returns whether a token can add a level to the expression. All tokens can, except literals, commas and whitespace.
fn is_operator(token: &Token) -> bool {
    !matches!(
        token,
        Token::Whitespace(_) | Token::Comma | Token::Number(..) | Token::SingleQuotedString(_) | Token::HexStringLiteral(_)
    )
}

/// Splits a `flightcache.v1.Predicate` into its mandatory condition, if any, and its optional dynamic filters. If the already
/// decoded predicate `typed` is given, `bytes` is only a placeholder.
pub(super) fn read_parts(bytes: &[u8], typed: Option<&TypedPredicate>) -> Result<(Option<Expr>, Vec<Expr>)> {
    let decoded = || predicate::read_parts(&flightcache_proto::predicate::Predicate::parse(bytes)?);
    let (exact, hints) = typed.map_or_else(decoded, TypedPredicate::parts)?;
    let plain = |expr: Expr| Ok(expr.transform(|expr| Ok(plain_literal(expr))).map_err(|e| super::of_expression(&e))?.data);
    Ok((exact.map(plain).transpose()?, hints.into_iter().map(plain).collect::<Result<_>>()?))
}

/// Converts a string literal of any Arrow string type to a plain string. Type coercion then casts the literal to the column's
/// type, instead of casting the column to the type that the client chose.
fn plain_literal(expr: Expr) -> Transformed<Expr> {
    let plain = match expr {
        Expr::Literal(ScalarValue::Utf8View(value) | ScalarValue::LargeUtf8(value), metadata) => {
            Expr::Literal(ScalarValue::Utf8(value), metadata)
        }
        Expr::Literal(ScalarValue::BinaryView(value) | ScalarValue::LargeBinary(value), metadata) => {
            Expr::Literal(ScalarValue::Binary(value), metadata)
        }
        other => return Transformed::no(other),
    };
    Transformed::yes(plain)
}
