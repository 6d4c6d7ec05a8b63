//! Represents expensive function calls as columns, so that a scan can cache their values.
//!
//! A call takes a text argument and constants. The text is a column, a field or another such call. So `payload ->> 'plan'` is the
//! column `payload |> [["json_extract_string","Utf8",[["Utf8","plan"]]]]`. Only the server's own SQL requests such columns.
//!
//! The innermost call may instead take a list or a map (`lists.rs`).

use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{DataType, Fields, Schema};
use datafusion::common::ScalarValue;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::physical_expr::expressions::{Column, Literal, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_proto::predicate::FIELDS_VERSION;

use super::lists::{constants_of, is_of_lists, without_widening};
use super::path::MAX_NAME_BYTES;
use super::{FieldPath, access_of, position};

/// The version of the predicate format that lets a scan request the results of function calls as columns. Only server nodes of
/// the same release use it, and it is never advertised to clients.
pub(crate) const CALLS_VERSION: u32 = FIELDS_VERSION + 1_000;

const MAX_REPLACEMENT_BYTES: usize = 16;
const SEPARATOR: &str = " |> ";
const TYPES: [DataType; 15] = {
    use DataType::{
        Boolean, Date32, Float32, Float64, Int8, Int16, Int32, Int64, LargeUtf8, UInt8, UInt16, UInt32, UInt64, Utf8, Utf8View,
    };
    [Utf8, Utf8View, LargeUtf8, Int64, Float64, Boolean, UInt64, Int32, Int16, Int8, UInt32, UInt16, UInt8, Float32, Date32]
};
/// Space-separated names of the functions whose calls can become columns.
///
/// Each function returns NULL for NULL, and fails only because of its constants, so it is safe to compute for rows that a
/// condition would skip.
const FUNCTIONS: &str = "_json_at _json_text_at json_array_length json_as_text json_exists json_extract json_extract_scalar \
    json_extract_string json_get_bool json_get_float json_get_int json_get_str json_type json_valid regexp_extract regexp_like \
    regexp_replace";

/// The serializable form of a function call: the function's name, its return type, and the type and text of each constant
/// argument. It becomes part of the name of the column that holds the call's results.
type Written = (String, String, Vec<(String, String)>);

/// A function to apply to a text, a list or a map, with its constant arguments. That value is the function's first argument, and
/// is not stored here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub function: String,
    pub returns: DataType,
    pub constants: Vec<ScalarValue>,
}

impl Call {
    /// Returns the encoded form of this call. Two encoded forms are equal only if the calls are equal.
    pub fn written(&self) -> Written {
        let constants = self.constants.iter().map(|value| (value.data_type().to_string(), value.to_string()));
        (self.function.clone(), self.returns.to_string(), constants.collect())
    }

    fn read((function, returns, constants): Written) -> Option<Self> {
        let data_type = |name: &str| TYPES.into_iter().find(|known| known.to_string() == name);
        let constant = |(of, text): (String, String)| ScalarValue::try_from_string(text, &data_type(&of)?).ok();
        let constants = constants.into_iter().map(constant).collect::<Option<_>>()?;
        Some(Self { function, returns: data_type(&returns)?, constants })
    }
}

/// Returns whether `calls` has at most one `regexp_replace`, with a short replacement. Each replacement may multiply the length
/// of a text.
fn grows_little(calls: &[Call]) -> bool {
    let mut replacements = calls.iter().filter(|call| call.function == "regexp_replace");
    let is_short = |call: &Call| call.constants.get(1).is_some_and(|with| with.to_string().len() <= MAX_REPLACEMENT_BYTES);
    replacements.next().is_none_or(is_short) && replacements.next().is_none()
}

fn is_costly(function: &str) -> bool {
    FUNCTIONS.split(' ').any(|known| known == function)
}

fn as_call(expr: &Arc<dyn PhysicalExpr>) -> Option<&ScalarFunctionExpr> {
    expr.downcast_ref::<ScalarFunctionExpr>().filter(|call| is_costly(call.name()) || is_of_lists(call.name()))
}

/// Returns whether an expression calls a function whose calls can become columns, with any arguments.
pub(crate) fn may_have_call(expr: &Arc<dyn PhysicalExpr>) -> bool {
    expr.exists(|part| Ok(as_call(part).is_some())).unwrap_or(false)
}

/// Returns whether an expression calls one of `FUNCTIONS`, with any arguments.
pub(crate) fn has_costly_call(expr: &Arc<dyn PhysicalExpr>) -> bool {
    expr.exists(|part| Ok(as_call(part).is_some_and(|call| is_costly(call.name())))).unwrap_or(false)
}

impl FieldPath {
    /// Parses the name of a computed column. It consists of the name of a text column or field, a separator, and the function
    /// calls to apply to the text, as JSON.
    pub(super) fn parse_calls(columns: &Fields, name: &str) -> Option<Self> {
        let (text, calls) = name.split_once(SEPARATOR).filter(|_| name.len() <= MAX_NAME_BYTES)?;
        let path = position(columns, text).map(Self::whole).or_else(|| Self::parse(columns, text))?;
        let calls: Vec<Written> = serde_json::from_str(calls).ok()?;
        let calls = calls.into_iter().map(Call::read).collect::<Option<Vec<_>>>()?;
        let (first, later) = calls.split_first()?;
        let input = path.field(columns, text);
        let takes_input =
            input.data_type().is_string() && is_costly(&first.function) || first.of_lists(input.data_type()).is_some();
        let is_valid = takes_input && !path.may_fail() && later.iter().all(|call| is_costly(&call.function));
        (is_valid && grows_little(&calls) && position(columns, name).is_none()).then_some(Self { calls, ..path })
    }

    /// Returns the path of the underlying text field, without the function calls that this path applies to it.
    #[must_use]
    pub fn without_calls(&self) -> Self {
        Self { calls: Vec::new(), ..self.clone() }
    }
}

/// Returns the name of the column that represents an expression, if the expression is an expensive call that cannot fail.
pub(crate) fn name_of_call(expr: &Arc<dyn PhysicalExpr>, columns: &Fields) -> Option<String> {
    let mut calls = Vec::new();
    let mut text = expr;
    while let Some(call) = as_call(text).filter(|_| access_of(text, columns).is_none()) {
        let (first, constants) = call.args().split_first()?;
        let constants = constants.iter().map(|constant| Some(constant.downcast_ref::<Literal>()?.value().clone()));
        let constants = constants_of(call.name(), constants.collect::<Option<_>>()?)?;
        let (first, constants) = without_widening(call.name(), first, &constants, columns).unwrap_or((first, constants));
        calls.push((text, Call { function: call.name().to_owned(), returns: call.return_type().clone(), constants }));
        text = first;
    }
    calls.first()?;
    calls.reverse();
    let (path, text_name) = if let Some(column) = text.downcast_ref::<Column>() {
        (FieldPath::whole(column.index()), columns.get(column.index())?.name().clone())
    } else {
        access_of(text, columns).and_then(|path| Some((path.clone(), path.name(columns)?)))?
    };
    let (exprs, calls): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
    let written = serde_json::to_string(&calls.iter().map(Call::written).collect::<Vec<_>>()).ok()?;
    let name = format!("{text_name}{SEPARATOR}{written}");
    let schema = Schema::new(columns.clone());
    // Do not turn the call into a column if its result has field metadata, such as the JSON extension type. The column would
    // lose that metadata.
    let is_plain = expr.return_field(&schema).ok()?.metadata().is_empty();
    let is_same = FieldPath::parse_calls(columns, &name) == Some(FieldPath { calls, ..path });
    (is_plain
        && is_same
        && exprs.into_iter().filter(|call| has_costly_call(call)).all(|call| accepts_constants(call, &schema).is_some()))
    .then_some(name)
}

/// Evaluates a call on a sample text, and returns `None` if that fails. A call with an invalid pattern or path stays in the plan,
/// where it fails only if a row reaches it.
fn accepts_constants(call: &Arc<dyn PhysicalExpr>, schema: &Schema) -> Option<()> {
    let mut arguments: Vec<_> = call.children().into_iter().cloned().collect();
    arguments[0] = lit(ScalarValue::from("{}").cast_to(&arguments[0].data_type(schema).ok()?).ok()?);
    let one_row = RecordBatchOptions::new().with_row_count(Some(1));
    let batch = RecordBatch::try_new_with_options(Arc::new(Schema::empty()), Vec::new(), &one_row).ok()?;
    Arc::clone(call).with_new_children(arguments).ok()?.evaluate(&batch).ok().map(drop)
}
