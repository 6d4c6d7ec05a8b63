//! Encodes rows as fixed-width records that can be sorted as unsigned integers.
//!
//! Each row becomes a record of up to four words: its keys, in as few bits as their ranges need, and then its position. With ages
//! from 20 to 70 and 200 countries, `ORDER BY country, age DESC` takes 8 bits for the country's rank and 6 for `70 - age`.

use arrow::array::{Array, ArrayRef};
use arrow::compute::SortOptions;
use datafusion::common::Result;
use flightcache_grouping::arrays::{bounds, fill_nulls, has_distinct_words, is_text, words};

use super::ranks;

const MAX_RECORD_BITS: u32 = 4 * 64;
/// Number of bits reserved in a fixed-width sort record for the keys that do not fit in it. These keys are replaced by the row's
/// rank when ordered by them.
const RANK_BITS: u32 = 32;

/// Builds the sort records of a sequence of batches.
pub(super) struct Records {
    fields: Vec<Field>,
    /// Number of low bits of a position that hold the row index. The higher bits hold the batch index.
    row_bits: u32,
    position_bits: u32,
}

/// A bit field of each record, which encodes either the values or the NULL flags of one key.
struct Field {
    /// The key's array for each batch.
    arrays: Vec<ArrayRef>,
    bits: u32,
    code: Code,
}

#[derive(Clone, Copy)]
enum Code {
    /// One bit that orders NULL before or after all values.
    Null { is_first: bool },
    /// The value, mapped to an order-preserving `u64` and stored as its distance from `first`, the value that sorts first.
    Value { first: u64 },
}

impl Records {
    /// Computes the record layout for `keys`. Each key must have one array per batch, and there must be at least one row.
    pub(super) async fn of(keys: Vec<(Vec<ArrayRef>, SortOptions)>) -> Result<Self> {
        let lengths: Vec<usize> = keys[0].0.iter().map(Array::len).collect();
        let row_bits = lengths.iter().max().map_or(0, |rows| rows.bit_width());
        let position_bits = row_bits + (lengths.len() - 1).bit_width();
        let mut fields = Vec::new();
        let bits = |fields: &[Field]| position_bits + fields.iter().map(|field| field.bits).sum::<u32>();
        for (at, (arrays, options)) in keys.iter().enumerate() {
            let known = fields.len();
            if arrays.iter().all(has_distinct_words) {
                add_fields(&mut fields, arrays.clone(), *options)?;
            } else if is_text(arrays[0].data_type()) {
                add_fields(&mut fields, ranks::of_texts(arrays).await?, *options)?;
            } else {
                add_fields(&mut fields, ranks::of_rows(&keys[at..=at]).await?, SortOptions::default())?;
            }
            if bits(&fields) + if at + 1 < keys.len() { RANK_BITS } else { 0 } > MAX_RECORD_BITS {
                fields.truncate(known);
                add_fields(&mut fields, ranks::of_rows(&keys[at..]).await?, SortOptions::default())?;
                break;
            }
            tokio::task::yield_now().await;
        }
        Ok(Self { fields, row_bits, position_bits })
    }

    /// Returns the number of 64-bit words per record.
    pub(super) fn words(&self) -> u32 {
        (self.position_bits + self.fields.iter().map(|field| field.bits).sum::<u32>()).div_ceil(64)
    }

    /// Moves the keys of each of the `batches` into a value of its own, so that they can be encoded and freed separately.
    pub(super) fn split(&mut self, batches: usize) -> Vec<Self> {
        let mut parts: Vec<_> = (0..batches).map(|_| Self { fields: Vec::new(), ..*self }).collect();
        for Field { arrays, bits, code } in self.fields.drain(..) {
            for (part, array) in parts.iter_mut().zip(arrays) {
                part.fields.push(Field { arrays: vec![array], bits, code });
            }
        }
        parts
    }

    /// Encodes the sort keys of the first batch as fixed-width records. The bits for the row positions are left unset.
    pub(super) fn keys<const N: usize>(&self, rows: usize) -> Result<Vec<[u64; N]>> {
        let mut records = vec![[0; N]; rows];
        let mut used_bits = 0;
        for field in &self.fields {
            put(&mut records, &field.codes()?, used_bits, field.bits);
            used_bits += field.bits;
        }
        Ok(records)
    }

    pub(super) fn add_positions<const N: usize>(&self, records: &mut [[u64; N]], batch: usize) {
        for (position, record) in ((batch as u64) << self.row_bits..).zip(records) {
            record[N - 1] |= position;
        }
    }

    /// Returns the batch index and the row index stored in a record.
    #[inline]
    pub(super) fn position<const N: usize>(&self, record: &[u64; N]) -> (usize, usize) {
        let position = record[N - 1] as usize & ((1 << self.position_bits) - 1);
        (position >> self.row_bits, position & ((1 << self.row_bits) - 1))
    }
}

/// Appends the fields that encode a key. A constant key needs no field.
fn add_fields(fields: &mut Vec<Field>, arrays: Vec<ArrayRef>, options: SortOptions) -> Result<()> {
    let mut least = u64::MAX;
    let mut greatest = 0;
    for array in &arrays {
        if let Some((low, high)) = bounds(&words(array)?, array.nulls()) {
            least = least.min(low);
            greatest = greatest.max(high);
        }
    }
    if arrays.iter().any(|array| array.null_count() > 0) {
        fields.push(Field { arrays: arrays.clone(), bits: 1, code: Code::Null { is_first: options.nulls_first } });
    }
    if least < greatest {
        let first = if options.descending { greatest } else { least };
        fields.push(Field { arrays, bits: (greatest - least).bit_width(), code: Code::Value { first } });
    }
    Ok(())
}

impl Field {
    fn codes(&self) -> Result<Vec<u64>> {
        let array = &self.arrays[0];
        match self.code {
            Code::Null { is_first } => Ok((0..array.len()).map(|row| u64::from(array.is_valid(row) == is_first)).collect()),
            Code::Value { first } => {
                let mut codes = words(array)?;
                for code in &mut codes {
                    *code = code.abs_diff(first);
                }
                fill_nulls(&mut codes, array.nulls(), 0);
                Ok(codes)
            }
        }
    }
}

/// Writes a code of `bits` bits after the first `used_bits` bits of each record. A code may straddle two words.
fn put<const N: usize>(records: &mut [[u64; N]], codes: &[u64], used_bits: u32, bits: u32) {
    let word = used_bits as usize / 64;
    let end = used_bits % 64 + bits;
    let rows = records.iter_mut().zip(codes);
    if end <= 64 {
        rows.for_each(|(record, code)| record[word] |= code << (64 - end));
    } else {
        rows.for_each(|(record, code)| {
            record[word] |= code >> (end - 64);
            record[word + 1] |= code << (128 - end);
        });
    }
}
