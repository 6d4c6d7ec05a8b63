//! The values of a column or an expression in the rows of one batch.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, UInt32Array, new_null_array};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::{cast, concat, take};
use arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result};
use flightcache_piece::{Integers, Offsets, is_integer_like, vectorized};

/// One of the unsigned integer types that [`Offsets`] can hold.
pub(crate) trait Offset: Copy {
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
pub(crate) use with_offsets;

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
                let bytes: Vec<u8> = bits.iter().map(u8::from).collect();
                with_offsets!(&self.codes.offsets, codes => spread(codes, &bytes))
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

/// Builds an array of the integer-like `data_type` from `i64` values.
pub(crate) fn array_of(values: impl Iterator<Item = i64>, nulls: Option<NullBuffer>, data_type: &DataType) -> Result<ArrayRef> {
    let offsets = Offsets::U64(values.map(|value| value.wrapping_sub(i64::MIN) as u64).collect());
    Integers { base: i64::MIN, max: i64::MAX, offsets, nulls }.to_array(data_type).map_err(external)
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

pub(crate) fn gather<T: Copy, I: Offset>(values: &[T], indices: &[I]) -> Vec<T> {
    indices.iter().map(|index| values[index.index()]).collect()
}

fn spread<I: Offset>(codes: &[I], bytes: &[u8]) -> BooleanBuffer {
    let mut words = vec![0_u64; codes.len().div_ceil(64)];
    vectorized(
        #[inline(always)]
        || {
            for (word, codes) in words.iter_mut().zip(codes.chunks(64)) {
                let mut flags = [0_u8; 64];
                for (flag, code) in flags.iter_mut().zip(codes) {
                    *flag = bytes[code.index()];
                }
                // The multiplication collects the lowest bit of each of the eight bytes into the top byte of the product.
                for (at, eight) in flags.as_chunks::<8>().0.iter().enumerate() {
                    *word |= (u64::from_le_bytes(*eight).wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * at);
                }
            }
        },
    );
    BooleanBuffer::new(words.into(), 0, codes.len())
}
