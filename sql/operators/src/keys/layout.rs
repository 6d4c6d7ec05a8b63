//! Packs multi-column keys into rows of 64-bit words, so that equal keys have equal words.
//!
//! A fixed-width value takes its own bits, plus one bit that marks NULL. A string takes the two words of its Arrow view. For a
//! long string (more than 12 bytes), the second word is a hash of the bytes, and the table also compares the bytes themselves.

use std::hash::BuildHasher as _;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayData, ArrayRef, LargeBinaryArray, LargeStringArray, MAX_INLINE_VIEW_LEN, make_array};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer, OffsetBuffer};
use arrow::compute::cast;
use arrow::datatypes::{ArrowNativeType, DataType};
use datafusion::common::Result;
use datafusion::common::hash_utils::RandomState;

use crate::texts::{Texts, is_text};

/// The first word of a NULL string. No string is that long.
const NULL_TEXT: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct Layout {
    columns: Vec<(DataType, Place)>,
    /// Number of 64-bit words per key.
    pub(super) words: usize,
    /// For each string column, the index of its first word within a key.
    pub(super) texts: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Place {
    /// A fixed-width column. `value` and `null` are the bit offsets of the value and of its NULL flag within the key.
    Fixed {
        value: usize,
        null: usize,
    },
    Text {
        word: usize,
    },
}

/// The packed keys of one batch.
pub(super) struct PackedKeys {
    pub(super) words: Vec<u64>,
    /// The values of each string column of the layout. Empty if the batch has no long string.
    pub(super) texts: Vec<Texts>,
}

/// Returns whether `data_type` can be part of a key. Floats are not supported, since equal floats may have different bits.
pub(super) fn is_supported(data_type: &DataType) -> bool {
    is_text(data_type) || width(data_type).is_some()
}

/// Returns a string's length given the first word of its view, or `None` if the string is inlined or NULL.
#[inline]
pub(super) fn long_length(word: u64) -> Option<usize> {
    (word as u32 > MAX_INLINE_VIEW_LEN && word != NULL_TEXT).then_some(word as u32 as usize)
}

/// Returns the width of a supported fixed-width type, in bytes.
fn width(data_type: &DataType) -> Option<usize> {
    match data_type {
        DataType::Boolean => Some(1),
        DataType::Interval(_) | DataType::Decimal256(..) => None,
        _ => data_type.primitive_width().filter(|_| !data_type.is_floating()),
    }
}

impl Layout {
    /// Computes the layout of keys with the given column types, which must all be [supported](is_supported).
    pub(super) fn new(types: &[DataType]) -> Self {
        // Number of bits used in each word.
        let mut taken: Vec<usize> = Vec::new();
        let mut place = |bits: usize| {
            let Some(word) = taken.iter().position(|taken| taken + bits <= 64) else {
                taken.extend(std::iter::repeat_n(bits.min(64), bits.div_ceil(64)));
                return (taken.len() - bits.div_ceil(64)) * 64;
            };
            taken[word] += bits;
            word * 64 + taken[word] - bits
        };
        let mut texts = Vec::new();
        let mut columns = Vec::new();
        for data_type in types {
            let at = if let Some(bytes) = width(data_type) {
                Place::Fixed { value: place(bytes * 8), null: place(1) }
            } else {
                let word = place(128) / 64;
                texts.push(word);
                Place::Text { word }
            };
            columns.push((data_type.clone(), at));
        }
        Self { columns, words: taken.len(), texts }
    }

    pub(super) fn pack(&self, columns: &[ArrayRef], seed: u64) -> Result<PackedKeys> {
        let mut words = vec![0; columns[0].len() * self.words];
        let mut texts = Vec::new();
        let mut has_long_text = false;
        for (column, (data_type, place)) in columns.iter().zip(&self.columns) {
            match *place {
                Place::Fixed { value, null } => {
                    let data = if *data_type == DataType::Boolean {
                        cast(column, &DataType::UInt8)?.to_data()
                    } else {
                        column.to_data()
                    };
                    match width(data_type) {
                        Some(1) => self.pack_fixed::<u8>(&data, &mut words, value, null),
                        Some(2) => self.pack_fixed::<u16>(&data, &mut words, value, null),
                        Some(4) => self.pack_fixed::<u32>(&data, &mut words, value, null),
                        Some(8) => self.pack_fixed::<u64>(&data, &mut words, value, null),
                        _ => self.pack_fixed::<i128>(&data, &mut words, value, null),
                    }
                }
                Place::Text { word } => {
                    let views = Texts::of(column)?;
                    has_long_text |= self.pack_text(&views, column.nulls(), &mut words, word, seed);
                    texts.push(views);
                }
            }
        }
        Ok(PackedKeys { words, texts: if has_long_text { texts } else { Vec::new() } })
    }

    fn pack_fixed<T: ArrowNativeType + Into<i128>>(&self, data: &ArrayData, words: &mut [u64], value: usize, null: usize) {
        let put = |key: &mut [u64], bits: i128| {
            key[value / 64] |= (bits as u64) << (value % 64);
            if size_of::<T>() > 8 {
                key[value / 64 + 1] = (bits >> 64) as u64;
            }
        };
        let rows = words.chunks_exact_mut(self.words).zip(data.buffer::<T>(0));
        match data.nulls().filter(|nulls| nulls.null_count() > 0) {
            None => rows.for_each(|(key, &bits)| put(key, bits.into())),
            Some(nulls) => rows.zip(nulls).for_each(|((key, &bits), is_valid)| {
                put(key, if is_valid { bits.into() } else { 0 });
                key[null / 64] |= u64::from(!is_valid) << (null % 64);
            }),
        }
    }

    /// Writes a string column into the packed keys, and returns whether any string is too long to be inlined.
    fn pack_text(&self, texts: &Texts, nulls: Option<&NullBuffer>, words: &mut [u64], word: usize, seed: u64) -> bool {
        let hasher = RandomState::with_seed(seed);
        let mut has_long_text = false;
        texts.for_each_head(|row, head| {
            let is_long = head as u32 > MAX_INLINE_VIEW_LEN;
            has_long_text |= is_long;
            let second = if is_long { hasher.hash_one(texts.value(row)) } else { (head >> 64) as u64 };
            words[row * self.words + word..][..2].copy_from_slice(&[head as u64, second]);
        });
        for row in nulls.map(|nulls| !nulls.inner()).iter().flat_map(BooleanBuffer::set_indices) {
            words[row * self.words + word..][..2].copy_from_slice(&[NULL_TEXT, 0]);
        }
        has_long_text
    }

    /// Converts stored keys back to columns.
    ///
    /// In `words`, each key is followed by one extra word per string column. `long_text` returns the bytes of a key's string if
    /// the string is not inlined.
    pub(super) fn unpack<'a>(
        &self,
        words: &[u64],
        long_text: impl Fn(&[u64], usize) -> Option<&'a [u8]>,
    ) -> Result<Vec<ArrayRef>> {
        let stride = self.words + self.texts.len();
        let rows = words.len() / stride;
        let keys = || words.chunks_exact(stride);
        let nulls = |is_null: &dyn Fn(&[u64]) -> bool| {
            let valid = BooleanBuffer::collect_bool(rows, |row| !is_null(&words[row * stride..]));
            Some(NullBuffer::new(valid)).filter(|nulls| nulls.null_count() > 0)
        };
        let mut texts = 0..;
        let column = |(data_type, place): &(DataType, Place)| -> Result<ArrayRef> {
            match *place {
                Place::Fixed { value, null } => {
                    let low = |key: &[u64]| key[value / 64] >> (value % 64);
                    let values = match width(data_type) {
                        Some(1) => Buffer::from_vec(keys().map(|key| low(key) as u8).collect()),
                        Some(2) => Buffer::from_vec(keys().map(|key| low(key) as u16).collect()),
                        Some(4) => Buffer::from_vec(keys().map(|key| low(key) as u32).collect()),
                        Some(8) => Buffer::from_vec(keys().map(low).collect()),
                        _ => Buffer::from_vec(keys().map(|key| wide(low(key), key[value / 64 + 1]) as i128).collect()),
                    };
                    let data_type = if *data_type == DataType::Boolean { DataType::UInt8 } else { data_type.clone() };
                    let nulls = nulls(&|key| key[null / 64] >> (null % 64) & 1 == 1);
                    Ok(make_array(ArrayData::builder(data_type).len(rows).add_buffer(values).nulls(nulls).build()?))
                }
                Place::Text { word } => {
                    let text = texts.next().unwrap_or_default();
                    let length = |key: &[u64]| if key[word] == NULL_TEXT { 0 } else { key[word] as u32 as usize };
                    let offsets = OffsetBuffer::<i64>::from_lengths(keys().map(length));
                    let mut bytes = Vec::with_capacity(offsets[rows] as usize + 16);
                    for key in keys() {
                        if let Some(long) = long_text(key, text) {
                            bytes.extend_from_slice(long);
                        } else {
                            let end = bytes.len() + length(key);
                            bytes.extend_from_slice(&(wide(key[word], key[word + 1]) >> 32).to_le_bytes());
                            bytes.truncate(end);
                        }
                    }
                    let nulls = nulls(&|key| key[word] == NULL_TEXT);
                    Ok(if data_type.is_string() {
                        Arc::new(LargeStringArray::try_new(offsets, bytes.into(), nulls)?)
                    } else {
                        Arc::new(LargeBinaryArray::try_new(offsets, bytes.into(), nulls)?)
                    })
                }
            }
        };
        self.columns.iter().map(column).collect()
    }
}

fn wide(low: u64, high: u64) -> u128 {
    u128::from(high) << 64 | u128::from(low)
}
