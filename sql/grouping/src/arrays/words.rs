//! Maps values to *words*: unsigned 64-bit integers that preserve the order of the values.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::SortOptions;
use arrow::datatypes::{ArrowNativeType, DataType};
use datafusion::common::Result;

use crate::arrays::{BLOCK_ROWS, Texts, fill_nulls, is_text, only_value};

const SIGN: u64 = 1 << 63;

/// Returns whether [`words`] supports `data_type`. Two different strings or `Decimal128`s may have the same word.
pub fn has_words(data_type: &DataType) -> bool {
    match data_type {
        DataType::Interval(_) | DataType::Decimal256(..) | DataType::Float16 => false,
        _ => data_type.is_primitive() || *data_type == DataType::Boolean || is_text(data_type),
    }
}

/// Returns whether different values of `array` are guaranteed to map to different `u64` sort keys (words).
pub fn has_distinct_words(array: &ArrayRef) -> bool {
    match array.data_type() {
        DataType::Decimal128(..) => array.to_data().buffer::<i128>(0).iter().all(|&value| i64::try_from(value).is_ok()),
        other => has_words(other) && !is_text(other),
    }
}

/// Returns an order-preserving `u64` (a word) for each row: if `a < b`, then `word(a) <= word(b)`. The word of a NULL is
/// arbitrary. The type must be a float, or [have words](has_words).
pub fn words(array: &ArrayRef) -> Result<Vec<u64>> {
    map_words(array, |word| word)
}

/// Maps each row to its order-preserving [`u64`](words) and applies `f` to it, in a single loop.
pub fn map_words<R>(array: &ArrayRef, mut f: impl FnMut(u64) -> R) -> Result<Vec<R>> {
    fn map<T: ArrowNativeType, R>(array: &ArrayRef, mut f: impl FnMut(u64) -> R, word: impl Fn(T) -> u64) -> Vec<R> {
        array.to_data().buffer::<T>(0)[..array.len()].iter().map(move |&value| f(word(value))).collect()
    }
    let signed = |value: i64| value as u64 ^ SIGN;
    // Floats follow the total order of IEEE 754, as in Arrow.
    let float = |bits: u64| bits ^ ((bits as i64 >> 63) as u64 | SIGN);
    let data_type = array.data_type();
    Ok(match (data_type, data_type.primitive_width()) {
        (DataType::Boolean, _) => array.as_boolean().values().iter().map(u64::from).map(f).collect(),
        (DataType::Float16, _) => map(array, f, |bits: u16| float(u64::from(bits) << 48) >> 48),
        (DataType::Float32, _) => map(array, f, |bits: u32| float(u64::from(bits) << 32) >> 32),
        (DataType::Float64, _) => map(array, f, float),
        (DataType::UInt8, _) => map::<u8, R>(array, f, u64::from),
        (DataType::UInt16, _) => map::<u16, R>(array, f, u64::from),
        (DataType::UInt32, _) => map::<u32, R>(array, f, u64::from),
        (DataType::UInt64, _) => map::<u64, R>(array, f, u64::from),
        (_, Some(1)) => map(array, f, |value: i8| signed(value.into())),
        (_, Some(2)) => map(array, f, |value: i16| signed(value.into())),
        (_, Some(4)) => map(array, f, |value: i32| signed(value.into())),
        (_, Some(8)) => map(array, f, signed),
        (_, Some(_)) => map(array, f, |value: i128| signed(value.clamp(i64::MIN.into(), i64::MAX.into()) as i64)),
        (_, None) => {
            let texts = Texts::of(array)?;
            (0..array.len()).map(|row| f(first_word(texts.value(row)))).collect()
        }
    })
}

/// Returns a `u64` for each row, such that a row with a smaller value sorts earlier under `options`.
pub fn ordered_words(array: &ArrayRef, options: SortOptions) -> Result<Vec<u64>> {
    let inversion = if options.descending { u64::MAX } else { 0 };
    let mut words = map_words(array, move |word| word ^ inversion)?;
    fill_nulls(&mut words, array.nulls(), if options.nulls_first { 0 } else { u64::MAX });
    Ok(words)
}

/// Returns the least and the greatest word of the rows that are not NULL, or `None` if there is no such row.
pub fn bounds(words: &[u64], nulls: Option<&NullBuffer>) -> Option<(u64, u64)> {
    let widen = |(least, greatest): (u64, u64), word: u64| (least.min(word), greatest.max(word));
    let (least, greatest) = match nulls {
        Some(nulls) => nulls.valid_indices().map(|row| words[row]).fold((u64::MAX, 0), widen),
        None => words.iter().copied().fold((u64::MAX, 0), widen),
    };
    (least <= greatest).then_some((least, greatest))
}

/// Updates each group's minimum in `least` with the rows' `words`, and returns a mask of the rows that equal their group's new
/// minimum. `index` converts a row's group to a position in `least`.
pub fn lower_least<G: Copy + Eq>(least: &mut [u64], groups: &[G], index: impl Fn(G) -> usize, words: &[u64]) -> BooleanBuffer {
    let blocks = || groups.chunks(BLOCK_ROWS).zip(words.chunks(BLOCK_ROWS));
    let mut lower = |group: G, word: u64| least[index(group)] = least[index(group)].min(word);
    // If all rows of a block are in one group, record the block's minimum. The second pass skips the block if that exceeds the
    // group's minimum. A block with several groups keeps the value 0, so it is never skipped.
    let mut of_blocks = vec![0; blocks().len()];
    for ((groups, words), of_block) in blocks().zip(&mut of_blocks) {
        if let Some(group) = only_value(groups) {
            *of_block = words.iter().copied().fold(u64::MAX, u64::min);
            lower(group, *of_block);
        } else {
            groups.iter().zip(words).for_each(|(&group, &word)| lower(group, word));
        }
    }
    let bits = |((groups, words), of_block): ((&[G], &[u64]), u64)| {
        if of_block > least[index(groups[0])] {
            return 0;
        }
        groups.iter().zip(words).rev().fold(0, |bits, (&group, &word)| bits << 1 | u64::from(word == least[index(group)]))
    };
    BooleanBuffer::new(blocks().zip(of_blocks).map(bits).collect::<Vec<u64>>().into(), 0, words.len())
}

/// Returns a word made of the first 7 bytes of a string, followed by its length capped at 8. Strings with the same word are
/// equal, unless the word's last byte is 8.
#[inline]
pub fn first_word(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(&first) => u64::from_be_bytes(first) & !0xFF | 8,
        None => bytes.iter().enumerate().fold(bytes.len() as u64, |word, (at, &byte)| word | u64::from(byte) << (56 - 8 * at)),
    }
}
