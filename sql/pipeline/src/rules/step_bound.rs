//! Limits the CPU time of `levenshtein`, which cannot be interrupted by the check that runs on each memory allocation.
//!
//! That check can stop a call only when it allocates. `levenshtein` compares each character of one value with each character of
//! another without allocating, which takes most of an hour for two values of 1 MB. The function therefore processes its rows in
//! slices, and rejects any row that needs too many steps.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _};
use arrow::compute::kernels::length::length;
use arrow::compute::{cast, concat};
use arrow::datatypes::{DataType, Int64Type};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, resources_err};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature};
use flightcache_frontend::error::{Because as _, Cause};

/// Maximum number of byte pairs compared for one row. `SLICE_STEPS` is the corresponding budget for a slice of several rows.
const MAX_ROW_STEPS: i64 = 1 << 29;
const SLICE_STEPS: i64 = 1 << 24;

/// Rewrites calls of `levenshtein` to a version of the same name that limits its CPU time.
#[derive(Debug)]
pub struct StepBound;

impl StepBound {
    /// Returns the bounded version of `levenshtein`, as a rewritten plan uses it. Any other function is returned unchanged.
    pub fn function(function: &Arc<ScalarUDF>) -> Arc<ScalarUDF> {
        if !is_unbounded(function) {
            return Arc::clone(function);
        }
        Arc::new(ScalarUDF::new_from_impl(Sliced(Arc::clone(function))))
    }
}

fn is_unbounded(function: &ScalarUDF) -> bool {
    function.name() == "levenshtein" && function.inner().downcast_ref::<Sliced>().is_none()
}

impl FunctionRewrite for StepBound {
    fn name(&self) -> &'static str {
        "bound_steps"
    }

    fn rewrite(&self, expr: Expr, _: &DFSchema, _: &ConfigOptions) -> Result<Transformed<Expr>> {
        Ok(match expr {
            Expr::ScalarFunction(ScalarFunction { func, args }) if is_unbounded(&func) => {
                Transformed::yes(Expr::ScalarFunction(ScalarFunction { func: Self::function(&func), args }))
            }
            other => Transformed::no(other),
        })
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Sliced(Arc<ScalarUDF>);

impl ScalarUDFImpl for Sliced {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(types)
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let arrays = ColumnarValue::values_to_arrays(&call.args)?;
        let mut steps = vec![1_i64; arrays.first().map_or(0, Array::len)];
        for array in &arrays {
            let lengths = cast(&length(array)?, &DataType::Int64)?;
            for (steps, bytes) in steps.iter_mut().zip(lengths.as_primitive::<Int64Type>()) {
                *steps = steps.saturating_mul(bytes.unwrap_or(0));
            }
        }
        if let Some(steps) = steps.iter().find(|&&steps| steps > MAX_ROW_STEPS) {
            return resources_err!("{} would take {steps} steps for one row; at most {MAX_ROW_STEPS} are taken", self.name())
                .because(Cause::StatementLimit);
        }
        if steps.iter().sum::<i64>() <= SLICE_STEPS {
            return self.0.inner().invoke_with_args(call);
        }
        let mut slices: Vec<ArrayRef> = Vec::new();
        let mut start = 0;
        while start < steps.len() {
            flightcache_guard::checkpoint();
            let mut sum = 0;
            let fits = |row_steps: &&i64| {
                sum += **row_steps;
                sum <= SLICE_STEPS
            };
            let rows = steps[start..].iter().take_while(fits).count().max(1);
            let args = arrays.iter().map(|array| ColumnarValue::Array(array.slice(start, rows))).collect();
            let slice = self.0.inner().invoke_with_args(ScalarFunctionArgs { args, number_rows: rows, ..call.clone() })?;
            slices.push(slice.into_array(rows)?);
            start += rows;
        }
        let distances = concat(&slices.iter().map(AsRef::as_ref).collect::<Vec<_>>())?;
        if call.args.iter().all(|argument| matches!(argument, ColumnarValue::Scalar(_))) {
            return ScalarValue::try_from_array(&distances, 0).map(ColumnarValue::Scalar);
        }
        Ok(ColumnarValue::Array(distances))
    }
}
