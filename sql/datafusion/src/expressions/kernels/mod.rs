//! Faster kernels for `DataFusion`'s functions, casts and operators, with the same results.
//!
//! 1. Code that is about to evaluate an expression passes it through [`with_kernels`]. Planning is over by then, so no rule, codec
//!    or `EXPLAIN` sees a kernel.
//! 2. Each family in `FAMILIES` may choose a kernel for a call, from its name, its types and its constants.
//! 3. The kernel may decline any batch, which `DataFusion` then computes from the same operands. A kernel declines invalid input,
//!    so that errors stay `DataFusion`'s.
//!
//! A kernel holds no lock and keeps no rows between batches. It runs on the thread of its caller, within the caller's limits.

mod case;
mod casts;
pub mod digits;
#[cfg(test)]
mod harness;
mod lists;
mod numbers;
mod text;
mod times;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{DataType, Field, FieldRef, Schema};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::SessionStateDefaults;
use datafusion::functions_nested::min_max::array_min_udf;
use datafusion::logical_expr::{ColumnarValue, ScalarUDF};
use datafusion::physical_expr::expressions::{BinaryExpr, CaseExpr, CastExpr, Column, LikeExpr, Literal, TryCastExpr, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};

use super::amended::built_in;
use super::checked::Operation;

type Expr = Arc<dyn PhysicalExpr>;

/// Computes a call from its operands, at least one of which is an array. Returns `None` to decline the batch. The result must have
/// the call's type.
type Kernel = Arc<dyn Fn(&[ColumnarValue]) -> Option<ArrayRef> + Send + Sync>;

/// The functions that choose kernels. The first kernel that is chosen for a call is used.
const FAMILIES: &[fn(&Call<'_>) -> Option<Kernel>] =
    &[lists::choose, numbers::choose, text::choose, times::choose, casts::choose, case::choose];

/// Rewrites an expression to use the faster kernels wherever they apply. Returns the same `Arc` if none applies.
///
/// The result is only for evaluation, because code that inspects expressions does not recognise the rewritten calls.
pub fn with_kernels(expr: &Expr, schema: &Schema) -> Expr {
    let rewrite = |original: Expr| {
        Ok(match choose(&original, schema) {
            Some(kernel) => Transformed::yes(Arc::new(KernelExpr { original, kernel, has_failed: false.into() }) as Expr),
            None => Transformed::no(original),
        })
    };
    Arc::clone(expr).transform_up(rewrite).map_or_else(|_| Arc::clone(expr), |rewritten| rewritten.data)
}

/// Returns whether the outermost call of an expression has a faster kernel.
pub fn is_kernel(expr: &Expr) -> bool {
    expr.is::<KernelExpr>()
}

fn choose(expr: &Expr, schema: &Schema) -> Option<Kernel> {
    let function = expr.downcast_ref().map(ScalarFunctionExpr::fun);
    let name = match function {
        Some(function) => function.name(),
        None if expr.is::<CastExpr>() => "CAST",
        None if expr.is::<TryCastExpr>() => "TRY_CAST",
        None if expr.is::<CaseExpr>() => "CASE",
        None if expr.is::<LikeExpr>() => "LIKE",
        None if expr.is::<BinaryExpr>() => "OPERATOR",
        None => return None,
    };
    let call = Call { name, expr, schema };
    FAMILIES.iter().find_map(|choose| choose(&call)).filter(|_| function.is_none_or(is_built_in))
}

/// Returns whether a function is checked arithmetic or one of `DataFusion`'s, amended or not. A user's function may have the same
/// name.
fn is_built_in(function: &ScalarUDF) -> bool {
    static ALL: LazyLock<Vec<Arc<ScalarUDF>>> = LazyLock::new(|| {
        let list_min = ScalarUDF::clone(&array_min_udf()).with_aliases(["list_min"]);
        SessionStateDefaults::default_scalar_functions().into_iter().chain([Arc::new(list_min)]).collect()
    });
    Operation::of_function(function).is_some()
        || ALL.iter().any(|known| known.name() == function.name() && **known == *built_in(function))
}

/// An expression for which a family may choose a kernel.
struct Call<'a> {
    /// The main name of a function, or else `CAST`, `TRY_CAST`, `CASE`, `LIKE` or `OPERATOR`.
    name: &'a str,
    expr: &'a Expr,
    schema: &'a Schema,
}

impl Call<'_> {
    /// Returns the types of the operands. This visits their whole trees, so test the name first.
    fn types(&self) -> Option<Vec<DataType>> {
        self.expr.children().into_iter().map(|operand| operand.data_type(self.schema).ok()).collect()
    }

    fn return_type(&self) -> Option<DataType> {
        self.expr.data_type(self.schema).ok()
    }

    /// Returns the operand at index `at` if it is a literal.
    fn constant(&self, at: usize) -> Option<&ScalarValue> {
        self.expr.children().into_iter().nth(at)?.downcast_ref().map(Literal::value)
    }

    /// Returns the operand at index `at` if it is a literal of type `INTEGER` or `BIGINT`, other than NULL.
    fn integer(&self, at: usize) -> Option<i64> {
        match self.constant(at)? {
            ScalarValue::Int32(value) => value.map(i64::from),
            ScalarValue::Int64(value) => *value,
            _ => None,
        }
    }

    /// Returns the operand at index `at` if it is a string literal other than NULL.
    fn text(&self, at: usize) -> Option<&str> {
        self.constant(at)?.try_as_str()?
    }
}

/// Makes the kernel of a call whose first operand is an array, and whose other operands are literals.
fn unary(kernel: impl Fn(&ArrayRef) -> Option<ArrayRef> + Send + Sync + 'static) -> Kernel {
    Arc::new(move |operands| if let [ColumnarValue::Array(array), ..] = operands { kernel(array) } else { None })
}

struct KernelExpr {
    /// The expression that the kernel replaces. Its children are the kernel's operands.
    original: Expr,
    kernel: Kernel,
    /// Whether a branch of `CASE` has failed, possibly for rows that do not take it. `original` is evaluated from then on.
    has_failed: AtomicBool,
}

impl KernelExpr {
    fn operands(&self, batch: &RecordBatch) -> Result<Vec<ColumnarValue>> {
        self.children().into_iter().map(|operand| operand.evaluate(batch)).collect()
    }

    /// Evaluates the original expression on operands that are already computed. Computing them again would double the work at each
    /// level of nested calls.
    fn fall_back(&self, operands: Vec<ColumnarValue>, batch: &RecordBatch) -> Result<ColumnarValue> {
        let mut fields = Vec::new();
        let mut columns = Vec::new();
        let mut children = Vec::new();
        for operand in operands {
            children.push(match operand {
                ColumnarValue::Scalar(value) => lit(value),
                ColumnarValue::Array(array) => {
                    fields.push(Field::new("", array.data_type().clone(), true));
                    columns.push(array);
                    Arc::new(Column::new("", columns.len() - 1))
                }
            });
        }
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        let batch = RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), columns, &options)?;
        Arc::clone(&self.original).with_new_children(children)?.evaluate(&batch)
    }
}

impl PhysicalExpr for KernelExpr {
    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        if self.has_failed.load(Ordering::Relaxed) {
            return self.original.evaluate(batch);
        }
        let operands = match self.operands(batch) {
            Err(_) if self.original.is::<CaseExpr>() => {
                self.has_failed.store(true, Ordering::Relaxed);
                return self.original.evaluate(batch);
            }
            operands => operands?,
        };
        let has_array = operands.iter().any(|operand| matches!(operand, ColumnarValue::Array(_)));
        match has_array.then(|| (self.kernel)(&operands)).flatten() {
            Some(result) => Ok(result.into()),
            None => self.fall_back(operands, batch),
        }
    }

    fn data_type(&self, schema: &Schema) -> Result<DataType> {
        self.original.data_type(schema)
    }

    fn nullable(&self, schema: &Schema) -> Result<bool> {
        self.original.nullable(schema)
    }

    fn return_field(&self, schema: &Schema) -> Result<FieldRef> {
        self.original.return_field(schema)
    }

    fn children(&self) -> Vec<&Expr> {
        self.original.children()
    }

    /// Keeps the kernel, so the new operands must have the same types and literals. `CASE` calls this to renumber columns.
    fn with_new_children(self: Arc<Self>, children: Vec<Expr>) -> Result<Expr> {
        let original = Arc::clone(&self.original).with_new_children(children)?;
        Ok(Arc::new(Self { original, kernel: Arc::clone(&self.kernel), has_failed: false.into() }))
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.original.fmt_sql(f)
    }
}

// The expression determines the kernel, so comparing the expressions is enough.
flightcache_dialect::identified_by!(KernelExpr, |expr| &expr.original);

impl fmt::Debug for KernelExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KernelExpr").field(&self.original).finish()
    }
}

impl fmt::Display for KernelExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.original, f)
    }
}
