//! Builds one array from the rows of several pieces (separately encoded row ranges of a column).
//!
//! Kernels append directly to the buffers of the result. Only rows that arrive as a finished array have to be concatenated.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayData, ArrayRef, AsArray as _, BinaryArray, NullBufferBuilder, StringArray, make_array, new_empty_array,
};
use arrow::buffer::{Buffer, NullBuffer, OffsetBuffer};
use arrow::compute::concat;
use arrow::datatypes::{ArrowNativeType, DataType};
use flightcache_proto::Result;

use crate::error::failed;
use crate::instructions::vectorized;
use crate::keys::{is_integer_like, stored};
use crate::lane::each_lane;
use crate::offsets::Offsets;
use crate::rows::Rows;

/// Strings of up to this many bytes are copied with this fixed length, which avoids a call of `memcpy` and a branch on each
/// length.
pub(crate) const COPY_BYTES: usize = 32;

/// A builder for an Arrow array whose rows are decoded from one or more encoded arrays.
pub(crate) struct Assembly<'a> {
    data_type: &'a DataType,
    /// Number of rows that have not been appended yet.
    rows_left: usize,
    parts: Vec<ArrayRef>,
    /// The values and validity bits of the array that is still being built. Its rows come after those of the finished arrays in
    /// `parts`.
    open: Option<(Values, NullBufferBuilder)>,
}

/// The value buffers of an array that is being built.
pub(crate) enum Values {
    /// Numbers of up to eight bytes, stored as their bit patterns in unsigned integers of the same width.
    Narrow(Offsets),
    Wide(Vec<i128>),
    Texts(Texts),
}

/// The buffers of a `Utf8` or `Binary` array.
pub(crate) struct Texts {
    pub(crate) offsets: Vec<i32>,
    pub(crate) bytes: Vec<u8>,
}

impl<'a> Assembly<'a> {
    pub(crate) fn new(data_type: &'a DataType, rows: usize) -> Self {
        Self { data_type, rows_left: rows, parts: Vec::new(), open: None }
    }

    pub(crate) fn data_type(&self) -> &'a DataType {
        self.data_type
    }

    pub(crate) fn rows_left(&self) -> usize {
        self.rows_left
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.open.is_none()
    }

    /// Appends the validity of `rows` rows, and returns the buffers to which the caller must append their values. The type of
    /// the array being built must be a number, `Utf8` or `Binary`.
    pub(crate) fn extend(&mut self, rows: usize, nulls: Option<&NullBuffer>) -> &mut Values {
        let capacity = self.rows_left;
        self.rows_left = capacity.saturating_sub(rows);
        let (values, builder) =
            self.open.get_or_insert_with(|| (Values::new(self.data_type, capacity), NullBufferBuilder::new(capacity)));
        match nulls {
            Some(nulls) => builder.append_buffer(nulls),
            None => builder.append_n_non_nulls(rows),
        }
        values
    }

    pub(crate) fn extend_texts(&mut self, rows: usize, nulls: Option<&NullBuffer>) -> Result<&mut Texts> {
        if let Values::Texts(texts) = self.extend(rows, nulls) { Ok(texts) } else { Err(failed(&"text is read as numbers")) }
    }

    /// Appends the given rows of a numeric array of the same type as the array being built. Rows that are NULL in `nulls` also
    /// become NULL.
    pub(crate) fn copy_numbers(&mut self, array: &dyn Array, rows: &Rows, nulls: Option<&NullBuffer>) {
        fn copy<T: ArrowNativeType>(data: &ArrayData, rows: &Rows, out: &mut Vec<T>) {
            let values: &[T] = &stored(data);
            match rows {
                Rows::Range(range) => out.extend_from_slice(&values[range.clone()]),
                Rows::Masked { positions, .. } | Rows::Listed(positions) => {
                    out.extend(positions.iter().map(|&row| values[row as usize]));
                }
            }
        }
        let data = array.to_data();
        match self.extend(rows.len(), NullBuffer::union(rows.nulls(array.nulls()).as_ref(), nulls).as_ref()) {
            Values::Narrow(values) => each_lane!(Offsets, values, values => copy(&data, rows, values)),
            Values::Wide(values) => copy(&data, rows, values),
            Values::Texts(_) => {}
        }
    }

    /// Appends a finished array.
    pub(crate) fn push(&mut self, array: ArrayRef) -> Result<()> {
        self.close()?;
        self.rows_left = self.rows_left.saturating_sub(array.len());
        self.parts.push(array);
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<ArrayRef> {
        self.close()?;
        match self.parts.len() {
            0 => Ok(new_empty_array(self.data_type)),
            1 => Ok(self.parts.swap_remove(0)),
            _ => concat(&self.parts.iter().map(AsRef::as_ref).collect::<Vec<_>>()).map_err(|e| failed(&e)),
        }
    }

    fn close(&mut self) -> Result<()> {
        let Some((values, mut nulls)) = self.open.take() else { return Ok(()) };
        let rows = nulls.len();
        let nulls = nulls.finish();
        let numbers = |buffer| ArrayData::builder(self.data_type.clone()).len(rows).add_buffer(buffer);
        let array = match values {
            Values::Narrow(values) => {
                numbers(each_lane!(Offsets, values, values => Buffer::from_vec(values))).nulls(nulls).build().map(make_array)
            }
            Values::Wide(values) => numbers(Buffer::from_vec(values)).nulls(nulls).build().map(make_array),
            Values::Texts(Texts { offsets, mut bytes }) => {
                // The memory budget counts a buffer's capacity, not its length, so large spare capacity is released.
                if bytes.capacity() > bytes.len() + bytes.len() / 8 {
                    bytes.shrink_to_fit();
                }
                let offsets = OffsetBuffer::new(offsets.into());
                if *self.data_type == DataType::Utf8 {
                    StringArray::try_new(offsets, bytes.into(), nulls).map(|array| Arc::new(array) as ArrayRef)
                } else {
                    BinaryArray::try_new(offsets, bytes.into(), nulls).map(|array| Arc::new(array) as ArrayRef)
                }
            }
        };
        self.parts.push(array.map_err(|e| failed(&e))?);
        Ok(())
    }
}

impl Values {
    fn new(data_type: &DataType, rows: usize) -> Self {
        match data_type.primitive_width() {
            Some(bytes @ ..=8) => Self::Narrow(Offsets::for_span(u64::MAX >> (64 - 8 * bytes), rows)),
            Some(_) => Self::Wide(Vec::with_capacity(rows)),
            None => {
                let mut offsets = Vec::with_capacity(rows + 1);
                offsets.push(0);
                Self::Texts(Texts { offsets, bytes: Vec::new() })
            }
        }
    }
}

impl Texts {
    /// Appends the offsets for values of the given lengths, and returns their total length in bytes. The caller must append the
    /// bytes.
    pub(crate) fn push_lengths(&mut self, lengths: impl ExactSizeIterator<Item = u32>) -> Result<usize> {
        let start = self.bytes.len() as u64;
        let mut end = start;
        let at = self.offsets.len();
        self.offsets.resize(at + lengths.len(), 0);
        for (offset, len) in self.offsets[at..].iter_mut().zip(lengths) {
            end = end.wrapping_add(len.into());
            *offset = end as i32;
        }
        if end > i32::MAX as u64 { Err(failed(&"strings take more than 2 GiB")) } else { Ok((end - start) as usize) }
    }
}

/// Returns whether kernels write values of this type as fixed-width numbers.
pub(crate) fn is_number(data_type: &DataType) -> bool {
    is_integer_like(data_type) || data_type.is_floating()
}

/// Returns whether kernels write values of this type as [`Texts`].
pub(crate) fn is_text(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Utf8 | DataType::Binary)
}

/// Returns the type of [`Texts`], `Utf8` or `Binary`, that can hold the values of a string or binary type. Returns `None` for
/// other types.
pub(crate) fn bytes_type(data_type: &DataType) -> Option<DataType> {
    match data_type {
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView => Some(DataType::Binary),
        _ => data_type.is_string().then_some(DataType::Utf8),
    }
}

/// Returns the offsets and the value bytes of a `Utf8` or `Binary` array, or `None` for other types.
pub(crate) fn text_parts(array: &dyn Array) -> Option<(&[i32], &[u8])> {
    match array.as_string_opt::<i32>() {
        Some(strings) => Some((strings.value_offsets(), strings.value_data())),
        None => array.as_binary_opt::<i32>().map(|strings| (strings.value_offsets(), strings.value_data())),
    }
}

/// Fills `out` with the concatenated `ranges` of `source`. Each range is a start and a length.
pub(crate) fn copy_ranges(source: &[u8], ranges: impl Iterator<Item = (u32, u32)>, mut out: &mut [u8]) {
    vectorized(
        #[inline(always)]
        move || {
            for (start, len) in ranges {
                let from = &source[start as usize..];
                let len = len as usize;
                match (from.first_chunk::<COPY_BYTES>(), out.first_chunk_mut::<COPY_BYTES>()) {
                    (Some(from), Some(to)) if len <= COPY_BYTES => *to = *from,
                    _ => copy_exactly(&from[..len], out),
                }
                out = &mut out[len..];
            }
        },
    );
}

/// Copies `from` to the start of `out`. If this function were inlined, the compiler would merge it with the caller's fixed-length
/// copy into one call of `memcpy`.
#[inline(never)]
fn copy_exactly(from: &[u8], out: &mut [u8]) {
    out[..from.len()].copy_from_slice(from);
}
