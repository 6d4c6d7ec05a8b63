//! Arrays in Vortex's encodings: bit-packing, frame of reference, dictionaries, run ends, ALP, FSST.
//!
//! A flat array consists of one buffer, whose bytes are the same in memory, on disk and on the wire, and a Vortex array that
//! reads this buffer in place. Lists and maps consist of several flat arrays (`nested.rs`).

mod compress;
mod noise;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, UInt16Array};
use arrow::buffer::{BooleanBuffer, Buffer};
use arrow::datatypes::{DataType, Field};
use flightcache_proto::Result;
use flightcache_size::copied_bytes;
use vortex_array::IntoArray as _;
use vortex_array::arrays::{Dict, DictArray};
use vortex_array::serde::SerializedArray;
use vortex_arrow::ArrowSessionExt as _;
use vortex_buffer::{Alignment, ByteBuffer, ByteBufferMut};

use self::compress::{compress, serialize};
use self::noise::is_noise;
use crate::assembly::Assembly;
use crate::decoder::{DecodedValues, Decoder};
use crate::error::failed;
use crate::nested::{Nested, has_items};
use crate::rows::Rows;
use crate::session::{READ_CONTEXT, SESSION};

/// Minimum size in bytes of an array that is encoded. For smaller arrays, the overhead of opening the encoding cancels the
/// saving.
const MIN_BYTES: usize = 4 << 10;
/// Approximate bytes of memory that an opened array takes in addition to its buffer.
const OVERHEAD_BYTES: usize = 1 << 10;
/// An encoding is used only if it saves at least `1 / MIN_SAVED_SHARE` of the array's size. Otherwise the plain Arrow array is
/// cached, which needs no decoding.
const MIN_SAVED_SHARE: usize = 8;
/// Sizes, in rows, of the sample that decides whether floats are worth encoding. The largest size that is at most a quarter of
/// the array is used.
const SAMPLE_ROWS: [usize; 2] = [4 << 10, 1 << 10];
/// Alignment of encoded buffers, in bytes.
const ALIGNMENT: usize = 64;

/// An operator that compares each row's value, on the left, with another value, on the right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Comparison {
    /// The row's value equals the other value.
    Eq,
    /// The row's value differs from the other value.
    NotEq,
    /// The row's value is less than the other value.
    Lt,
    /// The row's value is less than or equal to the other value.
    LtEq,
    /// The row's value is greater than the other value.
    Gt,
    /// The row's value is greater than or equal to the other value.
    GtEq,
    /// The row's value matches a `LIKE` pattern. This operator applies only to strings.
    Like,
    /// The row's value does not match a `LIKE` pattern.
    NotLike,
}

/// Rows of one column in a compressed encoding, which can be read and filtered in place.
#[derive(Clone)]
pub struct EncodedArray {
    body: Body,
    plain_bytes: usize,
}

#[derive(Clone)]
enum Body {
    /// A decoder, and the buffer that it reads.
    Flat(Arc<Decoder>, ByteBuffer),
    Nested(Arc<Nested>),
}

impl std::fmt::Debug for EncodedArray {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.body {
            Body::Flat(decoder, bytes) => write!(f, "{} rows in {} bytes as {decoder}", self.rows(), bytes.len()),
            Body::Nested(nested) => nested.fmt(f),
        }
    }
}

impl From<Nested> for EncodedArray {
    fn from(nested: Nested) -> Self {
        Self { plain_bytes: nested.plain_bytes(), body: Body::Nested(Arc::new(nested)) }
    }
}

impl EncodedArray {
    /// Encodes an array. Returns `None` if the array cannot be encoded, or if the encoding saves less than an eighth of its size.
    ///
    /// This function is CPU-bound, and encodes about 0.5 GB/s.
    pub fn encode(array: &ArrayRef) -> Option<Self> {
        let plain_bytes = copied_bytes(array);
        let is_list = has_items(array.data_type());
        if !(is_list || is_encodable(array.data_type())) || plain_bytes < MIN_BYTES {
            return None;
        }
        let max_bytes = plain_bytes - plain_bytes / MIN_SAVED_SHARE - OVERHEAD_BYTES;
        if is_list {
            // The Parquet reader accepts lists that Arrow's checks refuse, such as maps with NULL keys. Those stay as they are.
            let is_readable = |lists: &Self| lists.read(0..array.len(), None, array.data_type()).is_ok();
            return Nested::encode(array).map(Self::from).filter(|lists| lists.weight_bytes() < max_bytes && is_readable(lists));
        }
        // Floats seldom compress, and an attempt is costly because it hashes every value. So compress a sample first, and give
        // up if the sample does not shrink enough.
        if let Some(rows) = SAMPLE_ROWS.into_iter().find(|rows| array.data_type().is_floating() && array.len() >= 4 * rows) {
            let sample = array.slice(array.len() / 2, rows);
            if is_noise(&sample) {
                return None;
            }
            let bytes = copied_bytes(&sample);
            compress(&sample, bytes - bytes / (2 * MIN_SAVED_SHARE))?;
        }
        Self::open(joined(&compress(array, max_bytes)?), array.len(), array.data_type(), plain_bytes).ok()
    }

    /// Creates an array from codes and an encoded dictionary. The codes are not compressed.
    pub(crate) fn of_codes(codes: UInt16Array, values: &Decoder, plain_bytes: usize) -> Result<Self> {
        let codes = SESSION.arrow().from_arrow_array(Arc::new(codes) as ArrayRef, true).map_err(|e| failed(&e))?;
        let array = DictArray::try_new(codes, values.array.clone()).map_err(|e| failed(&e))?.into_array();
        let parts = serialize(&array).ok_or_else(|| failed(&"a dictionary cannot be serialized"))?;
        Self::open(joined(&parts), array.len(), &values.data_type, plain_bytes)
    }

    /// Opens the stored bytes of an encoded array of `rows` rows, which take `plain_bytes` as Arrow.
    ///
    /// The bytes must be exactly those that were written. A caller that receives them from outside the process must verify them.
    pub fn from_bytes(bytes: Buffer, rows: usize, data_type: &DataType, plain_bytes: usize) -> Result<Self> {
        if data_type.is_nested() {
            return Nested::from_bytes(&bytes, rows, data_type).map(Self::from);
        }
        let bytes = ByteBuffer::from_arrow_buffer(bytes, Alignment::none()).aligned(Alignment::new(ALIGNMENT));
        Self::open(bytes, rows, data_type, plain_bytes)
    }

    /// Returns a copy of the array in a buffer of its own.
    pub(crate) fn to_own_memory(&self) -> Result<Self> {
        match &self.body {
            Body::Flat(decoder, bytes) => {
                Self::open(joined(std::slice::from_ref(bytes)), self.rows(), &decoder.data_type, self.plain_bytes)
            }
            Body::Nested(nested) => nested.to_own_memory().map(Self::from),
        }
    }

    fn open(bytes: ByteBuffer, rows: usize, data_type: &DataType, plain_bytes: usize) -> Result<Self> {
        let dtype = SESSION.arrow().from_arrow_field(&Field::new("", data_type.clone(), true)).map_err(|e| failed(&e))?;
        let array = SerializedArray::try_from(bytes.clone()).map_err(|e| failed(&e))?;
        let array = array.decode(&dtype, rows, &READ_CONTEXT, &SESSION).map_err(|e| failed(&e))?;
        Ok(Self { body: Body::Flat(Arc::new(Decoder::new(array, data_type)), bytes), plain_bytes })
    }

    pub(crate) fn decoder(&self) -> Option<&Decoder> {
        if let Body::Flat(decoder, _) = &self.body { Some(decoder) } else { None }
    }

    pub(crate) fn nested(&self) -> Option<&Nested> {
        if let Body::Nested(nested) = &self.body { Some(nested) } else { None }
    }

    /// Returns the encoded bytes. Those of a flat array are not copied. Fails for lists whose items Arrow IPC cannot write.
    pub(crate) fn try_bytes(&self) -> Result<Buffer> {
        match &self.body {
            Body::Flat(_, bytes) => Ok(bytes.clone().into_arrow_buffer()),
            Body::Nested(nested) => nested.to_bytes(),
        }
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        match &self.body {
            Body::Flat(decoder, _) => decoder.rows(),
            Body::Nested(nested) => nested.rows,
        }
    }

    /// Returns the bytes of memory that the array occupies.
    pub fn weight_bytes(&self) -> usize {
        match &self.body {
            Body::Flat(decoder, bytes) => bytes.len() + decoder.weight_bytes() + OVERHEAD_BYTES,
            Body::Nested(nested) => nested.weight_bytes(),
        }
    }

    /// Returns the approximate size in bytes that the rows have as Arrow.
    pub fn plain_bytes(&self) -> usize {
        self.plain_bytes
    }

    /// Returns whether the array is dictionary-encoded, and can therefore be read as a dictionary.
    pub fn is_dictionary(&self) -> bool {
        self.decoder().is_some_and(|decoder| decoder.array.is::<Dict>())
    }

    /// Returns the rows in `rows` for which `mask` is true, as an array. The first bit of `mask` stands for `rows.start`.
    pub fn read(&self, rows: Range<usize>, mask: Option<&BooleanBuffer>, data_type: &DataType) -> Result<ArrayRef> {
        self.decode(&Rows::new(rows, mask), data_type)
    }

    fn decode(&self, rows: &Rows, data_type: &DataType) -> Result<ArrayRef> {
        let mut assembly = Assembly::new(data_type, rows.len());
        self.append(rows, &mut DecodedValues::default(), &mut assembly)?;
        assembly.finish()
    }

    pub(crate) fn append(&self, rows: &Rows, decoded: &mut DecodedValues, assembly: &mut Assembly<'_>) -> Result<()> {
        match &self.body {
            Body::Flat(decoder, _) => decoder.append(rows, decoded, assembly),
            Body::Nested(nested) => assembly.push(nested.read(rows, decoded, assembly.data_type())?),
        }
    }
}

/// Copies buffers into one aligned buffer.
fn joined(parts: &[ByteBuffer]) -> ByteBuffer {
    let mut bytes = ByteBufferMut::with_capacity_aligned(parts.iter().map(ByteBuffer::len).sum(), Alignment::new(ALIGNMENT));
    for part in parts {
        bytes.extend_from_slice(part);
    }
    bytes.freeze()
}

/// Returns whether values of this type survive encoding and decoding unchanged. A test checks the round trip of each listed type.
fn is_encodable(data_type: &DataType) -> bool {
    use DataType::{
        Binary, BinaryView, Boolean, Date32, Date64, Decimal128, Float32, Float64, Int8, Int16, Int32, Int64, LargeBinary,
        LargeUtf8, Time32, Time64, Timestamp, UInt8, UInt16, UInt32, UInt64, Utf8, Utf8View,
    };
    matches!(
        data_type,
        Boolean
            | Int8
            | Int16
            | Int32
            | Int64
            | UInt8
            | UInt16
            | UInt32
            | UInt64
            | Float32
            | Float64
            | Decimal128(..)
            | Date32
            | Date64
            | Time32(_)
            | Time64(_)
            | Timestamp(..)
            | Utf8
            | LargeUtf8
            | Utf8View
            | Binary
            | LargeBinary
            | BinaryView
    )
}

#[cfg(test)]
mod tests;
