//! The values of a column or an expression in the rows of one batch.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, UInt32Array, new_null_array};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::{cast, concat, take};
use arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result};
use flightcache_grouping::arrays::{Offset as _, gather, mask_of, with_offsets};
use flightcache_piece::{Integers, Offsets, is_integer_like};

/// The values of one batch, in their cheapest representation. The caller keeps track of the row count and the data type.
#[derive(Clone, Debug)]
pub(crate) enum Vector {
    /// A single-row array that holds the value of every row.
    Constant(ArrayRef),
    Dictionary(Dictionary),
    Integers(Arc<Integers>),
    Array(ArrayRef),
    /// A struct array in which some string fields were read as dictionaries, unlike in the declared type, and a vector for each
    /// field.
    Struct(ArrayRef, Arc<[Self]>),
}

/// Dictionary-encoded values: row `i` is `values[codes.offsets[i]]`. The codes have no NULLs, and their base is ignored.
///
/// Results are cached by the identity of `values`, and vectors with identical `codes` are evaluated together.
#[derive(Clone, Debug)]
pub(crate) struct Dictionary {
    pub(crate) codes: Arc<Integers>,
    pub(crate) values: ArrayRef,
}

impl Dictionary {
    /// Creates a dictionary from codes that may be NULL. If any code is NULL, the last element of `values` must be NULL.
    pub(crate) fn new(codes: Arc<Integers>, values: ArrayRef) -> Self {
        let Some(nulls) = nulls_of(&codes) else { return Self { codes, values } };
        let mut filled = indices(&codes.offsets);
        for row in (!nulls.inner()).set_indices() {
            filled[row] = values.len() as u32 - 1;
        }
        Self::of_codes(filled, values)
    }

    pub(crate) fn of_codes(codes: Vec<u32>, values: ArrayRef) -> Self {
        let codes = Integers { base: 0, max: values.len() as i64 - 1, offsets: Offsets::U32(codes), nulls: None };
        Self { codes: Arc::new(codes), values }
    }

    /// Expands `bits`, which has one bit per dictionary value, to one bit per row.
    fn spread(&self, bits: &BooleanBuffer) -> BooleanBuffer {
        let rows = self.codes.len();
        match bits.count_set_bits() {
            0 => BooleanBuffer::new_unset(rows),
            set if set == bits.len() => BooleanBuffer::new_set(rows),
            _ => {
                let flags: Vec<bool> = bits.iter().collect();
                with_offsets!(&self.codes.offsets, codes => mask_of(codes, codes, |code, _| flags[code.index()]))
            }
        }
    }

    fn nulls(&self) -> Option<NullBuffer> {
        let nulls = self.values.logical_nulls().filter(|nulls| nulls.null_count() > 0)?;
        Some(NullBuffer::new(self.spread(nulls.inner()))).filter(|nulls| nulls.null_count() > 0)
    }

    fn integers(&self) -> Option<Integers> {
        let values = Integers::of_array(&self.values)?;
        let offsets = with_offsets!(&self.codes.offsets, codes => match &values.offsets {
            Offsets::U8(values) => Offsets::U8(gather(values, codes)),
            Offsets::U16(values) => Offsets::U16(gather(values, codes)),
            Offsets::U32(values) => Offsets::U32(gather(values, codes)),
            Offsets::U64(values) => Offsets::U64(gather(values, codes)),
        });
        Some(Integers { base: values.base, max: values.max, offsets, nulls: self.nulls() })
    }
}

impl Vector {
    pub(crate) fn to_array(&self, rows: usize, data_type: &DataType) -> Result<ArrayRef> {
        Ok(match self {
            Self::Constant(value) => repeat(value, rows)?,
            Self::Dictionary(dictionary) if *data_type == DataType::Boolean => {
                Arc::new(BooleanArray::new(dictionary.spread(dictionary.values.as_boolean().values()), dictionary.nulls()))
            }
            Self::Dictionary(Dictionary { codes, values }) => take(values, &UInt32Array::from(indices(&codes.offsets)), None)?,
            Self::Integers(integers) => integers.to_array(data_type).map_err(external)?,
            Self::Array(array) => Arc::clone(array),
            Self::Struct(array, _) => cast(array, data_type)?,
        })
    }

    /// Returns the values at the indices `rows`, as an array.
    pub(crate) fn take(&self, rows: &UInt32Array, data_type: &DataType) -> Result<ArrayRef> {
        let picked = |integers: &Integers| {
            let offsets = match &integers.offsets {
                Offsets::U8(offsets) => Offsets::U8(gather(offsets, rows.values())),
                Offsets::U16(offsets) => Offsets::U16(gather(offsets, rows.values())),
                Offsets::U32(offsets) => Offsets::U32(gather(offsets, rows.values())),
                Offsets::U64(offsets) => Offsets::U64(gather(offsets, rows.values())),
            };
            let nulls = nulls_of(integers).map(|nulls| rows.values().iter().map(|&row| nulls.is_valid(row as usize)).collect());
            Arc::new(Integers { base: integers.base, max: integers.max, offsets, nulls })
        };
        match self {
            Self::Constant(value) => repeat(value, rows.len()),
            Self::Dictionary(Dictionary { codes, values }) => {
                Self::Dictionary(Dictionary { codes: picked(codes), values: Arc::clone(values) }).to_array(rows.len(), data_type)
            }
            Self::Integers(integers) => picked(integers).to_array(data_type).map_err(external),
            Self::Array(array) => Ok(take(array, rows, None)?),
            Self::Struct(array, _) => Ok(cast(&take(array, rows, None)?, data_type)?),
        }
    }

    /// Returns the values as narrow integers, or `None` if their type is not integer-like or a value needs more than 64 bits.
    pub(crate) fn to_integers(&self, rows: usize, data_type: &DataType) -> Option<Arc<Integers>> {
        match self {
            _ if !is_integer_like(data_type) => None,
            Self::Constant(value) => {
                let base = Integers::of_array(value)?.value(0);
                let nulls = self.nulls(rows);
                Some(Arc::new(Integers { base, max: base, offsets: Offsets::U8(vec![0; rows]), nulls }))
            }
            Self::Dictionary(dictionary) => dictionary.integers().map(Arc::new),
            Self::Integers(integers) => Some(Arc::clone(integers)),
            Self::Array(array) | Self::Struct(array, _) => Integers::of_array(array).map(Arc::new),
        }
    }

    /// Returns the null buffer, or `None` if no row is NULL.
    pub(crate) fn nulls(&self, rows: usize) -> Option<NullBuffer> {
        match self {
            Self::Constant(value) => (value.logical_null_count() > 0).then(|| NullBuffer::new_null(rows)),
            Self::Dictionary(dictionary) => dictionary.nulls(),
            Self::Integers(integers) => nulls_of(integers).cloned(),
            Self::Array(array) | Self::Struct(array, _) => array.logical_nulls().filter(|nulls| nulls.null_count() > 0),
        }
    }

    /// Returns a bitmap of the rows that are true. NULL and non-boolean values count as false.
    pub(crate) fn is_true(&self, rows: usize) -> BooleanBuffer {
        let of_array = |array: &ArrayRef| match array.as_boolean_opt() {
            Some(array) => array.nulls().map_or_else(|| array.values().clone(), |nulls| array.values() & nulls.inner()),
            None => BooleanBuffer::new_unset(array.len()),
        };
        match self {
            Self::Constant(value) if of_array(value).value(0) => BooleanBuffer::new_set(rows),
            Self::Constant(_) | Self::Integers(_) | Self::Struct(..) => BooleanBuffer::new_unset(rows),
            Self::Dictionary(dictionary) => dictionary.spread(&of_array(&dictionary.values)),
            Self::Array(array) => of_array(array),
        }
    }
}

/// Returns the null buffer of `integers`, or `None` if no row is NULL.
pub(crate) fn nulls_of(integers: &Integers) -> Option<&NullBuffer> {
    integers.nulls.as_ref().filter(|nulls| nulls.null_count() > 0)
}

pub(crate) fn with_null_appended(values: &ArrayRef) -> Result<ArrayRef> {
    Ok(concat(&[values.as_ref(), new_null_array(values.data_type(), 1).as_ref()])?)
}

pub(crate) fn repeat(value: &ArrayRef, rows: usize) -> Result<ArrayRef> {
    if rows == 1 { Ok(Arc::clone(value)) } else { Ok(take(value, &UInt32Array::from(vec![0; rows]), None)?) }
}

pub(crate) fn external(error: flightcache_proto::Error) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}

fn indices(offsets: &Offsets) -> Vec<u32> {
    with_offsets!(offsets, offsets => offsets.iter().map(|offset| offset.wide() as u32).collect())
}
