//! Copies rows of arrays by index. Unlike Arrow's kernels, these functions prefetch the upcoming rows.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray as _, BooleanArray, PrimitiveArray, StringArray, UInt32Array, downcast_primitive, new_null_array,
};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use flightcache_piece::vectorized;
use prefetch_index::prefetch_index;

use super::texts;
use crate::NONE;

/// Prefetch distance, in rows.
pub(crate) const PREFETCH_ROWS: usize = 32;
/// Number of values up to which an array is assumed to be in the CPU caches, so that prefetching would only cost time.
const CACHED_VALUES: usize = 128 << 10;

/// Number of adjacent rows that are aggregated as a whole if they belong to one group. Their mask fills one word.
pub(crate) const BLOCK_ROWS: usize = 64;

/// Returns the first value of `block`, if all others equal it.
#[inline]
pub(crate) fn only_value<T: Copy + Eq>(block: &[T]) -> Option<T> {
    let [first, .., last] = *block else { return None };
    (first == last && first == block[1] && block[1..] == block[..block.len() - 1]).then_some(first)
}

/// Converts row indices to an Arrow array in which [`NONE`] becomes NULL.
pub fn indices(mut rows: Vec<u32>) -> UInt32Array {
    if !rows.contains(&NONE) {
        return rows.into();
    }
    let nulls = NullBuffer::new(BooleanBuffer::collect_bool(rows.len(), |at| rows[at] != NONE));
    for row in &mut rows {
        *row *= u32::from(*row != NONE);
    }
    UInt32Array::new(rows.into(), Some(nulls))
}

/// Overwrites the values of the rows that are NULL.
pub fn fill_nulls<T: Copy>(values: &mut [T], nulls: Option<&NullBuffer>, value: T) {
    if let Some(nulls) = nulls.filter(|nulls| nulls.null_count() > 0) {
        (!nulls.inner()).set_indices().for_each(|row| values[row] = value);
    }
}

/// Returns a mask of the rows for whose two values `test` holds.
#[inline]
pub fn mask_of<A: Copy, B: Copy>(first: &[A], second: &[B], test: impl Fn(A, B) -> bool) -> BooleanBuffer {
    let mut words = vec![0_u64; first.len().div_ceil(64)];
    vectorized(
        #[inline(always)]
        || {
            for (word, (first, second)) in words.iter_mut().zip(first.chunks(64).zip(second.chunks(64))) {
                let mut flags = [0_u8; 64];
                for (flag, (&a, &b)) in flags.iter_mut().zip(first.iter().zip(second)) {
                    *flag = u8::from(test(a, b));
                }
                // The multiplication collects the lowest bit of each of the eight bytes into the top byte of the product.
                for (at, eight) in flags.as_chunks::<8>().0.iter().enumerate() {
                    *word |= (u64::from_le_bytes(*eight).wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * at);
                }
            }
        },
    );
    BooleanBuffer::new(words.into(), 0, first.len())
}

pub fn slices(columns: &[ArrayRef], rows: &Range<usize>) -> Vec<ArrayRef> {
    columns.iter().map(|column| column.slice(rows.start, rows.len())).collect()
}

/// Copies the given rows. A NULL in `rows` yields NULL, even if `values` is empty.
pub fn take(values: &ArrayRef, rows: &UInt32Array) -> Result<ArrayRef> {
    if values.is_empty() {
        return Ok(new_null_array(values.data_type(), rows.len()));
    }
    let numbers: &[u32] = rows.values();
    if let (Some(strings), Some(nulls)) = (values.as_string_opt::<i32>().filter(|_| values.null_count() == 0), rows.nulls()) {
        let empty = StringArray::from(vec![""]);
        let place = |(&row, is_valid): (&u32, bool)| [(&empty, 0), (strings, row as usize)][usize::from(is_valid)];
        if let Some(taken) = texts::gather(numbers.iter().zip(nulls).map(place), Some(nulls.clone())) {
            return Ok(taken);
        }
    }
    let is_faster = rows.null_count() == 0 && (values.len() > CACHED_VALUES || values.data_type().is_string());
    let taken = is_faster.then(|| gather(&[&**values], rows.len(), |at| (0, numbers[at] as usize)));
    Ok(taken.flatten().map_or_else(|| compute::take(values, rows, None), Ok)?)
}

/// Copies the given rows into one array. Each row is a pair of an index into `arrays` and a row index within that array.
pub fn interleave(arrays: &[&dyn Array], rows: &[(usize, usize)]) -> Result<ArrayRef> {
    Ok(gather(arrays, rows.len(), |at| rows[at]).map_or_else(|| compute::interleave(arrays, rows), Ok)?)
}

/// Builds an array of `rows` rows, where `place` maps each output row to its source array and row. Returns `None` if the caller
/// should use Arrow's kernel instead.
fn gather(arrays: &[&dyn Array], rows: usize, place: impl Fn(usize) -> (usize, usize) + Copy) -> Option<ArrayRef> {
    let nulls = || {
        let masks: Vec<Option<&NullBuffer>> =
            arrays.iter().map(|array| array.nulls().filter(|nulls| nulls.null_count() > 0)).collect();
        let is_valid = |(array, row): (usize, usize)| masks[array].is_none_or(|nulls| nulls.is_valid(row));
        masks.iter().any(Option::is_some).then(|| BooleanBuffer::collect_bool(rows, |at| is_valid(place(at))).into())
    };
    macro_rules! of_type {
        ($type:ty) => {{
            let values: Vec<&[_]> = arrays.iter().map(|&array| &array.as_primitive::<$type>().values()[..]).collect();
            let gathered = PrimitiveArray::<$type>::new(fixed(&values, rows, place).into(), nulls());
            Some(Arc::new(gathered.with_data_type(arrays[0].data_type().clone())))
        }};
    }
    downcast_primitive! {
        arrays[0].data_type() => (of_type),
        DataType::Boolean => {
            let flags: Vec<&BooleanBuffer> = arrays.iter().map(|&array| array.as_boolean().values()).collect();
            let flag = |(array, row): (usize, usize)| flags[array].value(row);
            Some(Arc::new(BooleanArray::new(BooleanBuffer::collect_bool(rows, |at| flag(place(at))), nulls())))
        }
        DataType::Utf8 => {
            let strings: Vec<&StringArray> = arrays.iter().map(|&array| array.as_string()).collect();
            texts::gather((0..rows).map(place).map(|(array, row)| (strings[array], row)), nulls())
        }
        _ => None,
    }
}

fn fixed<T: Copy>(arrays: &[&[T]], rows: usize, place: impl Fn(usize) -> (usize, usize)) -> Vec<T> {
    let value = |at: usize| {
        let (array, row) = place((at + PREFETCH_ROWS).min(rows - 1));
        prefetch_index(arrays[array], row);
        let (array, row) = place(at);
        arrays[array][row]
    };
    (0..rows).map(value).collect()
}
