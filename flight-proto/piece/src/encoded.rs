//! Arrays in Vortex's encodings: bit-packing, frame of reference, dictionaries, run ends, ALP, FSST.
//!
//! What is encoded rests as one buffer of bytes, which are the same in memory, on disk and on the wire, and an array that is opened over
//! them in place.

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

/// Smaller arrays are not worth it: an encoded one costs about as much to open.
const MIN_BYTES: usize = 4 << 10;
/// What an opened array takes beside its buffer, about.
const OVERHEAD_BYTES: usize = 1 << 10;
/// An encoding must save an eighth. Otherwise the array is cached, which is served without decoding.
const MIN_SAVED_SHARE: usize = 8;
/// Rows that tell whether floats are worth encoding: the most of these that are a quarter of the array at most.
const SAMPLE_ROWS: [usize; 2] = [4 << 10, 1 << 10];
/// Buffers begin at multiples of this.
const ALIGNMENT: usize = 64;

/// How a value is compared with each row's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Comparison {
    /// Equal.
    Eq,
    /// Not equal.
    NotEq,
    /// The row's is less.
    Lt,
    /// The row's is less or equal.
    LtEq,
    /// The row's is greater.
    Gt,
    /// The row's is greater or equal.
    GtEq,
    /// The row's matches the pattern. Only for strings.
    Like,
    /// The row's does not match the pattern.
    NotLike,
}

/// Rows of a column, encoded.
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
    /// Encodes an array; `None` where that cannot be, or does not make it an eighth smaller.
    ///
    /// CPU-bound: 0.5 GB/s.
    pub fn encode(array: &ArrayRef) -> Option<Self> {
        let plain_bytes = copied_bytes(array);
        if !is_encodable(array.data_type()) || plain_bytes < MIN_BYTES {
            return None;
        }
        // Measurements seldom shrink, and finding that out hashes every value. So a sample is tried first.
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

    /// Opens what [`EncodedArray::bytes`] gave, of so many rows, which take `plain_bytes` as Arrow.
    ///
    /// The bytes have to be those that were written: they are checked by whoever takes them from outside.
    pub fn from_bytes(bytes: Buffer, rows: usize, data_type: &DataType, plain_bytes: usize) -> Result<Self> {
        let bytes = ByteBuffer::from_arrow_buffer(bytes, Alignment::none()).aligned(Alignment::new(ALIGNMENT));
        Self::open(bytes, rows, data_type, plain_bytes)
    }

    /// The same in a buffer that holds nothing else.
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

    /// The bytes it rests as, shared.
    pub fn bytes(&self) -> Buffer {
        self.bytes.clone().into_arrow_buffer()
    }

    /// Rows.
    pub fn rows(&self) -> usize {
        self.decoder.rows()
    }

    /// Bytes of memory it takes.
    pub fn weight_bytes(&self) -> usize {
        self.bytes.len() + self.decoder.weight_bytes() + OVERHEAD_BYTES
    }

    /// Bytes it takes as Arrow, about.
    pub fn plain_bytes(&self) -> usize {
        self.plain_bytes
    }

    /// Whether its values are a dictionary's: then it can be read as one.
    pub fn is_dictionary(&self) -> bool {
        self.decoder.array.is::<Dict>()
    }

    /// Some of its rows as an array: those of `rows` for which `mask`, which begins with the first of them, is true.
    pub fn read(&self, rows: Range<usize>, mask: Option<&BooleanBuffer>, data_type: &DataType) -> Result<ArrayRef> {
        self.decoder.read(&Rows::new(rows, mask), data_type)
    }

    /// Rows in any order, repeats included.
    pub fn take(&self, rows: &UInt32Array, data_type: &DataType) -> Result<ArrayRef> {
        self.decoder.read(&Rows::Listed(rows.values().to_vec()), data_type)
    }
}

/// Types whose values come back as they were: seen for each by a test.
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
