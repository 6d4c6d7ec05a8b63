//! Arrays in Vortex's encodings: bit-packing, frame of reference, dictionaries, run ends, ALP, FSST.
//!
//! An encoded array consists of one buffer, whose bytes are the same in memory, on disk and on the wire, and a Vortex array that
//! reads this buffer in place.

mod compress;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, UInt32Array};
use arrow::buffer::{BooleanBuffer, Buffer};
use arrow::datatypes::{DataType, Field};
use flightcache_proto::Result;
use flightcache_size::copied_bytes;
use vortex_array::arrays::Dict;
use vortex_array::serde::SerializedArray;
use vortex_arrow::ArrowSessionExt as _;
use vortex_buffer::{Alignment, ByteBuffer, ByteBufferMut};

use self::compress::compress;
use crate::decoder::Decoder;
use crate::error::failed;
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
    decoder: Arc<Decoder>,
    bytes: ByteBuffer,
    plain_bytes: usize,
}

impl std::fmt::Debug for EncodedArray {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} rows in {} bytes as {}", self.rows(), self.bytes.len(), self.decoder)
    }
}

impl EncodedArray {
    /// Encodes an array. Returns `None` if the array cannot be encoded, or if the encoding saves less than an eighth of its size.
    ///
    /// This function is CPU-bound, and encodes about 0.5 GB/s.
    pub fn encode(array: &ArrayRef) -> Option<Self> {
        let plain_bytes = copied_bytes(array);
        if !is_encodable(array.data_type()) || plain_bytes < MIN_BYTES {
            return None;
        }
        // Floats seldom compress, and an attempt is costly because it hashes every value. So compress a sample first, and give
        // up if the sample does not shrink enough.
        if let Some(rows) = SAMPLE_ROWS.into_iter().find(|rows| array.data_type().is_floating() && array.len() >= 4 * rows) {
            let sample = array.slice(array.len() / 2, rows);
            let bytes = copied_bytes(&sample);
            compress(&sample, bytes - bytes / (2 * MIN_SAVED_SHARE))?;
        }
        let (parts, len) = compress(array, plain_bytes - plain_bytes / MIN_SAVED_SHARE - OVERHEAD_BYTES)?;
        let mut bytes = ByteBufferMut::with_capacity_aligned(len, Alignment::new(ALIGNMENT));
        for part in &parts {
            bytes.extend_from_slice(part);
        }
        Self::open(bytes.freeze(), array.len(), array.data_type(), plain_bytes).ok()
    }

    /// Opens bytes that [`EncodedArray::bytes`] returned for an array of `rows` rows, which take `plain_bytes` as Arrow.
    ///
    /// The bytes must be exactly those that were written. A caller that receives them from outside the process must verify them.
    pub fn from_bytes(bytes: Buffer, rows: usize, data_type: &DataType, plain_bytes: usize) -> Result<Self> {
        let bytes = ByteBuffer::from_arrow_buffer(bytes, Alignment::none()).aligned(Alignment::new(ALIGNMENT));
        Self::open(bytes, rows, data_type, plain_bytes)
    }

    /// Returns a copy of the array in a buffer of its own.
    pub(crate) fn to_own_memory(&self) -> Result<Self> {
        let mut bytes = ByteBufferMut::with_capacity_aligned(self.bytes.len(), Alignment::new(ALIGNMENT));
        bytes.extend_from_slice(&self.bytes);
        Self::open(bytes.freeze(), self.rows(), &self.decoder.data_type, self.plain_bytes)
    }

    fn open(bytes: ByteBuffer, rows: usize, data_type: &DataType, plain_bytes: usize) -> Result<Self> {
        let dtype = SESSION.arrow().from_arrow_field(&Field::new("", data_type.clone(), true)).map_err(|e| failed(&e))?;
        let array = SerializedArray::try_from(bytes.clone()).map_err(|e| failed(&e))?;
        let array = array.decode(&dtype, rows, &READ_CONTEXT, &SESSION).map_err(|e| failed(&e))?;
        Ok(Self { decoder: Arc::new(Decoder::new(array, data_type)), bytes, plain_bytes })
    }

    pub(crate) fn decoder(&self) -> &Decoder {
        &self.decoder
    }

    /// Returns the encoded bytes, without copying them.
    pub fn bytes(&self) -> Buffer {
        self.bytes.clone().into_arrow_buffer()
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        self.decoder.rows()
    }

    /// Returns the bytes of memory that the array occupies.
    pub fn weight_bytes(&self) -> usize {
        self.bytes.len() + self.decoder.weight_bytes() + OVERHEAD_BYTES
    }

    /// Returns the approximate size in bytes that the rows have as Arrow.
    pub fn plain_bytes(&self) -> usize {
        self.plain_bytes
    }

    /// Returns whether the array is dictionary-encoded, and can therefore be read as a dictionary.
    pub fn is_dictionary(&self) -> bool {
        self.decoder.array.is::<Dict>()
    }

    /// Returns the rows in `rows` for which `mask` is true, as an array. The first bit of `mask` stands for `rows.start`.
    pub fn read(&self, rows: Range<usize>, mask: Option<&BooleanBuffer>, data_type: &DataType) -> Result<ArrayRef> {
        self.decoder.read(&Rows::new(rows, mask), data_type)
    }

    /// Returns the rows at the given positions, which may be in any order and may repeat.
    pub fn take(&self, rows: &UInt32Array, data_type: &DataType) -> Result<ArrayRef> {
        self.decoder.read(&Rows::Listed(rows.values().to_vec()), data_type)
    }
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
