//! `GROUP BY` with `ROLLUP`, `CUBE`, `GROUPING SETS` or parentheses, written out as one `GROUPING SETS`.
//!
//! The planner mistakes `(a, b)` for a struct, rejects it inside `ROLLUP` and `CUBE`, and fails if they repeat a key. The
//! expansion avoids these problems: for example, `ROLLUP (a), (b, c)` becomes `GROUPING SETS ((a, b, c), (b, c))`.

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, FunctionArguments};

/// Maximum number of grouping sets. The planner applies the same limit to a cross product of sets.
const MAX_SETS: usize = 4_096;

type Sets = Vec<Vec<Expr>>;

pub(super) fn write_out(keys: &mut Vec<Expr>) -> Result<()> {
    let has_sets = keys.iter().any(|key| matches!(key, Expr::Rollup(_) | Expr::Cube(_) | Expr::GroupingSets(_)));
    let is_too_large = matches!(&keys[..], [Expr::Cube(units)] if units.len() > MAX_SETS.ilog2() as usize);
    // Do not expand a lone `CUBE` with more than `MAX_SETS` grouping sets, because the planner accepts it only in its original
    // form.
    if is_too_large || !(has_sets || keys.iter().any(|key| matches!(key, Expr::Tuple(_)))) {
        return Ok(());
    }
    *keys = match product(keys)? {
        mut sets if !has_sets && sets.len() == 1 && !sets[0].is_empty() => sets.remove(0),
        sets => vec![Expr::GroupingSets(sets)],
    };
    Ok(())
}

/// Returns the cross product of the keys' grouping sets. Each resulting set combines one set from every key.
fn product(keys: &[Expr]) -> Result<Sets> {
    keys.iter().try_fold(vec![Vec::new()], |sets, key| times(&sets, &sets_of(key)?))
}

fn times(left: &Sets, right: &Sets) -> Result<Sets> {
    check_count(left.len() * right.len())?;
    Ok(left.iter().flat_map(|left| right.iter().map(move |right| [&left[..], right].concat())).collect())
}

fn check_count(sets: usize) -> Result<()> {
    if sets > MAX_SETS { plan_err!("GROUP BY has more than {MAX_SETS} grouping sets") } else { Ok(()) }
}

fn sets_of(key: &Expr) -> Result<Sets> {
    let mut sets = Vec::new();
    match key {
        Expr::Tuple(keys) => return product(keys),
        Expr::GroupingSets(listed) => {
            for keys in listed {
                sets.extend(product(keys)?);
                check_count(sets.len())?;
            }
        }
        Expr::Rollup(units) => {
            // The planner identifies a grouping set by a 64-bit mask, with one bit for each key.
            if units.len() > u64::BITS as usize {
                return plan_err!("ROLLUP has more than {} keys", u64::BITS);
            }
            for count in (0..=units.len()).rev() {
                sets.extend(product(&units[..count].concat())?);
                check_count(sets.len())?;
            }
        }
        Expr::Cube(units) => {
            sets.push(Vec::new());
            for unit in units {
                let mut with_or_without = product(unit)?;
                with_or_without.push(Vec::new());
                sets = times(&sets, &with_or_without)?;
            }
        }
        _ => return nested(key).map_or_else(|| Ok(vec![vec![key.clone()]]), |nested| sets_of(&nested)),
    }
    Ok(sets)
}

/// Recovers a `ROLLUP` or `CUBE` within `GROUPING SETS`, which the parser reads as a function call.
fn nested(key: &Expr) -> Option<Expr> {
    let Expr::Function(call) = key else { return None };
    let FunctionArguments::List(list) = &call.args else { return None };
    let kind = match call.name.to_string().to_lowercase().as_str() {
        "rollup" => Expr::Rollup,
        "cube" => Expr::Cube,
        _ => return None,
    };
    let unit = |argument: &FunctionArg| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(key)) => Some(vec![key.clone()]),
        _ => None,
    };
    let is_plain = list.clauses.is_empty() && list.duplicate_treatment.is_none() && call.filter.is_none() && call.over.is_none();
    list.args.iter().map(unit).collect::<Option<_>>().filter(|_| is_plain).map(kind)
}
