//! Rows in the form that is cheapest to compute on.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _};
use arrow::buffer::NullBuffer;
use arrow::datatypes::DataType;
use flightcache_proto::Result;

use crate::assembly::{Assembly, Values};
use crate::error::failed;
use crate::keys::{Keys, bounds_of, is_integer_like};
use crate::lane::{Lane, each_lane};
use crate::offsets::Offsets;

/// Rows of a column, no further decoded than computing needs.
#[derive(Clone, Debug)]
pub enum Form {
    /// One value in all rows.
    Constant {
        /// One row, which may be NULL.
        value: ArrayRef,
        /// Rows.
        rows: usize,
    },
    /// A row is NULL if its code or its value is.
    Dictionary {
        /// Positions in `values`: the base is 0, and `max` is the last position.
        codes: Integers,
        /// May have values that no row uses, and equal ones. One reader returns the same `Arc` each time.
        values: ArrayRef,
    },
    /// Integer-like values.
    Integers(Integers),
    /// Runs of integer-like values. None is empty.
    Runs {
        /// The row behind each run.
        ends: Vec<u32>,
        /// The value of each run.
        values: Integers,
    },
    /// Floats, booleans, other strings, wide decimals and nested types.
    Arrow(ArrayRef),
}

/// [Keys](is_integer_like) as offsets from a base.
#[derive(Clone, Debug)]
pub struct Integers {
    /// No key is less, under NULLs neither.
    pub base: i64,
    /// No key is greater, under NULLs neither. So offsets can index a table.
    pub max: i64,
    /// Each row's key minus `base`.
    pub offsets: Offsets,
    /// The rows that are NULL.
    pub nulls: Option<NullBuffer>,
}

impl Form {
    /// The form of a decoded array: integers, a dictionary, or the array itself.
    pub fn of_array(array: ArrayRef) -> Self {
        if let Some(dictionary) = array.as_any_dictionary_opt() {
            let values = Arc::clone(dictionary.values());
            return match Keys::of(dictionary.keys()) {
                Some(keys) if !values.is_empty() => {
                    Self::Dictionary { codes: Integers::of_keys(keys, 0, values.len() as i64 - 1), values }
                }
                _ => Self::Arrow(array),
            };
        }
        Integers::of_array(&array).map_or(Self::Arrow(array), Self::Integers)
    }

    /// Rows.
    pub fn rows(&self) -> usize {
        match self {
            Self::Constant { rows, .. } => *rows,
            Self::Dictionary { codes: integers, .. } | Self::Integers(integers) => integers.len(),
            Self::Runs { ends, .. } => ends.last().map_or(0, |&end| end as usize),
            Self::Arrow(array) => array.len(),
        }
    }
}

impl Integers {
    /// The keys of an array, with exact bounds. `None` if it is not integer-like, or has a value beyond `i64`.
    pub fn of_array(array: &dyn Array) -> Option<Self> {
        let keys = Keys::of(array).filter(|keys| !keys.has_wide)?;
        let (base, max) = bounds_of(&keys.present()).unwrap_or((0, 0));
        Some(Self::of_keys(keys, base, max))
    }

    fn of_keys(keys: Keys, base: i64, max: i64) -> Self {
        fn fill<T: Lane>(keys: &Keys, base: i64, offsets: &mut Vec<T>) {
            offsets.extend(keys.values.iter().map(|key| T::truncate(key.wrapping_sub(base) as u64)));
            if let Some(nulls) = &keys.nulls {
                (!nulls.inner()).set_indices().for_each(|row| offsets[row] = T::default());
            }
        }
        let mut offsets = Offsets::for_span(max.abs_diff(base), keys.values.len());
        each_lane!(Offsets, &mut offsets, offsets => fill(&keys, base, offsets));
        Self { base, max, offsets, nulls: keys.nulls }
    }

    /// Rows.
    pub fn len(&self) -> usize {
        each_lane!(Offsets, &self.offsets, offsets => offsets.len())
    }

    /// Whether it has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// `max - base`: no offset is greater.
    pub fn span(&self) -> u64 {
        self.max.abs_diff(self.base)
    }

    /// The key of a row.
    #[inline]
    pub fn value(&self, row: usize) -> i64 {
        self.base.wrapping_add(each_lane!(Offsets, &self.offsets, offsets => offsets[row].widen()) as i64)
    }

    /// The keys of all rows.
    pub fn to_i64(&self) -> Vec<i64> {
        let base = self.base;
        each_lane!(Offsets, &self.offsets, offsets => offsets.iter().map(|offset| base.wrapping_add(offset.widen() as i64)).collect())
    }

    /// The rows as an array of an integer-like type, which holds their keys.
    pub fn to_array(&self, data_type: &DataType) -> Result<ArrayRef> {
        fn narrow<T: Lane>(keys: Vec<i64>, out: &mut Vec<T>) {
            out.extend(keys.into_iter().map(|key| T::truncate(key as u64)));
        }
        let mut assembly = Assembly::new(data_type, self.len());
        match is_integer_like(data_type).then(|| assembly.extend(self.len(), self.nulls.as_ref())) {
            Some(Values::Narrow(values)) => each_lane!(Offsets, values, values => narrow(self.to_i64(), values)),
            Some(Values::Wide(values)) => values.extend(self.to_i64().into_iter().map(i128::from)),
            _ => return Err(failed(&format_args!("integers are read as {data_type}"))),
        }
        assembly.finish()
    }
}
