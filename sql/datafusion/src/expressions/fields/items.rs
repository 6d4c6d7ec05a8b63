//! The function that takes a field of each struct in a list. Only optimizer rules create calls of it.

use std::sync::{Arc, LazyLock};

use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, ScalarValue, internal_err, plan_err};
use datafusion::logical_expr::{
    ColumnarValue, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use flightcache_piece::{field_type, field_values};

use super::fields_within;

/// The name of [`field_of_items`].
pub const FIELD_OF_ITEMS: &str = "_field_of_items";

/// Returns the function that takes a field of each struct in a list.
///
/// For example, `_field_of_items([{x: 1, y: 2}, NULL], 'x')` is `[1, NULL]`. Nested lists keep their nesting.
pub fn field_of_items() -> Arc<ScalarUDF> {
    static FUNCTION: LazyLock<Arc<ScalarUDF>> =
        LazyLock::new(|| Arc::new(FieldOfItems(Signature::any(2, Volatility::Immutable)).into()));
    Arc::clone(&FUNCTION)
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct FieldOfItems(Signature);

fn position(list: &Field, name: Option<&ScalarValue>) -> Result<usize> {
    let name = name.and_then(|name| name.try_as_str().flatten());
    let found = fields_within(list).zip(name).and_then(|(fields, name)| fields.find(name));
    found.map_or_else(|| plan_err!("{FIELD_OF_ITEMS} takes a list of structs and the name of a field"), |(at, _)| Ok(at))
}

impl ScalarUDFImpl for FieldOfItems {
    fn name(&self) -> &str {
        FIELD_OF_ITEMS
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        internal_err!("the type of {FIELD_OF_ITEMS} depends on its literal")
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        let list = &call.arg_fields[0];
        let data_type = field_type(list.data_type(), &[position(list, call.scalar_arguments[1])?]);
        Ok(Arc::new(Field::new(FIELD_OF_ITEMS, data_type, list.is_nullable())))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let name = if let ColumnarValue::Scalar(name) = &call.args[1] { Some(name) } else { None };
        let at = position(&call.arg_fields[0], name)?;
        Ok(field_values(&call.args[0].to_array(call.number_rows)?, &[at])?.into())
    }
}
