//! Converts a statement's result to the schema that was reported to the client before execution.
//!
//! An execution may have different columns or types than its description, because it opens other files or a table or view has
//! changed. Every protocol then matches columns by name, and converts values only if that is lossless.

use std::collections::{HashMap, VecDeque};

use arrow::array::ArrayRef;
use arrow::compute::cast;
use arrow::datatypes::DataType;

/// Returns the position in `actual` of each name in `described`, or `None` for a name that is missing there.
///
/// Columns of the same name are matched in their order.
pub(crate) fn positions_by_name<'a>(
    described: impl IntoIterator<Item = &'a str>,
    actual: impl IntoIterator<Item = &'a str>,
) -> Vec<Option<usize>> {
    let mut unmatched: HashMap<&str, VecDeque<usize>> = HashMap::new();
    for (position, name) in actual.into_iter().enumerate() {
        unmatched.entry(name).or_default().push_back(position);
    }
    described.into_iter().map(|name| unmatched.get_mut(name)?.pop_front()).collect()
}

/// Casts an array, or returns `None` if that would change any of its values.
///
/// The caller must check that both types represent the same kind of value. For example, a cast from an integer to a date would
/// pass as lossless.
pub(crate) fn cast_exactly(array: &ArrayRef, data_type: &DataType) -> Option<ArrayRef> {
    let converted = cast(array, data_type).ok()?;
    (*cast(&converted, array.data_type()).ok()? == **array).then_some(converted)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{BinaryArray, Decimal128Array, Float64Array, Int64Array};

    use super::*;

    #[test]
    fn repeated_names_are_matched_in_order() {
        let positions = positions_by_name(["id", "tax", "id", "net", "id"], ["tax", "id", "Net", "id"]);
        assert_eq!(positions, [Some(1), Some(0), Some(3), None, None]);
    }

    #[test]
    fn a_cast_is_exact_only_if_it_keeps_every_value() {
        let floats = |value: f64| Arc::new(Float64Array::from(vec![Some(value), None])) as ArrayRef;
        let integers = |value: i64| Arc::new(Int64Array::from(vec![Some(value), None])) as ArrayRef;
        let cents =
            |value: i128| Arc::new(Decimal128Array::from(vec![value]).with_precision_and_scale(9, 2).unwrap()) as ArrayRef;
        let bytes = |value: &[u8]| Arc::new(BinaryArray::from(vec![value])) as ArrayRef;
        assert_eq!(&cast_exactly(&floats(7.0), &DataType::Int64).unwrap(), &integers(7));
        for (array, data_type, is_exact) in [
            (floats(7.5), DataType::Int64, false),
            (floats(f64::NAN), DataType::Int64, false),
            (floats(2_f64.powi(63)), DataType::Int64, false),
            (floats(0.5), DataType::Float32, true),
            (floats(0.1), DataType::Float32, false),
            (integers(250), DataType::Int32, true),
            (integers(1 << 31), DataType::Int32, false),
            (integers(1 << 53), DataType::Float64, true),
            (integers((1 << 53) + 1), DataType::Float64, false),
            (integers(i64::MAX), DataType::Float64, false),
            (cents(700), DataType::Int16, true),
            (cents(750), DataType::Int16, false),
            (bytes(b"abc"), DataType::Utf8, true),
            (bytes(b"\xff"), DataType::Utf8, false),
        ] {
            assert_eq!(cast_exactly(&array, &data_type).is_some(), is_exact, "{array:?} as {data_type}");
        }
    }
}
