//! The values of integer-like arrays as `i64`.

use arrow::array::{Array, ArrayData, AsArray as _};
use arrow::buffer::{BooleanBuffer, NullBuffer, ScalarBuffer};
use arrow::compute::take;
use arrow::datatypes::{ArrowNativeType, DataType};

use crate::instructions::vectorized;

/// Returns whether values of the type are stored as integers, and sort like those integers. This holds for integers, dates,
/// times, timestamps, durations, and decimals of up to 128 bits. The stored integer is called the value's *key*.
pub fn is_integer_like(data_type: &DataType) -> bool {
    use DataType::{Date32, Date64, Decimal32, Decimal64, Decimal128, Duration, Time32, Time64, Timestamp};
    data_type.is_integer()
        || matches!(
            data_type,
            Date32
                | Date64
                | Time32(_)
                | Time64(_)
                | Timestamp(..)
                | Duration(_)
                | Decimal32(..)
                | Decimal64(..)
                | Decimal128(..)
        )
}

/// The underlying `i64` values (keys) of an array of integers, dates, times or decimals.
pub(crate) struct Keys {
    pub(crate) values: ScalarBuffer<i64>,
    /// Marks the rows that have no `i64` value: NULLs, and values that do not fit in `i64`.
    pub(crate) nulls: Option<NullBuffer>,
    /// Whether any value does not fit in `i64`.
    pub(crate) has_wide: bool,
}

impl Keys {
    /// Returns an array's underlying values as `i64`, or `None` unless the array is integer-like or a dictionary of
    /// integer-like values.
    pub(crate) fn of(array: &dyn Array) -> Option<Self> {
        if let Some(dictionary) = array.as_any_dictionary_opt().filter(|it| is_integer_like(it.values().data_type())) {
            return Self::of(&take(dictionary.values(), dictionary.keys(), None).ok()?);
        }
        if !is_integer_like(array.data_type()) {
            return None;
        }
        let data = array.to_data();
        let (values, fits) = match (array.data_type().primitive_width()?, array.data_type().is_unsigned_integer()) {
            (1, false) => (widened::<i8>(&data), None),
            (1, true) => (widened::<u8>(&data), None),
            (2, false) => (widened::<i16>(&data), None),
            (2, true) => (widened::<u16>(&data), None),
            (4, false) => (widened::<i32>(&data), None),
            (4, true) => (widened::<u32>(&data), None),
            (8, false) => (stored(&data), None),
            (8, true) => {
                let values = stored::<i64>(&data);
                let fits = BooleanBuffer::collect_bool(values.len(), |row| values[row] >= 0);
                (values, Some(fits))
            }
            _ => {
                let wide = stored::<i128>(&data);
                let fits = BooleanBuffer::collect_bool(wide.len(), |row| i64::try_from(wide[row]).is_ok());
                (wide.iter().map(|&value| value as i64).collect(), Some(fits))
            }
        };
        let nulls = NullBuffer::union(array.nulls(), fits.map(NullBuffer::new).as_ref()).filter(|nulls| nulls.null_count() > 0);
        let has_wide = nulls.as_ref().is_some_and(|nulls| nulls.null_count() > array.null_count());
        Some(Self { values, nulls, has_wide })
    }

    /// Returns the `i64` values, omitting NULLs and values that do not fit in `i64`.
    pub(crate) fn present(&self) -> ScalarBuffer<i64> {
        match &self.nulls {
            None => self.values.clone(),
            Some(nulls) => nulls.valid_indices().map(|row| self.values[row]).collect(),
        }
    }
}

/// Returns the minimum and maximum key, or `None` if `keys` is empty.
pub(crate) fn bounds_of(keys: &[i64]) -> Option<(i64, i64)> {
    let first = *keys.first()?;
    Some(vectorized(
        #[inline(always)]
        || {
            let mut bounds = (first, first);
            for &key in keys {
                bounds = (bounds.0.min(key), bounds.1.max(key));
            }
            bounds
        },
    ))
}

/// Returns the values of a fixed-width array, reinterpreted as `T`, which must have the same width.
pub(crate) fn stored<T: ArrowNativeType>(data: &ArrayData) -> ScalarBuffer<T> {
    ScalarBuffer::new(data.buffers()[0].clone(), data.offset(), data.len())
}

fn widened<T: ArrowNativeType + Into<i64>>(data: &ArrayData) -> ScalarBuffer<i64> {
    stored::<T>(data).iter().map(|&value| value.into()).collect()
}
