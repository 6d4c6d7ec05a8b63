//! Replaces the operators that may fail by calls of [`Operation`]s. Other operators stay, so that optimizer rules recognize them.

use std::cell::LazyCell;
use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, DFSchemaRef, Result};
use datafusion::logical_expr::binary::BinaryTypeCoercer;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, LogicalPlan, Operator, binary_expr};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::sqlparser::ast::BinaryOperator;
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

use super::bounds::{Bounds, MAX_DEPTH};
use super::lazy::{casts_variant, keep_lazy};
use super::quotients::rounded_division;
use super::{Operation, kernels};

/// Maximum nesting of calls for a chain like `a + b + c + …`. Further operands are appended to the outermost call, because
/// Protobuf decoders reject deep nesting.
const MAX_NESTED_CALLS: usize = 8;

/// Applies to one expression the rewrite that [`register`](super::register) enables for statements. The expression's types must
/// already be coerced.
pub fn rewrite(expr: Expr, schema: &DFSchema) -> Result<Expr> {
    check_operators(expr, schema)?.data.transform_up_dyn(|expr| Ok(keep_lazy(expr, schema))).data()
}

/// The analyzer rule that makes arithmetic checked. It must run after type coercion.
pub const CHECK_ARITHMETIC: AnalyzerPass = AnalyzerPass("check_arithmetic", |plan, _| {
    // A rewritten `CASE` may count as nullable where the original did not.
    let mut are_schemas_stale = false;
    plan.transform_up_with_subqueries_dyn(|node| {
        let inputs: Vec<_> = node.inputs().into_iter().map(|input| Arc::clone(input.schema())).collect();
        let schema = LazyCell::new(|| merged(&inputs));
        let names = NamePreserver::new(&node);
        let is_limit = matches!(node, LogicalPlan::Limit(_));
        let node = node.map_expressions_dyn(|expr| {
            if !expr.exists_dyn(|expr| Ok(is_operator(expr) || is_call(expr) || casts_variant(expr)))? {
                return Ok(Transformed::no(expr));
            }
            let name = names.save(&expr);
            let mut expr = check_operators(expr, &schema)?.data;
            if is_limit {
                report_failure(&expr)?;
            }
            // Skip grouping sets. Rewriting their keys would rename them, and an alias cannot be used there to preserve the
            // names.
            if !matches!(expr, Expr::GroupingSet(_)) {
                let lazy = expr.transform_up_dyn(|expr| Ok(keep_lazy(expr, &schema)))?;
                are_schemas_stale |= lazy.transformed;
                expr = lazy.data;
            }
            Ok(Transformed::yes(name.restore(expr)))
        })?;
        if are_schemas_stale { node.data.recompute_schema().map(Transformed::yes) } else { Ok(node) }
    })
    .data()
});

/// Fails if evaluating a constant expression fails. `DataFusion` leaves such a constant unfolded, and would then reject it in
/// `LIMIT` as unsupported instead of reporting the cause.
fn report_failure(constant: &Expr) -> Result<()> {
    let folded = ExprSimplifier::new(SimplifyContext::builder().build()).simplify(constant.clone())?;
    folded.apply_dyn(|expr| {
        if let Expr::ScalarFunction(call) = expr
            && let Some(operation) = Operation::of_function(&call.func)
            && let [Expr::Literal(left, _), Expr::Literal(right, _)] = &call.args[..]
        {
            kernels::apply(operation, &left.clone().into(), &right.clone().into())?;
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(())
}

/// Returns a schema with the columns of all of a node's inputs.
fn merged(inputs: &[DFSchemaRef]) -> DFSchemaRef {
    if let [only] = inputs {
        return Arc::clone(only);
    }
    let mut all = DFSchema::empty();
    for input in inputs {
        all.merge(input);
    }
    Arc::new(all)
}

/// Makes arithmetic on integer constants checked as it is parsed. Some constants, such as the arguments of table functions, are
/// folded before any analyzer rule runs.
#[derive(Debug)]
pub struct CheckConstants;

impl ExprPlanner for CheckConstants {
    fn plan_binary_op(&self, expr: RawBinaryExpr, _: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        Ok(checked_constant(&expr).map_or(PlannerResult::Original(expr), PlannerResult::Planned))
    }
}

fn checked_constant(RawBinaryExpr { op, left, right }: &RawBinaryExpr) -> Option<Expr> {
    let operator = match op {
        BinaryOperator::Plus => Operator::Plus,
        BinaryOperator::Minus => Operator::Minus,
        BinaryOperator::Multiply => Operator::Multiply,
        BinaryOperator::PGBitwiseShiftLeft => Operator::BitwiseShiftLeft,
        _ => return None,
    };
    if !is_small_constant(right, MAX_NESTED_CALLS) || !is_small_constant(left, MAX_NESTED_CALLS) {
        return None;
    }
    let schema = DFSchema::empty();
    let left_type = left.get_type(&schema).ok()?;
    let right_type = right.get_type(&schema).ok()?;
    let (common, _) = BinaryTypeCoercer::new(&left_type, &operator, &right_type).get_input_types().ok()?;
    if ![&left_type, &right_type, &common].into_iter().all(DataType::is_integer) {
        return None;
    }
    let coerced = |operand: &Expr| operand.clone().cast_to(&common, &schema).ok();
    let checked = check_operator(binary_expr(coerced(left)?, operator, coerced(right)?), &schema);
    checked.transformed.then_some(checked.data)
}

/// Returns whether an expression is arithmetic on literals, nested at most `levels` deep.
fn is_small_constant(expr: &Expr, levels: usize) -> bool {
    let is_operand = |operand: &Expr| levels > 0 && is_small_constant(operand, levels - 1);
    match expr {
        Expr::Literal(..) => true,
        Expr::Cast(cast) => is_operand(&cast.expr),
        Expr::Negative(operand) => is_operand(operand),
        Expr::BinaryExpr(binary) => is_operand(&binary.right) && is_operand(&binary.left),
        Expr::ScalarFunction(call) => is_call(expr) && call.args.iter().all(is_operand),
        _ => false,
    }
}

fn is_operator(expr: &Expr) -> bool {
    matches!(expr, Expr::Negative(_)) || matches!(expr, Expr::BinaryExpr(binary) if Operation::of_operator(binary.op).is_some())
}

pub(super) fn is_call(expr: &Expr) -> bool {
    matches!(expr, Expr::ScalarFunction(call) if Operation::of_function(&call.func).is_some())
}

fn check_operators(expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    expr.transform_up_dyn(|expr| Ok(check_operator(expr, schema)))
}

fn check_operator(expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    if let Expr::BinaryExpr(binary) = &expr
        && let Some(rounded) = rounded_division(binary, schema)
    {
        return Transformed::yes(rounded);
    }
    match expr {
        // Replace every negation, even one that cannot overflow. `DataFusion` simplifies negation as if it were a bitwise NOT,
        // and turns `-(a & b)` into `-a | -b`.
        Expr::Negative(operand) if operand.get_type(schema).is_ok_and(|data_type| data_type.is_signed_integer()) => {
            Transformed::yes(Operation::Negate.call(vec![*operand]))
        }
        Expr::BinaryExpr(binary) => match (Operation::of_operator(binary.op), Values::of_binary(&binary, schema, MAX_DEPTH)) {
            (Some(operation), Some(Values { bounds: None, .. })) => {
                Transformed::yes(call(operation, *binary.left, *binary.right))
            }
            _ => Transformed::no(Expr::BinaryExpr(binary)),
        },
        other => Transformed::no(other),
    }
}

fn call(operation: Operation, mut left: Expr, right: Expr) -> Expr {
    fn first_operand(expr: &Expr, operation: Operation) -> Option<&Expr> {
        let Expr::ScalarFunction(call) = expr else { return None };
        call.args.first().filter(|_| Operation::of_function(&call.func) == Some(operation))
    }
    let is_deep = std::iter::successors(Some(&left), |expr| first_operand(expr, operation)).nth(MAX_NESTED_CALLS).is_some();
    if is_deep && let Expr::ScalarFunction(last) = &mut left {
        last.args.push(right);
        return left;
    }
    operation.call(vec![left, right])
}

/// The type of an expression, and the bounds of its values that follow from types and literals.
struct Values {
    data_type: DataType,
    bounds: Option<Bounds>,
}

impl Values {
    /// Returns the type and bounds of an expression, or `None` unless it is an integer or a decimal.
    fn of(expr: &Expr, schema: &DFSchema, depth: usize) -> Option<Self> {
        let known = match expr {
            Expr::Literal(value, _) => Some(Self { data_type: value.data_type(), bounds: Bounds::of_value(value) }),
            Expr::Cast(cast) if depth > 0 => {
                let data_type = cast.field.data_type().clone();
                let bounds = Self::of(&cast.expr, schema, depth - 1).and_then(|operand| operand.bounds?.cast(&data_type));
                Some(Self { data_type, bounds })
            }
            Expr::BinaryExpr(binary) if depth > 0 => Self::of_binary(binary, schema, depth - 1),
            // Integer operands have their result's type, which `DataFusion` would find by printing each operand of a long chain.
            Expr::ScalarFunction(call) if depth > 0 && is_call(expr) => {
                let last = Self::of(call.args.last()?, schema, depth - 1).filter(|last| last.data_type.is_integer());
                last.map(|last| Self { bounds: None, ..last })
            }
            _ => None,
        };
        let Self { data_type, bounds } = known.or_else(|| Some(Self { data_type: expr.get_type(schema).ok()?, bounds: None }))?;
        let bounds = bounds.or_else(|| Bounds::of_type(&data_type));
        (data_type.is_integer() || data_type.is_decimal()).then_some(Self { data_type, bounds })
    }

    /// Returns the type and the value range of a binary expression. The range is `None` if evaluating the expression may fail.
    ///
    /// Returns `None` if no [`Operation`] supports the operator and its operand types.
    fn of_binary(binary: &BinaryExpr, schema: &DFSchema, depth: usize) -> Option<Self> {
        let operation = Operation::of_operator(binary.op)?;
        // Chains nest to the left, so examine the right operand first: it rejects an unsupported type more cheaply.
        let right = Self::of(&binary.right, schema, depth)?;
        let left = Self::of(&binary.left, schema, depth)?;
        let data_type = operation.result_type(&left.data_type, &right.data_type)?;
        let bounds = left.bounds.zip(right.bounds).and_then(|(left, right)| operation.bounds(left, right, &data_type));
        Some(Self { data_type, bounds })
    }
}
