//! The functions that describe a row's file, and the columns that hold their results.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::common::tree_node::TreeNode as _;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};

pub(crate) const PATH_COLUMN: &str = "__flightcache_file_path";
/// Name of the column that holds each row's index in its file. A scan must request it as its last column. The index counts
/// deleted rows too.
pub const ROW_INDEX_COLUMN: &str = "__flightcache_row_index";
/// The functions that only a scan can compute, each with the name of its column.
pub const FILE_FUNCTIONS: [(&str, &str); 2] = [("input_file_name", PATH_COLUMN), ("file_row_index", ROW_INDEX_COLUMN)];

pub fn row_index_field() -> Field {
    Field::new(ROW_INDEX_COLUMN, DataType::Int64, true)
}

pub(crate) fn calls_file_function(expr: &Arc<dyn PhysicalExpr>) -> bool {
    let is_file_function = |call: &ScalarFunctionExpr| FILE_FUNCTIONS.iter().any(|(function, _)| *function == call.name());
    expr.exists(|part| Ok(part.downcast_ref().is_some_and(is_file_function))).unwrap_or(true)
}
