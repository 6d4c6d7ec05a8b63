//! Comparisons of rows, written out field by field: `(a, b) < (1, 2)` is `a < 1 OR (a = 1 AND b < 2)`.
//!
//! The planner would compare the rows as structs, which treat NULL as an ordinary value. SQL requires a comparison with NULL to
//! be unknown.

use std::ops::ControlFlow;

use datafusion::common::{Result, plan_err};
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator as Op, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, UnaryOperator,
};

use super::Rewriter;
use crate::nodes::{binary, is_draw, is_named, take_expr};
use crate::walk::visit_expressions;
use crate::{is_postgres, refuse};

/// Maximum number of expression nodes that expanding row comparisons may add to a statement. The expansion repeats fields, so
/// nested comparisons would grow exponentially.
const MAX_WRITTEN_OUT: usize = 200_000;
/// Maximum length of an `IN` list of rows in `WHERE` that is expanded into comparisons. A longer list is evaluated with a hash
/// table, and cannot be used for pruning.
const MAX_SHORT_LIST: usize = 32;

/// Returns the fields of `(a, b)` or `ROW(a, b)`.
fn fields(expr: &Expr) -> Option<Vec<&Expr>> {
    match expr {
        Expr::Nested(inner) => fields(inner),
        Expr::Tuple(fields) => Some(fields.iter().collect()),
        Expr::Function(call) if is_named(&call.name, "row") => {
            let FunctionArguments::List(list) = &call.args else { return None };
            let fields = list.args.iter().map(|argument| match argument {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(field)) => Some(field),
                _ => None,
            });
            fields.collect()
        }
        _ => None,
    }
    .filter(|fields| !fields.is_empty())
}

/// Combines `terms` with `op` into a balanced tree, which is too shallow to overflow the stack.
pub(super) fn joined(mut terms: Vec<Expr>, op: &Op) -> Expr {
    if terms.len() == 1 {
        return terms.remove(0);
    }
    let second = terms.split_off(terms.len() / 2);
    Expr::Nested(Box::new(binary(joined(terms, op), op.clone(), joined(second, op))))
}

/// Converts the tuples of an `IN` list to structs. The planner does so only for a tuple that begins with a name or a literal,
/// which excludes `(-1, 2)`.
fn tuples_as_structs(expr: &mut Expr) {
    let Expr::InList { expr, list, .. } = expr else { return };
    for item in list.iter_mut().chain([&mut **expr]) {
        if let Expr::Tuple(values) = item {
            *item = Expr::Struct { values: std::mem::take(values), fields: Vec::new() };
        }
    }
}

impl Rewriter<'_> {
    pub(super) fn write_out_rows(&mut self, expr: &mut Expr) -> Result<()> {
        let (written, is_negated) = match &*expr {
            Expr::BinaryOp { left, op: op @ (Op::Eq | Op::NotEq | Op::Lt | Op::LtEq | Op::Gt | Op::GtEq), right } => {
                let (Some(left), Some(right)) = (fields(left), fields(right)) else { return Ok(()) };
                (self.compared(&left, op, &right)?, false)
            }
            Expr::Between { expr, negated, low, high } => {
                let (Some(row), Some(low), Some(high)) = (fields(expr), fields(low), fields(high)) else { return Ok(()) };
                (joined(vec![self.compared(&row, &Op::GtEq, &low)?, self.compared(&row, &Op::LtEq, &high)?], &Op::And), *negated)
            }
            Expr::InList { expr: row, list, negated } if !list.is_empty() => {
                let Some((row, list)) =
                    fields(row).and_then(|row| Some((row, list.iter().map(fields).collect::<Option<Vec<_>>>()?)))
                else {
                    tuples_as_structs(expr);
                    return Ok(());
                };
                self.check_room(2 * row.len() * list.len())?;
                let matches = list.iter().map(|item| self.compared(&row, &Op::Eq, item)).collect::<Result<_>>()?;
                (joined(matches, &Op::Or), *negated)
            }
            // In `PostgreSQL`, a row with some NULL fields is neither NULL nor NOT NULL.
            Expr::IsNull(row) | Expr::IsNotNull(row) if is_postgres(self.state.config_options()) => {
                let Some(row) = fields(row) else { return Ok(()) };
                let test = if matches!(expr, Expr::IsNull(_)) { Expr::IsNull } else { Expr::IsNotNull };
                let tests = row.into_iter().map(|field| Expr::Nested(Box::new(test(Box::new(field.clone())))));
                (joined(tests.collect(), &Op::And), false)
            }
            _ => return Ok(()),
        };
        *expr = if is_negated {
            Expr::Nested(Box::new(Expr::UnaryOp { op: UnaryOperator::Not, expr: Box::new(written) }))
        } else {
            written
        };
        Ok(())
    }

    /// Converts long `IN` lists of rows in a `WHERE` condition to lists of structs, so that they are not expanded field by field.
    /// `WHERE` treats unknown as false, so it suffices to add `IS NOT NULL` tests for the fields of the left row.
    pub(super) fn keep_long_lists(&mut self, condition: &mut Expr) -> Result<()> {
        let mut terms = vec![condition];
        while let Some(term) = terms.pop() {
            super::expressions::shorten_chain(term);
            if let Expr::InList { expr: row, list, negated: false } = &*term
                && list.len() > MAX_SHORT_LIST
                && let Expr::Tuple(row) = &**row
            {
                let mut tests =
                    row.iter().map(|field| Ok(Expr::IsNotNull(Box::new(self.copy(field)?)))).collect::<Result<Vec<_>>>()?;
                tuples_as_structs(term);
                tests.push(take_expr(term));
                *term = joined(tests, &Op::And);
                continue;
            }
            match term {
                Expr::Nested(inner) => terms.push(inner),
                Expr::BinaryOp { left, op: Op::And | Op::Or, right } => terms.extend([&mut **left, &mut **right]),
                _ => {}
            }
        }
        Ok(())
    }

    /// Expands a comparison of two rows into comparisons of their fields, by recursively splitting the rows in half.
    fn compared(&mut self, left: &[&Expr], op: &Op, right: &[&Expr]) -> Result<Expr> {
        if left.len() != right.len() {
            return plan_err!("a row of {} values cannot be compared with a row of {}", left.len(), right.len());
        }
        if let ([left], [right]) = (left, right) {
            return Ok(Expr::Nested(Box::new(binary(self.copy(left)?, op.clone(), self.copy(right)?))));
        }
        let (left, left_rest) = left.split_at(left.len() / 2);
        let (right, right_rest) = right.split_at(left.len());
        let rest = self.compared(left_rest, op, right_rest)?;
        if *op == Op::NotEq {
            return Ok(joined(vec![self.compared(left, op, right)?, rest], &Op::Or));
        }
        let by_rest = joined(vec![self.compared(left, &Op::Eq, right)?, rest], &Op::And);
        let strict = match op {
            Op::Lt | Op::LtEq => Op::Lt,
            Op::Gt | Op::GtEq => Op::Gt,
            _ => return Ok(by_rest),
        };
        Ok(joined(vec![self.compared(left, &strict, right)?, by_rest], &Op::Or))
    }

    fn copy(&mut self, field: &Expr) -> Result<Expr> {
        let volatile = visit_expressions(field, |expr| {
            self.written_out += 1;
            break_if_volatile(self.state, expr)
        });
        if let ControlFlow::Break(name) = volatile {
            return refuse(format_args!("{name}() in a comparison of rows (compute it in a subquery)"));
        }
        self.check_room(0).map(|()| field.clone())
    }

    fn check_room(&self, terms: usize) -> Result<()> {
        if self.written_out + terms > MAX_WRITTEN_OUT {
            return plan_err!(
                "the statement's comparisons of rows have more than {MAX_WRITTEN_OUT} terms. Join a table of the rows"
            );
        }
        Ok(())
    }
}

/// Returns `Break` with the function's name if `expr` is a call of a volatile function such as `random()`.
pub(super) fn break_if_volatile<'a>(state: &'a SessionState, expr: &Expr) -> ControlFlow<&'a str> {
    let Expr::Function(call) = expr else { return ControlFlow::Continue(()) };
    match state.scalar_functions().get(&call.name.to_string().to_lowercase()) {
        Some(function) if is_draw(function) => ControlFlow::Break(function.name()),
        _ => ControlFlow::Continue(()),
    }
}
