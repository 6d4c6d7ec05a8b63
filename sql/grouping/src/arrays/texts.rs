//! Reads string and binary values in place, as bytes. Most values are short, so these functions move a fixed 16 bytes at a time
//! instead of each value's exact length.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BinaryArray, BinaryViewArray, MAX_INLINE_VIEW_LEN, StringArray};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use prefetch_index::prefetch_index;

use crate::arrays::PREFETCH_ROWS;

pub enum Texts {
    Offsets(BinaryArray),
    Views(BinaryViewArray),
}

pub fn is_text(data_type: &DataType) -> bool {
    data_type.is_string() || matches!(data_type, DataType::Binary | DataType::LargeBinary | DataType::BinaryView)
}

impl Texts {
    /// Wraps `array`, whose type must be [text](is_text).
    pub fn of(array: &ArrayRef) -> Result<Self> {
        Ok(match array.data_type() {
            DataType::Utf8 => Self::Offsets(array.as_string::<i32>().clone().into()),
            DataType::Binary => Self::Offsets(array.as_binary::<i32>().clone()),
            other if other.is_string() => {
                Self::Views(cast(array, &DataType::Utf8View)?.as_string_view().clone().to_binary_view())
            }
            _ => Self::Views(cast(array, &DataType::BinaryView)?.as_binary_view().clone()),
        })
    }

    #[inline]
    pub fn value(&self, row: usize) -> &[u8] {
        match self {
            Self::Offsets(array) => array.value(row),
            Self::Views(array) => array.value(row),
        }
    }

    /// Calls `visit` with the index and the *head* of each row.
    ///
    /// A head holds the string's length in its low 32 bits. The higher bits hold the whole string if it has at most 12 bytes, or
    /// else its first 4 bytes.
    #[inline]
    pub fn for_each_head(&self, mut visit: impl FnMut(usize, u128)) {
        let trimmed = |head: u128| if head as u32 > MAX_INLINE_VIEW_LEN { u128::from(head as u64) } else { head };
        match self {
            Self::Offsets(array) => {
                let bytes = array.value_data();
                for (row, bounds) in array.value_offsets().windows(2).enumerate() {
                    visit(row, head(&bytes[bounds[0] as usize..], (bounds[1] - bounds[0]) as usize));
                }
            }
            Self::Views(array) => array.views().iter().enumerate().for_each(|(row, &view)| visit(row, trimmed(view))),
        }
    }
}

/// Masks that select the bytes of a string to pack with its length into a `u128`, indexed by the string's length (capped at 13).
static MASKS: [u128; 14] = {
    let mut masks = [u32::MAX as u128; 14];
    let mut length = 0;
    while length <= 12 {
        masks[length] = (1 << (8 * length)) - 1;
        length += 1;
    }
    masks
};

/// Packs the string `bytes[..length]` into a `u128` that holds its length and leading bytes (its [head](Texts::for_each_head)).
#[inline]
pub fn head(bytes: &[u8], length: usize) -> u128 {
    (first_block(bytes) & MASKS[length.min(13)]) << 32 | length as u128
}

/// Returns the first 16 bytes as a little-endian integer, padded with zeros if there are fewer.
#[inline]
fn first_block(bytes: &[u8]) -> u128 {
    #[cold]
    fn padded(bytes: &[u8]) -> u128 {
        bytes.iter().rev().fold(0, |block, &byte| block << 8 | u128::from(byte))
    }
    bytes.first_chunk().map_or_else(|| padded(bytes), |&block| u128::from_le_bytes(block))
}

/// Copies the given rows into a new string array. Each row is a pair of an array and a row index. Returns `None` if the strings
/// total more than 2 GiB.
#[inline]
pub(super) fn gather<'a>(rows: impl Iterator<Item = (&'a StringArray, usize)>, nulls: Option<NullBuffer>) -> Option<ArrayRef> {
    let mut total = 0;
    let locate = |(array, row): (&'a StringArray, usize)| {
        let bounds = &array.value_offsets()[row..row + 2];
        total += (bounds[1] - bounds[0]) as usize;
        (&array.value_data()[bounds[0] as usize..], total)
    };
    let sources: Vec<(&[u8], usize)> = rows.map(locate).collect();
    i32::try_from(total).ok()?;
    let mut bytes = vec![0; total + 16];
    let mut start = 0;
    for (at, &(source, end)) in sources.iter().enumerate() {
        if let Some((later, _)) = sources.get(at + PREFETCH_ROWS) {
            prefetch_index(later, 0);
        }
        if end - start <= 16 {
            bytes[start..start + 16].copy_from_slice(&first_block(source).to_le_bytes());
        } else {
            bytes[start..end].copy_from_slice(&source[..end - start]);
        }
        start = end;
    }
    bytes.truncate(total);
    let offsets = std::iter::once(0).chain(sources.iter().map(|&(_, end)| end as i32)).collect();
    Some(Arc::new(StringArray::try_new(OffsetBuffer::new(offsets), bytes.into(), nulls).ok()?))
}
