//! Rewrites expressions that `DataFusion` gets wrong into equivalent forms that it handles correctly.

use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, Result, resources_err};
use datafusion::logical_expr::{BinaryExpr, Cast, Expr, ExprSchemable as _, Operator, TryCast, binary_expr, cast, lit};
use flightcache_dialect::walk::contains;
use flightcache_frontend::error::Because as _;
use flightcache_frontend::literals::is_comparison;
use flightcache_proto::cause::Cause;

const MAX_COPIED_TERMS: usize = 20_000;

/// Rewrites `expr` into an equivalent form that `DataFusion` handles correctly. Its operands must be rewritten already.
pub(super) fn restate(expr: &mut Expr, schema: &DFSchema) -> Result<()> {
    orient(expr);
    let is_date = |operand: &Expr| matches!(operand.get_type(schema), Ok(DataType::Date32));
    match expr {
        // Interval analysis treats the difference of two dates as a duration, and fails when that is compared with an integer.
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Minus, right }) if is_date(right) && is_date(left) => {
            for date in [left, right] {
                **date = cast(std::mem::take(&mut **date), DataType::Int64);
            }
        }
        Expr::Cast(Cast { expr: text, field }) | Expr::TryCast(TryCast { expr: text, field })
            if matches!(field.data_type(), DataType::Timestamp(..) | DataType::Date32 | DataType::Date64) =>
        {
            if let Some(complete) = text.as_literal().and_then(|text| with_seconds(text.try_as_str()??)) {
                **text = lit(complete);
            }
        }
        // `DataFusion` assumes that an `IN` list item is constant if it can be evaluated on an empty batch, which is wrong for
        // some `CASE` expressions. Turn computed items into separate comparisons to avoid that.
        Expr::InList(list) if list.list.iter().any(is_computed) && !list.expr.is_volatile() => {
            check_copied(&list.expr)?;
            let (computed, others): (Vec<_>, Vec<_>) = std::mem::take(&mut list.list).into_iter().partition(is_computed);
            let op = if list.negated { Operator::NotEq } else { Operator::Eq };
            let mut parts: Vec<_> = computed.into_iter().map(|item| binary_expr(Expr::clone(&list.expr), op, item)).collect();
            if !others.is_empty() {
                parts.push(Expr::clone(&list.expr).in_list(others, list.negated));
            }
            *expr = balanced(&mut parts, if list.negated { Operator::And } else { Operator::Or });
        }
        _ => {}
    }
    Ok(())
}

/// Refuses an operand that is too large to be copied, as in deeply nested `IN` lists.
fn check_copied(operand: &Expr) -> Result<()> {
    let mut terms = 0;
    if contains(operand, |_| {
        terms += 1;
        terms > MAX_COPIED_TERMS
    }) {
        let refusal = resources_err!("the operand of IN would have more than {MAX_COPIED_TERMS} terms. Compute it in a subquery");
        return refusal.because(Cause::StatementLimit);
    }
    Ok(())
}

/// Moves the literal of a comparison to the right, because `DataFusion` treats `5 = x AND x = 5` as a contradiction. Returns
/// whether `expr` changed.
pub(super) fn orient(expr: &mut Expr) -> bool {
    if let Expr::BinaryExpr(BinaryExpr { left, op, right }) = expr
        && left.as_literal().is_some()
        && right.as_literal().is_none()
        && let Some(swapped) = op.swap().filter(|_| is_comparison(*op))
    {
        std::mem::swap(left, right);
        *op = swapped;
        return true;
    }
    false
}

/// Adds the missing seconds to a timestamp like `2031-04-05 12:30+02`, which Arrow cannot parse.
fn with_seconds(text: &str) -> Option<String> {
    let (minute, zone) = text.split_at_checked("2031-04-05 12:30".len())?;
    let is_minute = matches!(minute.as_bytes(), [.., b' ' | b'T', _, _, b':', _, _]);
    (is_minute && !zone.starts_with(|next: char| next == ':' || next.is_ascii_digit())).then(|| format!("{minute}:00{zone}"))
}

fn is_computed(item: &Expr) -> bool {
    item.try_as_col().is_none() && contains(item, |part| matches!(part, Expr::Column(_)))
}

fn balanced(parts: &mut [Expr], op: Operator) -> Expr {
    if let [only] = parts {
        return std::mem::take(only);
    }
    let (left, right) = parts.split_at_mut(parts.len() / 2);
    binary_expr(balanced(left, op), op, balanced(right, op))
}
