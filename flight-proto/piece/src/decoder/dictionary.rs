//! Reads dictionary-encoded arrays, in which each row has a code that indexes a list of values.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, DictionaryArray, Int32Array, UInt32Array};
use arrow::buffer::NullBuffer;
use arrow::compute::take;
use arrow::datatypes::DataType;
use flightcache_proto::Result;

use super::Decoder;
use super::numbers::Numbers;
use crate::assembly::{Assembly, COPY_BYTES, copy_ranges, is_number, is_text, text_parts};
use crate::bits;
use crate::error::failed;
use crate::rows::{Rows, nulls_at};

/// The whole dictionary is decoded if it has at most this many values per requested row. Otherwise only the values of the
/// requested rows are decoded.
const MAX_VALUES_PER_ROW: usize = 2;

pub(crate) struct Dictionary {
    pub(crate) codes: Numbers,
    pub(crate) values: Decoder,
}

/// The decoded values of a dictionary, which a reader keeps between reads. All of those reads must request the same type.
#[derive(Default)]
pub(crate) struct DecodedValues {
    array: Option<ArrayRef>,
    texts: Option<TextTable>,
    /// For a nested array, the decoded values of each child.
    pub(crate) children: Vec<Self>,
}

/// The strings of a dictionary, laid out for fast copying.
struct TextTable {
    /// The start and the length of each value in `bytes`, followed by an empty range for NULL codes.
    ranges: Vec<(u32, u32)>,
    /// The bytes of all values, padded so that short strings can be copied with a fixed length.
    bytes: Vec<u8>,
}

impl DecodedValues {
    pub(crate) fn weight_bytes(&self) -> usize {
        let texts = self.texts.as_ref().map_or(0, |texts| texts.bytes.len() + size_of_val(texts.ranges.as_slice()));
        let children: usize = self.children.iter().map(Self::weight_bytes).sum();
        texts + children + self.array.as_ref().map_or(0, Array::get_buffer_memory_size)
    }
}

impl Dictionary {
    /// Returns the number of values in the dictionary.
    pub(crate) fn len(&self) -> usize {
        self.values.rows()
    }

    /// Returns whether decoding the whole dictionary is worthwhile for reading `rows` rows.
    pub(crate) fn is_small_for(&self, rows: usize) -> bool {
        self.len() <= rows * MAX_VALUES_PER_ROW
    }

    /// Returns whether every code is a valid index into the values, including the codes stored for NULL rows.
    pub(crate) fn has_all_values(&self) -> bool {
        self.codes.bounds().is_some_and(|(_, max)| (max as usize) < self.len())
    }

    pub(crate) fn values(&self, decoded: &mut DecodedValues, data_type: &DataType) -> Result<ArrayRef> {
        if let Some(array) = &decoded.array {
            return Ok(Arc::clone(array));
        }
        let array = self.values.read(&Rows::Range(0..self.len()), data_type)?;
        Ok(Arc::clone(decoded.array.insert(array)))
    }

    /// Decodes `rows`, and appends them to the array builder `assembly`. The builder's type must be the dictionary's value
    /// type, or a dictionary of that type with `Int32` keys.
    pub(super) fn append(&self, rows: &Rows, decoded: &mut DecodedValues, assembly: &mut Assembly<'_>) -> Result<()> {
        let mut codes = self.codes.tree.select::<u32>(rows, 0);
        // Copy the validity bits, because a slice of the stored bitmap would keep the whole encoded array in memory.
        let nulls = rows
            .nulls(self.codes.nulls()?)
            .map(|nulls| NullBuffer::new(bits::mask_of(bits::words_of(nulls.inner()), nulls.len())));
        if let DataType::Dictionary(_, value_type) = assembly.data_type() {
            let keys = Int32Array::new(arrow::buffer::Buffer::from_vec(codes).into(), nulls);
            let array = DictionaryArray::try_new(keys, self.values(decoded, value_type)?).map_err(|e| failed(&e))?;
            return assembly.push(Arc::new(array));
        }
        replace_nulls(&mut codes, nulls.as_ref(), 0);
        if codes.iter().fold(0, |max, &code| code.max(max)) as usize >= self.len() {
            return Err(failed(&"a code is not in its dictionary"));
        }
        if decoded.array.is_none() && nulls.is_none() && !self.is_small_for(rows.len()) {
            return self.values.append(&Rows::Listed(codes), &mut DecodedValues::default(), assembly);
        }
        let values = self.values(decoded, assembly.data_type())?;
        if is_number(assembly.data_type()) {
            assembly.copy_numbers(&values, &Rows::Listed(codes), nulls.as_ref());
            return Ok(());
        }
        if !is_text(assembly.data_type()) {
            return assembly.push(take(&values, &UInt32Array::new(codes.into(), nulls), None).map_err(|e| failed(&e))?);
        }
        let table = match &mut decoded.texts {
            Some(table) => table,
            empty => empty.insert(TextTable::of(&values)?),
        };
        let of_values = values.nulls().filter(|nulls| nulls.null_count() > 0).map(|nulls| nulls_at(nulls, &codes));
        replace_nulls(&mut codes, nulls.as_ref(), self.len() as u32);
        let texts = assembly.extend_texts(codes.len(), NullBuffer::union(nulls.as_ref(), of_values.as_ref()).as_ref())?;
        let all = table.ranges.as_slice();
        let ranges = codes.iter().map(|&code| all[code as usize]);
        let start = texts.bytes.len();
        let len = texts.push_lengths(ranges.clone().map(|(_, len)| len))?;
        texts.bytes.resize(start + len, 0);
        copy_ranges(&table.bytes, ranges, &mut texts.bytes[start..]);
        Ok(())
    }
}

fn replace_nulls(codes: &mut [u32], nulls: Option<&NullBuffer>, code: u32) {
    if let Some(nulls) = nulls {
        (!nulls.inner()).set_indices().for_each(|row| codes[row] = code);
    }
}

impl TextTable {
    fn of(values: &ArrayRef) -> Result<Self> {
        let (offsets, bytes) = text_parts(values).ok_or_else(|| failed(&"a dictionary's values are not text"))?;
        let ranges = offsets.windows(2).map(|ends| (ends[0] as u32, (ends[1] - ends[0]) as u32)).chain([(0, 0)]).collect();
        Ok(Self { ranges, bytes: [bytes, &[0; COPY_BYTES]].concat() })
    }
}
