//! `ASOF JOIN`, which matches each left row with the nearest right row. It is planned as one sort, without a join operator.
//!
//! For `trades ASOF JOIN quotes ON trades.s = quotes.s AND trades.t >= quotes.t`:
//!
//! 1. The rows of both sides are put into one union, with NULL for the columns of the other side.
//! 2. A window for each `s` orders them by `t`, so that the quotes that a trade may match come before it.
//! 3. Each trade takes the columns of the last quote before it. Then the quotes are removed.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, Result, ScalarValue, internal_err, plan_err};
use datafusion::functions_aggregate::first_last::last_value_udaf;
use datafusion::logical_expr::expr::{NullTreatment, WindowFunction};
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable as _, Join, JoinType, LogicalPlan, LogicalPlanBuilder, Operator, WindowFrame, cast, lit, when,
};

use super::{column, columns_of};
use crate::refuse;
use crate::walk::ExprWalks as _;

/// Names of helper columns in the union of both join inputs. `TIME` holds the operand of the inequality. `IS_RIGHT` is true in
/// rows of the right input, and NULL in rows of the left.
const TIME: &str = "asof_time";
const IS_RIGHT: &str = "asof_is_right";

/// Rewrites an `ASOF JOIN`, which `DataFusion` has planned as an ordinary join, into a window over the union of its inputs.
pub(super) fn asof(join: LogicalPlan) -> Result<LogicalPlan> {
    let LogicalPlan::Join(join) = join else { return internal_err!("ASOF JOIN was not planned as a join") };
    if !matches!(join.join_type, JoinType::Inner | JoinType::Left) {
        return refuse("an ASOF JOIN other than INNER or LEFT");
    }
    let Condition { keys, inequality, of_left, mut of_right } = Condition::new(&join)?;
    let Ok([time]) = <[Comparison; 1]>::try_from(inequality) else {
        return plan_err!("ASOF JOIN takes USING, or ON with exactly one >=, >, <= or < between its two sides");
    };
    // Right rows with a NULL key or time are removed, so that a left row with such a NULL finds no match.
    let compared = keys.iter().chain([&time]).filter(|compared| compared.op != Operator::IsNotDistinctFrom);
    of_right.extend(compared.map(|compared| compared.right.clone().is_not_null()));
    let left_time = match conjunction(of_left) {
        Some(condition) => when(condition, time.left).end()?,
        None => time.left,
    };

    let mut union = Sides::default();
    let mut windows = Vec::new();
    let mut output = Vec::new();
    let partition_by: Vec<Expr> = (keys.iter().enumerate())
        .map(|(at, key)| union.add(&format!("asof_key{at}"), key.left.clone(), key.right.clone()))
        .collect();
    let order_by = vec![
        union.add(TIME, left_time, time.right).sort(matches!(time.op, Operator::GtEq | Operator::Gt), true),
        union.add(IS_RIGHT, null(&DataType::Boolean)?, lit(true)).sort(true, matches!(time.op, Operator::Gt | Operator::Lt)),
    ];
    // The window function `last_value` would search the whole frame for each row. The aggregate reads each row once.
    let mut last = |name: &str| {
        let mut call = WindowFunction::new(last_value_udaf(), vec![column(name)]);
        call.params.partition_by.clone_from(&partition_by);
        call.params.order_by.clone_from(&order_by);
        call.params.window_frame = WindowFrame::new(Some(true));
        call.params.null_treatment = Some(NullTreatment::IgnoreNulls);
        let name = format!("{name}_last");
        windows.push(Expr::from(call).alias(&name));
        column(&name)
    };
    let is_matched = last(IS_RIGHT);
    for (at, value) in columns_of(&join.left).into_iter().enumerate() {
        let data_type = value.get_type(&join.schema)?;
        // Output the partition key itself, so that a filter on it can be pushed through the window to both inputs.
        let is_key = |key: &Comparison| key.left == value && key.right.get_type(&join.schema).is_ok_and(|of| of == data_type);
        output.push(match keys.iter().position(is_key) {
            Some(key) => partition_by[key].clone(),
            None => union.add(&format!("asof_left{at}"), value, null(&data_type)?),
        });
    }
    for (at, value) in columns_of(&join.right).into_iter().enumerate() {
        // Decode dictionary columns first. The window operator builds its result from individual scalars, which could overflow
        // the dictionary's key type.
        let value = match value.get_type(&join.schema)? {
            DataType::Dictionary(_, values) => cast(value, *values),
            _ => value,
        };
        let name = format!("asof_right{at}");
        let has_value = format!("asof_has{at}");
        union.add(&has_value, null(&DataType::Boolean)?, value.clone().is_not_null());
        union.add(&name, null(&value.get_type(&join.schema)?)?, value);
        output.push(when(last(&has_value), last(&name)).end()?);
    }

    let left = LogicalPlanBuilder::new_from_arc(Arc::clone(&join.left)).project(union.left)?;
    let right = LogicalPlanBuilder::new_from_arc(Arc::clone(&join.right));
    let right = right.filter(conjunction(of_right).unwrap_or(lit(true)))?.project(union.right)?;
    let mut is_kept = column(IS_RIGHT).is_null();
    if join.join_type == JoinType::Inner {
        is_kept = is_kept.and(is_matched.is_not_null());
    }
    let output =
        output.into_iter().zip(join.schema.columns()).map(|(value, name)| value.alias_qualified(name.relation, name.name));
    left.union(right.build()?)?.window(windows)?.filter(is_kept)?.project(output)?.build()
}

fn null(data_type: &DataType) -> Result<Expr> {
    ScalarValue::try_from(data_type).map(lit)
}

/// The projections of the left and right join inputs, which give both the same columns for a union.
#[derive(Default)]
struct Sides {
    left: Vec<Expr>,
    right: Vec<Expr>,
}

impl Sides {
    /// Adds a column that is computed as `left` in the left input and as `right` in the right input. Returns a reference to it.
    fn add(&mut self, name: &str, left: Expr, right: Expr) -> Expr {
        self.left.push(left.alias(name));
        self.right.push(right.alias(name));
        column(name)
    }
}

/// A comparison of an expression of the left side with one of the right side.
struct Comparison {
    left: Expr,
    op: Operator,
    right: Expr,
}

impl Comparison {
    fn new(left: &Expr, op: Operator, right: &Expr, schema: &DFSchema) -> Result<Self> {
        let left_type = left.get_type(schema)?;
        let right_type = right.get_type(schema)?;
        let Some(common) = comparison_coercion(&left_type, &right_type) else {
            return plan_err!("ASOF JOIN cannot compare {left} of type {left_type} with {right} of type {right_type}");
        };
        let comparable = |expr: &Expr, data_type: &DataType| match data_type {
            // A sort distinguishes -0.0 from 0.0. Adding zero turns both into 0.0.
            _ if common.is_floating() => cast(expr.clone(), common.clone()) + lit(0.0_f32),
            // Cast text explicitly. A union of both join inputs coerces other types as a comparison does, but would convert a
            // number to text instead of text to a number.
            text if text.is_string() && !common.is_string() => cast(expr.clone(), common.clone()),
            _ => expr.clone(),
        };
        Ok(Self { left: comparable(left, &left_type), op, right: comparable(right, &right_type) })
    }
}

/// The conjuncts of an `ASOF JOIN` condition, grouped by kind.
#[derive(Default)]
struct Condition {
    keys: Vec<Comparison>,
    inequality: Vec<Comparison>,
    /// The conjuncts that read only the left input. Those in `of_right` read only the right input.
    of_left: Vec<Expr>,
    of_right: Vec<Expr>,
}

impl Condition {
    fn new(join: &Join) -> Result<Self> {
        use Operator::{Eq, Gt, GtEq, IsNotDistinctFrom, Lt, LtEq};
        let is_of = |expr: &Expr, side: &LogicalPlan| expr.column_refs().iter().all(|column| side.schema().has_column(column));
        let is_subquery = |expr: &Expr| {
            matches!(expr, Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::Exists(_) | Expr::SetComparison(_))
        };
        let mut condition = Self::default();
        for term in join.filter.iter().flat_map(split_conjunction) {
            if term.exists_dyn(|expr| Ok(is_subquery(expr)))? {
                return refuse("a subquery in the condition of an ASOF JOIN");
            } else if is_of(term, &join.right) {
                condition.of_right.push(term.clone());
                continue;
            } else if is_of(term, &join.left) {
                condition.of_left.push(term.clone());
                continue;
            }
            let Expr::BinaryExpr(BinaryExpr { left, op: op @ (Eq | IsNotDistinctFrom | Gt | GtEq | Lt | LtEq), right }) = term
            else {
                return refuse(format_args!("the condition {term} in an ASOF JOIN"));
            };
            let comparison = if is_of(left, &join.left) && is_of(right, &join.right) {
                Comparison::new(left, *op, right, &join.schema)?
            } else if is_of(right, &join.left) && is_of(left, &join.right) {
                Comparison::new(right, op.swap().unwrap_or(*op), left, &join.schema)?
            } else {
                return refuse(format_args!("an operand with columns of both sides of an ASOF JOIN, as in {term},"));
            };
            if matches!(op, Eq | IsNotDistinctFrom) { &mut condition.keys } else { &mut condition.inequality }.push(comparison);
        }
        Ok(condition)
    }
}
