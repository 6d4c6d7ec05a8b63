//! Reads encoded integers, and builds arrays of integer-like types.

use std::sync::Arc;

use arrow::array::{ArrayRef, Decimal128Array, Float64Array, UInt64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result};
use flightcache_piece::{Integers, Offsets};

/// One of the unsigned integer types that [`Offsets`] can hold.
pub trait Offset: Copy {
    fn wide(self) -> u64;

    #[inline(always)]
    fn index(self) -> usize {
        self.wide() as usize
    }
}

impl<T: Copy + Into<u64>> Offset for T {
    #[inline(always)]
    fn wide(self) -> u64 {
        self.into()
    }
}

/// Compiles an expression once for each width of [`Offsets`].
#[macro_export]
macro_rules! with_offsets {
    ($offsets:expr, $slice:ident => $body:expr) => {
        match $offsets {
            flightcache_piece::Offsets::U8($slice) => $body,
            flightcache_piece::Offsets::U16($slice) => $body,
            flightcache_piece::Offsets::U32($slice) => $body,
            flightcache_piece::Offsets::U64($slice) => $body,
        }
    };
}

pub fn gather<T: Copy, I: Offset>(values: &[T], indices: &[I]) -> Vec<T> {
    indices.iter().map(|index| values[index.index()]).collect()
}

/// Builds an array of doubles, or of an integer-like `data_type`. Values that do not fit the type wrap around.
pub fn array_of<T: Into<i128>>(
    values: impl Iterator<Item = T>,
    nulls: Option<NullBuffer>,
    data_type: &DataType,
) -> Result<ArrayRef> {
    let values = values.map(T::into);
    Ok(match data_type {
        DataType::Decimal128(..) => Arc::new(Decimal128Array::new(values.collect(), nulls).with_data_type(data_type.clone())),
        DataType::UInt64 => Arc::new(UInt64Array::new(values.map(|value| value as u64).collect(), nulls)),
        DataType::Float64 => Arc::new(Float64Array::new(values.map(|value| value as f64).collect(), nulls)),
        _ => {
            let offsets = Offsets::U64(values.map(|value| (value as i64).wrapping_sub(i64::MIN) as u64).collect());
            let integers = Integers { base: i64::MIN, max: i64::MAX, offsets, nulls };
            integers.to_array(data_type).map_err(|error| DataFusionError::External(Box::new(error)))?
        }
    })
}
