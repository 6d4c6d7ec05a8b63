//! Packs multi-column keys into rows of 64-bit words, so that equal keys have equal words.
//!
//! A fixed-width value takes its own bits, plus one bit that marks NULL. A string takes the two words of its Arrow view. For a
//! long string (more than 12 bytes), the second word is a hash of the bytes, and the table also compares the bytes themselves.
//!
//! A table begins with a *narrow* layout, in which 64-bit values and decimals take exactly one word, and one rare value stands
//! for NULL. It changes to the wide layout when it meets that value, or a decimal that needs more bits.

use std::hash::{BuildHasher as _, Hasher as _};
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayData, ArrayRef, AsArray as _, LargeBinaryArray, LargeStringArray, MAX_INLINE_VIEW_LEN, UInt8Array,
    make_array,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer, OffsetBuffer};
use arrow::datatypes::{ArrowNativeType, DataType};
use datafusion::common::Result;
use datafusion::common::hash_utils::RandomState;

use crate::arrays::{Texts, is_text};

/// Marks a NULL string in the first 64-bit word of its packed form. That word holds the length, and no real string is this long.
const NULL_TEXT: u64 = u64::MAX;
/// An arbitrary sentinel value that represents NULL in key layouts without a separate NULL flag.
pub(super) const NULL_WORD: i64 = -0x7A3C_19E5_D284_6B0F;

#[derive(Debug, Default)]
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
    /// A column that takes exactly one 64-bit word, with a sentinel value for NULL.
    Word {
        word: usize,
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
    pub(super) fn new(types: &[DataType], is_wide: bool) -> Self {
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
            let at = if !is_wide && width(data_type) >= Some(8) {
                Place::Word { word: place(64) / 64 }
            } else if let Some(bytes) = width(data_type) {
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

    pub(super) fn types(&self) -> Vec<DataType> {
        self.columns.iter().map(|(data_type, _)| data_type.clone()).collect()
    }

    /// Returns a mask of the rows that this layout can hold, or `None` if it can hold all rows.
    pub(super) fn packable(&self, columns: &[ArrayRef]) -> Option<NullBuffer> {
        fn mask<T: ArrowNativeType>(data: &ArrayData, fits: impl Fn(T) -> bool) -> Option<NullBuffer> {
            let values = &data.buffer::<T>(0)[..data.len()];
            let all_fit = values.iter().fold(true, |all_fit, &value| all_fit & fits(value));
            (!all_fit).then(|| (0..values.len()).map(|row| data.is_null(row) || fits(values[row])).collect())
        }
        let of_column = |(column, (data_type, place)): (&ArrayRef, &(DataType, Place))| match (place, width(data_type)) {
            (Place::Word { .. }, Some(8)) => mask(&column.to_data(), |value: i64| value != NULL_WORD),
            (Place::Word { .. }, _) => {
                mask(&column.to_data(), |value: i128| i64::try_from(value).unwrap_or(NULL_WORD) != NULL_WORD)
            }
            _ => None,
        };
        let masks = columns.iter().zip(&self.columns).filter_map(of_column).filter(|rows| rows.null_count() > 0);
        masks.fold(None, |all, rows| NullBuffer::union(all.as_ref(), Some(&rows)))
    }

    /// Packs the key columns of each row into 64-bit words. The result is arbitrary for a row that is not
    /// [packable](Self::packable).
    pub(super) fn pack(&self, columns: &[ArrayRef], seed: u64) -> Result<PackedKeys> {
        let mut words = vec![0; columns[0].len() * self.words];
        let mut texts = Vec::new();
        let mut has_long_text = false;
        for (column, (data_type, place)) in columns.iter().zip(&self.columns) {
            match *place {
                Place::Fixed { value, null } => {
                    let data = if let Some(flags) = column.as_boolean_opt() {
                        UInt8Array::new(flags.values().iter().map(u8::from).collect(), flags.nulls().cloned()).into_data()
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
                Place::Word { word } if width(data_type) == Some(8) => self.pack_word::<u64>(&column.to_data(), &mut words, word),
                Place::Word { word } => self.pack_word::<i128>(&column.to_data(), &mut words, word),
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

    fn pack_word<T: ArrowNativeType + Into<i128>>(&self, data: &ArrayData, words: &mut [u64], word: usize) {
        words.chunks_exact_mut(self.words).zip(data.buffer::<T>(0)).for_each(|(key, &value)| key[word] = value.into() as u64);
        for row in data.nulls().map(|nulls| !nulls.inner()).iter().flat_map(BooleanBuffer::set_indices) {
            words[row * self.words + word] = NULL_WORD as u64;
        }
    }

    /// Writes a string column into the packed keys, and returns whether any string is too long to be inlined.
    fn pack_text(&self, texts: &Texts, nulls: Option<&NullBuffer>, words: &mut [u64], word: usize, seed: u64) -> bool {
        let mut keys = words.chunks_exact_mut(self.words);
        let mut longest = 0;
        texts.for_each_head(|_, head| {
            longest = longest.max(head as u32);
            if let Some(key) = keys.next() {
                key[word..word + 2].copy_from_slice(&[head as u64, (head >> 64) as u64]);
            }
        });
        let has_long_text = longest > MAX_INLINE_VIEW_LEN;
        if has_long_text {
            let state = RandomState::with_seed(seed);
            for (row, key) in words.chunks_exact_mut(self.words).enumerate().filter(|(_, key)| long_length(key[word]).is_some()) {
                let mut hasher = state.build_hasher();
                hasher.write(texts.value(row));
                key[word + 1] = hasher.finish();
            }
        }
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
        // A row is NULL if the bits of `mask` in one of its words equal `null`.
        let nulls = |word: usize, mask: u64, null: u64| {
            let valid = BooleanBuffer::collect_bool(rows, |row| words[row * stride + word] & mask != null);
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
                    let nulls = nulls(null / 64, 1 << (null % 64), 1 << (null % 64));
                    Ok(make_array(ArrayData::builder(data_type).len(rows).add_buffer(values).nulls(nulls).build()?))
                }
                Place::Word { word } => {
                    let values = keys().map(|key| key[word] as i64).map(|value| if value == NULL_WORD { 0 } else { value });
                    let values = match width(data_type) {
                        Some(8) => Buffer::from_vec(values.collect()),
                        _ => Buffer::from_vec(values.map(i128::from).collect()),
                    };
                    let nulls = nulls(word, u64::MAX, NULL_WORD as u64);
                    Ok(make_array(ArrayData::builder(data_type.clone()).len(rows).add_buffer(values).nulls(nulls).build()?))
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
                    let nulls = nulls(word, u64::MAX, NULL_TEXT);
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
