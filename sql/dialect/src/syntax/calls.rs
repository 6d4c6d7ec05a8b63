//! Validates and rewrites the clauses of function calls. `DataFusion`'s planner silently ignores clauses that do not apply to
//! the kind of function.

use datafusion::common::{Result, plan_err};
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    DuplicateTreatment, Function, FunctionArg, FunctionArgExpr, FunctionArgumentClause, FunctionArgumentList, FunctionArguments,
};

use super::SelectScope;
use crate::nodes::{self, as_number, is_named, normalized};
use crate::{refuse, refuse_any};

/// Name prefixes of the aggregates for which `DataFusion` accepts `DISTINCT` but ignores it.
const WITHOUT_DISTINCT: [&str; 6] = ["corr", "covar", "regr_", "approx_median", "approx_percentile", "nth_value"];

/// Rewrites `age(t)` as `age(current_date, t)`, so that the plan shows its dependence on the current time.
pub(super) fn age_today(call: &mut Function) {
    if let FunctionArguments::List(list) = &mut call.args
        && list.args.len() == 1
        && is_named(&call.name, "age")
    {
        list.args.insert(0, FunctionArg::Unnamed(FunctionArgExpr::Expr(nodes::call("current_date", []))));
    }
}

/// Rewrites `quantile_cont(x, 0.5 ORDER BY y DESC)` as `quantile_cont(x, 0.5 ORDER BY x DESC)`. As in `DuckDB`, only the
/// direction of the first key matters. The planner would compute the quantile of `y`.
pub(super) fn order_by_value(call: &mut Function, state: &SessionState) -> Result<()> {
    let FunctionArguments::List(FunctionArgumentList { args, clauses, .. }) = &mut call.args else { return Ok(()) };
    let ([value, _, ..], [name]) = (&args[..], &call.name.0[..]) else { return Ok(()) };
    for clause in clauses {
        if let FunctionArgumentClause::OrderBy(keys) = clause
            && let Some(aggregate) = name.as_ident().and_then(|name| state.aggregate_functions().get(&normalized(name)))
            && aggregate.supports_within_group_clause()
        {
            keys.truncate(1);
            let (FunctionArg::Unnamed(FunctionArgExpr::Expr(value)), [key]) = (value, &mut keys[..]) else {
                return refuse(format_args!("ORDER BY after named arguments of {name}"));
            };
            key.expr = value.clone();
        }
    }
    Ok(())
}

pub(super) fn check(call: &Function, state: &SessionState, scope: Option<&SelectScope>) -> Result<()> {
    let Function { name, uses_odbc_syntax: _, parameters, args, filter, null_treatment, over, within_group } = call;
    if *parameters != FunctionArguments::None {
        return refuse(format_args!("a second list of arguments, as in {name}(…)(…),"));
    }
    let (is_distinct, args, clauses) = match args {
        FunctionArguments::None => (false, &[][..], &[][..]),
        FunctionArguments::Subquery(_) => return refuse(format_args!("{name}(SELECT …)")),
        FunctionArguments::List(FunctionArgumentList { duplicate_treatment, args, clauses }) => {
            (*duplicate_treatment == Some(DuplicateTreatment::Distinct), &args[..], &clauses[..])
        }
    };
    let mut has_null_treatment = null_treatment.is_some();
    let mut order = &within_group[..];
    for clause in clauses {
        match clause {
            FunctionArgumentClause::IgnoreOrRespectNulls(_) => has_null_treatment = true,
            FunctionArgumentClause::OrderBy(keys) => order = keys,
            // The planner rejects these clauses itself, with an error that names them.
            FunctionArgumentClause::Limit(_)
            | FunctionArgumentClause::OnOverflow(_)
            | FunctionArgumentClause::Having(_)
            | FunctionArgumentClause::Separator(_)
            | FunctionArgumentClause::JsonNullClause(_)
            | FunctionArgumentClause::JsonReturningClause(_) => {}
        }
    }
    // Reject a number in an aggregate's `ORDER BY`, because the planner would treat it as the position of a table column.
    if within_group.is_empty() && order.iter().any(|key| as_number(&key.expr).is_some()) {
        return refuse(format_args!("a position in the ORDER BY of {name}(…)"));
    }
    for argument in args {
        let (FunctionArg::Named { name: _, arg, operator: _ }
        | FunctionArg::ExprNamed { name: _, arg, operator: _ }
        | FunctionArg::Unnamed(arg)) = argument;
        match arg {
            FunctionArgExpr::Wildcard | FunctionArgExpr::QualifiedWildcard(_) if is_distinct => {
                return refuse("DISTINCT * in a call");
            }
            FunctionArgExpr::Expr(_) | FunctionArgExpr::Wildcard => {}
            // In `count(t.*)`, the planner would also count the rows of an outer join that have no match in `t`.
            FunctionArgExpr::QualifiedWildcard(_) => {
                refuse_any([(scope.is_some_and(|scope| scope.has_outer_join), "table.* in a call over an outer join")])?;
            }
            FunctionArgExpr::WildcardWithOptions(_) => return refuse("* with options in a call"),
        }
    }

    let [part] = &name.0[..] else { return Ok(()) };
    let Some(name) = part.as_ident().map(normalized) else { return Ok(()) };
    let is_scalar = state.scalar_functions().contains_key(&name)
        || state.higher_order_functions().contains_key(&name)
        || matches!(name.as_str(), "unnest" | "unnest_outer" | "make_map");
    // With `OVER`, a window function takes precedence over an aggregate of the same name.
    let is_window = over.is_some() && state.window_functions().contains_key(&name);
    let aggregate = state.aggregate_functions().get(&name).filter(|_| !is_window);
    let misplaced = match aggregate {
        _ if is_scalar => vec![
            (over.is_some(), "OVER"),
            (filter.is_some(), "FILTER"),
            (is_distinct, "DISTINCT"),
            (!order.is_empty(), "ORDER BY"),
            (has_null_treatment, "IGNORE NULLS or RESPECT NULLS"),
        ],
        Some(aggregate) => vec![
            (is_distinct && WITHOUT_DISTINCT.iter().any(|prefix| aggregate.name().starts_with(prefix)), "DISTINCT"),
            (has_null_treatment && !aggregate.supports_null_handling_clause(), "IGNORE NULLS or RESPECT NULLS"),
        ],
        None => vec![(is_window && is_distinct, "DISTINCT")],
    };
    match misplaced.into_iter().find(|(is_there, _)| *is_there) {
        Some((_, clause)) => plan_err!("the function {name} does not take {clause}"),
        None => Ok(()),
    }
}
