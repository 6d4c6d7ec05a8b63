//! Partly decoded representations of a column, such as constants, runs and dictionaries, which are cheaper to compute on than
//! plain arrays.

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

/// Rows of a column, decoded only as far as a computation needs.
#[derive(Clone, Debug)]
pub enum Form {
    /// All rows have the same value.
    Constant {
        /// The value as an array of one row, which may be NULL.
        value: ArrayRef,
        /// Number of rows.
        rows: usize,
    },
    /// Dictionary-encoded rows. A row is NULL if its code or its value is NULL.
    Dictionary {
        /// Each row's index into `values`. `codes.base` is 0, and `codes.max` is the last index of `values`.
        codes: Integers,
        /// The dictionary, which may have unused values and duplicates. A reader returns the same `Arc` for each read.
        values: ArrayRef,
    },
    /// Integer-like values.
    Integers(Integers),
    /// Runs of equal integer-like values. No run is empty.
    Runs {
        /// The exclusive end row of each run.
        ends: Vec<u32>,
        /// The value of each run.
        values: Integers,
    },
    /// A decoded array. This form holds floats, booleans, strings without a dictionary, wide decimals and nested types.
    Arrow(ArrayRef),
}

/// The values of an [integer-like](is_integer_like) column, such as integers, dates or decimals, stored as offsets from a base
/// value.
#[derive(Clone, Debug)]
pub struct Integers {
    /// A lower bound on all values, including the placeholders stored for NULL rows.
    pub base: i64,
    /// An upper bound on all values, including the placeholders stored for NULL rows. Every offset is therefore a valid index
    /// into a table of `max - base + 1` entries.
    pub max: i64,
    /// Each row's value minus `base`.
    pub offsets: Offsets,
    /// The validity bitmap, which marks the NULL rows.
    pub nulls: Option<NullBuffer>,
}

impl Form {
    /// Converts a decoded array to integers or a dictionary if possible, and otherwise wraps the array itself.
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

    /// Returns the number of rows.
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
    /// Returns the underlying integers of an array, with their exact minimum and maximum. Returns `None` if the array is not
    /// integer-like, or if a value does not fit in `i64`.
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

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        each_lane!(Offsets, &self.offsets, offsets => offsets.len())
    }

    /// Returns whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns `max - base`, which is an upper bound on the offsets.
    pub fn span(&self) -> u64 {
        self.max.abs_diff(self.base)
    }

    /// Returns the integer value of a row.
    #[inline]
    pub fn value(&self, row: usize) -> i64 {
        self.base.wrapping_add(each_lane!(Offsets, &self.offsets, offsets => offsets[row].widen_unsigned()) as i64)
    }

    /// Returns the integer values of all rows.
    pub fn to_i64(&self) -> Vec<i64> {
        let base = self.base;
        each_lane!(Offsets, &self.offsets, offsets => offsets.iter().map(|offset| base.wrapping_add(offset.widen_unsigned() as i64)).collect())
    }

    /// Returns the rows as an array of `data_type`, which must be an integer-like type that can hold all the values.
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
