//! The SQL functions that depend on the caller: `current_user`, `has_role(name)`, `claim(name)` and `has_claim(name, value)`.
//!
//! An analysed plan keeps the calls of these functions, so all callers can share the plan. Each run replaces the calls by
//! constants, which are pushed down to the scans. A result's cache key includes these constants and nothing else about the
//! caller. So two users of one tenant share cached results, and two tenants never do.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue, plan_datafusion_err, plan_err};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::{ColumnarValue, Expr, LogicalPlan, Volatility, create_udf, lit};
use flightcache_base::caller::Caller;
use flightcache_datafusion::to_datafusion;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, descend_while, for_each_expr};
use flightcache_frontend::stand_in::stand_in;

/// Each function's name, number of arguments and return type. `PostgreSQL`'s dialect calls `_current_user`.
const FUNCTIONS: [(&str, usize, DataType); 6] = [
    ("current_user", 0, DataType::Utf8),
    ("session_user", 0, DataType::Utf8),
    ("_current_user", 0, DataType::Utf8),
    ("has_role", 1, DataType::Boolean),
    ("claim", 1, DataType::Utf8),
    ("has_claim", 2, DataType::Boolean),
];

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    for (name, arguments, returned) in FUNCTIONS {
        let unbound = move |_: &[ColumnarValue]| plan_err!("{name} cannot be used where the planner needs a constant");
        let function = create_udf(name, vec![DataType::Utf8; arguments], returned, Volatility::Immutable, Arc::new(unbound));
        state.register_udf(Arc::new(function))?;
    }
    Ok(())
}

/// A plan's calls to functions that depend on the current user, such as `current_user` and `has_role`.
pub(super) struct CallerCalls(Vec<Expr>);

impl CallerCalls {
    pub(super) fn of(plan: &LogicalPlan) -> Self {
        let mut calls = Vec::new();
        for_each_expr(plan, |_, expr| {
            descend_while(expr, |part| {
                let is_call =
                    matches!(part, Expr::ScalarFunction(call) if FUNCTIONS.iter().any(|(name, ..)| *name == call.name()));
                calls.extend(is_call.then(|| part.clone()));
                !is_call
            });
        });
        Self(calls)
    }

    /// Returns the expression that replaces each call for `caller`.
    pub(super) fn values(&self, caller: &Caller) -> Result<Vec<Expr>> {
        self.0.iter().map(|call| Ok(bound(call.clone(), caller)?.data)).collect()
    }

    /// Returns the plan with each call replaced by its value for `caller`.
    pub(super) fn bind(&self, plan: LogicalPlan, caller: &Caller) -> Result<LogicalPlan> {
        if self.0.is_empty() {
            return Ok(plan);
        }
        Ok(plan.transform_up_with_subqueries_dyn(|node| node.map_expressions_dyn(|expr| bound(expr, caller)))?.data)
    }
}

fn bound(expr: Expr, caller: &Caller) -> Result<Transformed<Expr>> {
    expr.transform_up_dyn(|part| {
        let Expr::ScalarFunction(call) = &part else { return Ok(Transformed::no(part)) };
        let claim = |name: &Expr| {
            let name =
                constant(name).ok_or_else(|| plan_datafusion_err!("{} takes the name of a claim as a constant", call.name()))?;
            caller.claim(name).map_err(to_datafusion)
        };
        let value = match (call.name(), &call.args[..]) {
            ("current_user" | "session_user" | "_current_user", _) => lit(user(caller)),
            ("has_role", [role]) => caller.login_roles().map_or_else(|| lit(true), |roles| is_among(role, &roles)),
            ("claim", [name]) => lit(ScalarValue::Utf8(<[String; 1]>::try_from(claim(name)?).ok().map(|[only]| only))),
            ("has_claim", [name, value]) => is_among(value, &claim(name)?.iter().map(String::as_str).collect::<Vec<_>>()),
            _ => return Ok(Transformed::no(part)),
        };
        Ok(Transformed::yes(stand_in(&part, value)))
    })
}

/// Returns the caller's name as the audit log has it.
/// Without authentication, a `PostgreSQL` connection has the user name that it gave.
fn user(caller: &Caller) -> &str {
    let given = caller.postgres().and_then(|session| session.settings.get("session_authorization"));
    given.filter(|_| caller.login_roles().is_none()).map_or(caller.name(), String::as_str)
}

fn is_among(value: &Expr, known: &[&str]) -> Expr {
    match constant(value) {
        Some(value) => lit(known.contains(&value)),
        None if known.is_empty() => lit(false),
        None => value.clone().in_list(known.iter().map(|text| lit(*text)).collect(), false),
    }
}

fn constant(expr: &Expr) -> Option<&str> {
    let inner = if let Expr::Cast(cast) = expr { &*cast.expr } else { expr };
    inner.as_literal()?.try_as_str()?
}
