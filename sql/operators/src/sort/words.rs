//! Maps values to *words*: unsigned 64-bit integers that preserve the order of the values.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::buffer::NullBuffer;
use arrow::compute::SortOptions;
use arrow::datatypes::{ArrowNativeType, DataType};
use datafusion::common::Result;

use crate::gather::fill_nulls;
use crate::texts::{Texts, is_text};

const SIGN: u64 = 1 << 63;

/// Returns whether [`words`] supports `data_type`. Two different strings or `Decimal128`s may have the same word.
pub(crate) fn has_words(data_type: &DataType) -> bool {
    match data_type {
        DataType::Interval(_) | DataType::Decimal256(..) | DataType::Float16 => false,
        _ => data_type.is_primitive() || *data_type == DataType::Boolean || is_text(data_type),
    }
}

/// Returns whether different values of `array` are guaranteed to have different words.
pub(crate) fn has_distinct_words(array: &ArrayRef) -> bool {
    match array.data_type() {
        DataType::Decimal128(..) => array.to_data().buffer::<i128>(0).iter().all(|&value| i64::try_from(value).is_ok()),
        other => has_words(other) && !is_text(other),
    }
}

/// Returns an order-preserving word for each row: if `a < b`, then `word(a) <= word(b)`. The word of a NULL is arbitrary. The
/// type must [have words](has_words).
pub(crate) fn words(array: &ArrayRef) -> Result<Vec<u64>> {
    fn map<T: ArrowNativeType>(array: &ArrayRef, word: impl Fn(T) -> u64) -> Vec<u64> {
        array.to_data().buffer::<T>(0)[..array.len()].iter().map(|&value| word(value)).collect()
    }
    let signed = |value: i64| value as u64 ^ SIGN;
    // Floats follow the total order of IEEE 754, as in Arrow.
    let float = |bits: u64| bits ^ ((bits as i64 >> 63) as u64 | SIGN);
    let data_type = array.data_type();
    Ok(match (data_type, data_type.primitive_width()) {
        (DataType::Boolean, _) => array.as_boolean().values().iter().map(u64::from).collect(),
        (DataType::Float32, _) => map(array, |bits: u32| float(u64::from(bits) << 32) >> 32),
        (DataType::Float64, _) => map(array, float),
        (DataType::UInt8, _) => map::<u8>(array, u64::from),
        (DataType::UInt16, _) => map::<u16>(array, u64::from),
        (DataType::UInt32, _) => map::<u32>(array, u64::from),
        (DataType::UInt64, _) => map::<u64>(array, u64::from),
        (_, Some(1)) => map(array, |value: i8| signed(value.into())),
        (_, Some(2)) => map(array, |value: i16| signed(value.into())),
        (_, Some(4)) => map(array, |value: i32| signed(value.into())),
        (_, Some(8)) => map(array, signed),
        (_, Some(_)) => map(array, |value: i128| signed(value.clamp(i64::MIN.into(), i64::MAX.into()) as i64)),
        (_, None) => {
            let texts = Texts::of(array)?;
            (0..array.len()).map(|row| first_word(texts.value(row))).collect()
        }
    })
}

/// Returns a word for each row, such that a row with a smaller word sorts earlier under `options`.
pub(crate) fn ordered_words(array: &ArrayRef, options: SortOptions) -> Result<Vec<u64>> {
    let mut words = words(array)?;
    if options.descending {
        for word in &mut words {
            *word = !*word;
        }
    }
    fill_nulls(&mut words, array.nulls(), if options.nulls_first { 0 } else { u64::MAX });
    Ok(words)
}

/// Returns the least and the greatest word of the rows that are not NULL, or `None` if there is no such row.
pub(crate) fn bounds(words: &[u64], nulls: Option<&NullBuffer>) -> Option<(u64, u64)> {
    let widen = |(least, greatest): (u64, u64), word: u64| (least.min(word), greatest.max(word));
    let (least, greatest) = match nulls {
        Some(nulls) => nulls.valid_indices().map(|row| words[row]).fold((u64::MAX, 0), widen),
        None => words.iter().copied().fold((u64::MAX, 0), widen),
    };
    (least <= greatest).then_some((least, greatest))
}

/// Lowers the least word of each row's group to the row's word.
#[inline]
pub(crate) fn lower_least(least: &mut [u64], groups: impl Iterator<Item = usize>, words: &[u64]) {
    groups.zip(words).for_each(|(group, &word)| least[group] = least[group].min(word));
}

/// Returns a word made of the first 7 bytes of a string, followed by its length capped at 8. Strings with the same word are
/// equal, unless the word's last byte is 8.
#[inline]
pub(super) fn first_word(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(&first) => u64::from_be_bytes(first) & !0xFF | 8,
        None => bytes.iter().enumerate().fold(bytes.len() as u64, |word, (at, &byte)| word | u64::from(byte) << (56 - 8 * at)),
    }
}
