//! Reads the text or the bytes of a filter into `DataFusion`'s expressions, within limits.

use std::sync::Arc;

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
use datafusion::sql::sqlparser::ast::{Expr as SqlExpr, ExprWithAlias};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};
use flightcache_datafusion::{exact_literals, keep_digits};
use flightcache_proto::{Error, Result};

use crate::catalog::growth::GrowthBound;
use crate::opaque::Opaque;

const MAX_FILTER_BYTES: usize = 1 << 20;
/// Filters of more operators are refused. `a OR b OR c …` nests as deep as it is long, and recursion clones and drops it.
pub(super) const MAX_FILTER_OPERATORS: usize = 1_500;
/// A stack for expressions of that many levels.
const STACK_BYTES: usize = 16 << 20;

/// Reads filters. Holds `DataFusion`'s functions and rules.
pub(crate) struct Planner {
    state: Opaque<SessionState>,
}

impl Default for Planner {
    fn default() -> Self {
        Self { state: Opaque::new(SessionStateBuilder::new().with_default_features().build()) }
    }
}

impl Planner {
    pub(super) fn sql_expr(&self, sql: &str) -> Result<SqlExpr, DataFusionError> {
        self.state.sql_to_expr(sql, &self.state.config_options().sql_parser.dialect)
    }

    /// Resolves the names of a SQL expression. An unquoted name finds a column of any letter case, if there is only one.
    pub(super) fn logical(&self, mut expr: SqlExpr, schema: &DFSchema) -> Result<Expr, DataFusionError> {
        flightcache_datafusion::identifiers::spell_as_in(&mut expr, schema.fields());
        keep_digits(&mut expr);
        self.state.create_logical_expr_from_sql_expr(ExprWithAlias { expr, alias: None }, schema)
    }

    /// Coerces types, folds constants and `now()`, and bounds growing functions.
    pub(super) fn simplified(
        &self,
        expr: Expr,
        schema: &Arc<DFSchema>,
        asked_at: DateTime<Utc>,
    ) -> Result<Expr, DataFusionError> {
        let options = self.state.config_options();
        let context = SimplifyContext::builder()
            .with_schema(Arc::clone(schema))
            .with_config_options(Arc::clone(options))
            .with_query_execution_start_time(Some(asked_at))
            .build();
        // First of all, as folding constants evaluates functions.
        let expr = expr.transform_up(|expr| GrowthBound.rewrite(expr, schema, options))?.data;
        let expr = exact_literals(expr, schema, options)?;
        let simplifier = ExprSimplifier::new(context);
        simplifier.simplify(simplifier.coerce(expr, schema)?)
    }

    pub(super) fn physical(&self, expr: Expr, schema: &DFSchema) -> Result<Arc<dyn PhysicalExpr>, DataFusionError> {
        self.state.create_physical_expr(expr, schema)
    }
}

/// Refuses a filter that is too long to be read. Returns how deep it may nest.
pub(super) fn check_size(sql: &str) -> Result<usize> {
    if sql.len() > MAX_FILTER_BYTES {
        return Err(Error::invalid(format!("filter of {} bytes; at most {MAX_FILTER_BYTES} are read", sql.len())));
    }
    let tokens =
        Tokenizer::new(&GenericDialect {}, sql).tokenize().map_err(|e| Error::invalid(format!("filter {sql:?}: {e}")))?;
    let operators = tokens.iter().filter(|token| is_operator(token)).count();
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

/// Whether a token can add a level to the expression: all but literals, commas and space.
fn is_operator(token: &Token) -> bool {
    !matches!(
        token,
        Token::Whitespace(_) | Token::Comma | Token::Number(..) | Token::SingleQuotedString(_) | Token::HexStringLiteral(_)
    )
}

/// The exact part of a `flightcache.v1.Predicate`, if it has one, and its hints.
pub(super) fn read_parts(bytes: &[u8]) -> Result<(Option<Expr>, Vec<Expr>)> {
    let (exact, hints) = flightcache_datafusion::predicate::read_parts(&flightcache_proto::predicate::Predicate::parse(bytes)?)?;
    let plain =
        |expr: Expr| Ok(expr.transform(|expr| Ok(plain_literal(expr))).map_err(|e| Error::invalid(e.strip_backtrace()))?.data);
    Ok((exact.map(plain).transpose()?, hints.into_iter().map(plain).collect::<Result<_>>()?))
}

/// Turns a string literal of any type into a plain string, which is coerced to the type of what it is compared with. Otherwise the column
/// would be cast to the type that a client chose.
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
