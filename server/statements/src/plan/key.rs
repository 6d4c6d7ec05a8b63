//! The keys of the result cache. A key has one part for the statement itself, and one part for the statement's tables.
//!
//! All statements of a server have the same options and functions. So over the same tables, these determine a plan:
//!
//! - the tokens of its text, without comments and layout;
//! - the session's time zone;
//! - its parameters, as the Arrow messages that they came in;
//! - the values of its constants that depend on the time, such as `date_trunc('hour', now())`.
//!
//! No value is printed, and no plan is serialised: either could make two statements look alike.

use std::hash::{Hash as _, Hasher};
use std::sync::{Arc, Weak};

use arrow::array::Array as _;
use chrono::{DateTime, TimeDelta, Utc};
use datafusion::common::ScalarValue;
use datafusion::common::config::ConfigOptions;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr, LogicalPlan, Volatility, WindowFunctionDefinition};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_dialect::Text;
use flightcache_dialect::walk::{contains, descend_while, for_each_expr};

use super::PlannedStatement;
use super::scope::StatementScope;
use crate::request::StatementRequest;

/// Minimum time for which a time-dependent expression must keep its value for the statement's result to be cached.
///
/// If the value changes faster, as that of `now()` does, the cached result would never be hit.
const MIN_LIFETIME: TimeDelta = TimeDelta::milliseconds(1);

/// A hasher that appends its input to a buffer. `Hash` is prefix-free, so different values of one type give different bytes.
pub(super) struct KeyWriter<'a>(pub(super) &'a mut Vec<u8>);

impl Hasher for KeyWriter<'_> {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        0
    }
}

pub(super) struct StatementKey {
    text_and_parameters: Vec<u8>,
    /// The outermost constant expressions that call `now()` or a similar function.
    time_constants: Vec<Expr>,
}

impl StatementKey {
    /// Creates the result cache key of a statement. Returns `None` if the statement is not deterministic, even for a fixed value
    /// of `now()`.
    pub(super) fn new(request: &StatementRequest, text: &Text, plan: &LogicalPlan) -> Option<Self> {
        let time_constants = time_constants(plan)?;
        let tokens = text.tokens().ok()?;
        let tokens: Vec<&Token> = tokens.iter().map(|token| &token.token).collect();
        // Whitespace between two tokens can matter to the parser, so adjacent tokens stay in groups.
        // Comments count as whitespace.
        let tokens: Vec<_> =
            tokens.split(|token| matches!(token, Token::Whitespace(_))).filter(|group| !group.is_empty()).collect();
        let mut text_and_parameters = Vec::new();
        (tokens, request.encoded_values()).hash(&mut KeyWriter(&mut text_and_parameters));
        Some(Self { text_and_parameters, time_constants })
    }

    /// Returns the result cache key for an execution in which `now()` returns `now`, or `None` if no other execution can have
    /// the same key.
    pub(super) fn at(&self, now: DateTime<Utc>, options: &Arc<ConfigOptions>) -> Option<Vec<u8>> {
        let mut bytes = self.text_and_parameters.clone();
        options.execution.time_zone.hash(&mut KeyWriter(&mut bytes));
        for constant in &self.time_constants {
            let value = value_bytes(constant, now, options)?;
            if value != value_bytes(constant, now + MIN_LIFETIME, options)? {
                return None;
            }
            value.hash(&mut KeyWriter(&mut bytes));
        }
        Some(bytes)
    }
}

/// The cache key of a result, which covers everything that determines the result.
pub(crate) struct AnswerKey {
    pub(crate) bytes: Vec<u8>,
    /// The URLs of the statement's tables. `objects` holds the URLs of their files. Evicting any of these tables or files from
    /// the cache also evicts the result.
    pub(crate) urls: Vec<Arc<str>>,
    pub(crate) objects: Vec<Weak<Vec<Arc<str>>>>,
}

impl PlannedStatement {
    /// Returns the part of the result cache key that comes from the statement itself, as opposed to its tables. Returns `None`
    /// if the result cannot be cached.
    pub(crate) fn own_key(&self) -> flightcache_proto::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let key = &mut KeyWriter(&mut bytes);
        if self.analysed.identify(&self.scope, self.now, &self.scope.options()?, key).is_none() {
            return Ok(None);
        }
        self.scope.caller().plan_context()?.hash(key);
        Ok(Some(bytes))
    }

    /// Builds the full result cache key from `own`, which identifies the statement, and the versions of the tables that the
    /// statement has opened. Returns `None` if a file has no version.
    pub(crate) fn key_with_tables(&self, own: impl std::hash::Hash) -> Option<AnswerKey> {
        let mut bytes = Vec::new();
        let key = &mut KeyWriter(&mut bytes);
        own.hash(key);
        identify_names(&self.scope, key);
        let mut objects = Vec::new();
        for tables in self.scope.all_tables() {
            objects.extend(tables.cache.lookups().identify(key)?);
        }
        Some(AnswerKey { bytes, urls: self.scope.urls().into_iter().map(Arc::from).collect(), objects })
    }
}

/// Hashes the definition of each table and view that the statement uses into `key`, including those behind views that are read
/// through a `GRANT`.
pub(super) fn identify_names(scope: &StatementScope, key: &mut impl Hasher) {
    let tables: Vec<_> = scope.tables.resolved().into_iter().map(|(name, table)| (name, table.text.clone())).collect();
    let views: Vec<_> = scope.tables.names.views().into_iter().map(|(name, view)| (name, view.text)).collect();
    (tables, views).hash(key);
    for view in scope.granted() {
        view.query().hash(key);
        identify_names(&view.scope, key);
    }
}

pub(super) fn volatility(expr: &Expr) -> Volatility {
    match expr {
        Expr::ScalarFunction(call) => call.func.signature().volatility,
        Expr::HigherOrderFunction(call) => call.func.signature().volatility,
        Expr::AggregateFunction(call) => call.func.signature().volatility,
        Expr::WindowFunction(call) => match &call.fun {
            WindowFunctionDefinition::AggregateUDF(function) => function.signature().volatility,
            WindowFunctionDefinition::WindowUDF(function) => function.signature().volatility,
        },
        _ => Volatility::Immutable,
    }
}

/// Returns the time-dependent constants of a plan, or `None` if the plan calls a non-immutable function outside such a constant.
fn time_constants(plan: &LogicalPlan) -> Option<Vec<Expr>> {
    let mut constants = Vec::new();
    let mut may_vary = false;
    for_each_expr(plan, |_, expr| {
        descend_while(expr, |expr| {
            if !contains(expr, |part| volatility(part) != Volatility::Immutable) {
                return false;
            }
            if !contains(expr, |part| !may_be_in_constant(part)) {
                constants.push(expr.clone());
                return false;
            }
            may_vary |= volatility(expr) != Volatility::Immutable;
            true
        });
    });
    (!may_vary).then_some(constants)
}

pub(super) fn may_be_in_constant(expr: &Expr) -> bool {
    match expr {
        Expr::ScalarFunction(_) => volatility(expr) != Volatility::Volatile,
        _ => matches!(
            expr,
            Expr::Literal(..) | Expr::BinaryExpr(_) | Expr::Cast(_) | Expr::TryCast(_) | Expr::Negative(_) | Expr::Case(_)
        ),
    }
}

/// Evaluates a constant expression, and returns its value as bytes for a cache key. The type is not encoded, because it is the
/// same in every execution of the statement. Returns `None` for NULL, for a nested value, or if evaluation fails.
fn value_bytes(constant: &Expr, now: DateTime<Utc>, options: &Arc<ConfigOptions>) -> Option<Vec<u8>> {
    let context = SimplifyContext::builder().with_config_options(Arc::clone(options)).with_query_execution_start_time(Some(now));
    let Expr::Literal(value, _) = ExprSimplifier::new(context.build()).simplify(constant.clone()).ok()? else { return None };
    match &value {
        _ if value.is_null() => None,
        ScalarValue::Boolean(value) => value.map(|value| vec![u8::from(value)]),
        _ if value.data_type().is_primitive() => Some(value.to_array().ok()?.to_data().buffers().first()?.to_vec()),
        _ => value.try_as_str()?.map(|text| text.as_bytes().to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::SessionContext;
    use flightcache_base::caller::Caller;

    use super::*;
    use crate::request::Handle;

    const NOON: &str = "2031-04-05T12:00:30Z";

    async fn key(sql: &str, now: &str) -> Option<Vec<u8>> {
        let context = SessionContext::new();
        context.sql("CREATE TABLE t (a DOUBLE, s VARCHAR, ts TIMESTAMP)").await.unwrap();
        let state = context.state();
        let plan = state.create_logical_plan(sql).await.unwrap();
        let plan = state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {}).unwrap();
        let request = StatementRequest::new(Handle::of(sql), &Caller::everybody(), &Arc::default());
        StatementKey::new(&request, &Text::new(sql), &plan)?.at(now.parse().unwrap(), state.config_options())
    }

    #[tokio::test]
    async fn only_layout_and_comments_do_not_count() {
        let plain = key("SELECT a FROM t WHERE s = 'x y'", NOON).await.unwrap();
        assert_eq!(key(" SELECT a /* panel 3 */\n  FROM t -- of ann\nWHERE s = 'x y' ", NOON).await.unwrap(), plain);
        let mut keys = vec![plain];
        for condition in [
            "s = 'x  y'",
            "s = 'X y'",
            "s = 's'",
            "s = \"s\"",
            "s = s",
            "a = 0.1",
            "a = 0.10000000000000002",
            "a = -0.0",
            "a = 0.0",
        ] {
            let key = key(&format!("SELECT a FROM t WHERE {condition}"), NOON).await.unwrap();
            assert!(!keys.contains(&key), "{condition}");
            keys.push(key);
        }
    }

    #[tokio::test]
    async fn the_time_counts_as_far_as_the_statement_sees_it() {
        for (since, same, other) in [
            ("date_trunc('hour', now()) - INTERVAL '1 day'", "2031-04-05T12:59:59Z", "2031-04-05T13:00:00Z"),
            ("current_date", "2031-04-05T23:00:00Z", "2031-04-06T00:00:00Z"),
            ("(SELECT max(ts) FROM t WHERE s = to_char(now(), '%Y'))", "2031-12-01T00:00:00Z", "2032-01-01T00:00:00Z"),
        ] {
            let sql = format!("SELECT count(*) FROM t WHERE ts > {since}");
            let at_noon = key(&sql, NOON).await.unwrap();
            assert_eq!(key(&sql, same).await.unwrap(), at_noon, "{since}");
            assert_ne!(key(&sql, other).await.unwrap(), at_noon, "{since}");
        }
    }

    #[tokio::test]
    async fn what_never_repeats_has_no_key() {
        for sql in [
            "SELECT random() FROM t",
            "SELECT sum(a) FILTER (WHERE random() < 0.5) FROM t",
            "SELECT a FROM t WHERE EXISTS (SELECT 1 FROM t WHERE s = uuid())",
            "SELECT a FROM t ORDER BY random()",
            "SELECT a FROM t WHERE ts > now() - INTERVAL '1 hour'",
        ] {
            assert_eq!(key(sql, NOON).await, None, "{sql}");
        }
    }
}
