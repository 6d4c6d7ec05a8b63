//! Computes a function once for each distinct value of an array that has no dictionary.
//!
//! 1. A [`KeyTable`] numbers the values of each batch. It looks up a run only once, and does not hash integers in a narrow range.
//! 2. The function runs for the values that are new. It sees only values that occur in a row, which may include NULL.
//! 3. If most values are new, the look-ups cost more than they save. The cache then forgets its values, and declines batches for a
//!    while.

use std::slice::from_ref;

use arrow::array::{Array, ArrayRef, UInt32Array};
use arrow::compute::concat;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use flightcache_piece::{compact, held_bytes};

use crate::arrays::{interleave, take};
use crate::keys::KeyTable;

/// Size of the cached values and results at which the cache starts again, in bytes.
const MAX_BYTES: usize = 2 << 20;
/// Number of rows from which on the cache judges whether values repeat.
const PROBE_ROWS: usize = 4 << 10;
/// Number of rows that the cache declines for each row that it has looked up in vain.
const DECLINED_PER_ROW: usize = 64;
/// Number of batches after which the arrays of results are joined. Joining them for each new value would copy too much.
const BATCHES_PER_JOIN: usize = 8;

/// The results of one deterministic function for the values seen so far.
#[derive(Default)]
pub struct ValueCache {
    values: Option<KeyTable>,
    /// The results in the order of the values' numbers, with one array for each batch that had new values.
    results: Vec<ArrayRef>,
    /// The array and the row of each value's result.
    places: Vec<(usize, usize)>,
    result_bytes: usize,
    rows: usize,
    batches: usize,
    rows_to_decline: usize,
}

type Function<'a> = &'a dyn Fn(ArrayRef) -> Result<ArrayRef>;

impl ValueCache {
    /// Returns whether values of this type can be looked up. Floats cannot, because equal floats may have different results.
    pub fn supports(data_type: &DataType) -> bool {
        KeyTable::supports(from_ref(data_type))
    }

    /// Returns `function(values)`. After an error, the caller must drop the cache.
    pub fn evaluate(&mut self, values: &ArrayRef, function: Function<'_>) -> Result<ArrayRef> {
        let Some(numbers) = self.add(values, usize::MAX, function)? else { return function(values.clone()) };
        if self.results.len() == 1 || self.batches.is_multiple_of(BATCHES_PER_JOIN) {
            return take(&self.joined()?, &numbers.into());
        }
        interleave(&self.arrays(), &numbers.into_iter().map(|number| self.places[number as usize]).collect::<Vec<_>>())
    }

    /// Returns the codes and the entries of a dictionary for `values`, unless it would have more than `max_entries`. The entries
    /// remain the same array until a new value appears.
    pub fn dictionary(&mut self, values: &ArrayRef, max_entries: usize) -> Result<Option<(Vec<u32>, ArrayRef)>> {
        self.add(values, max_entries, &Ok)?.map(|codes| Ok((codes, self.joined()?))).transpose()
    }

    /// Returns the number of each row's value, and computes the results of new values. Returns `None` to decline the batch.
    fn add(&mut self, values: &ArrayRef, max_values: usize, function: Function<'_>) -> Result<Option<Vec<u32>>> {
        if self.result_bytes + self.values.as_ref().map_or(0, KeyTable::bytes) > MAX_BYTES {
            self.restart(self.places.len() > self.rows / 3);
        }
        if self.rows_to_decline > 0 || values.is_empty() {
            self.rows_to_decline = self.rows_to_decline.saturating_sub(values.len());
            return Ok(None);
        }
        self.batches += 1;
        let table = self.values.get_or_insert_with(|| KeyTable::new(from_ref(values.data_type())));
        let mut numbers = Vec::with_capacity(values.len());
        while numbers.len() < values.len() {
            let rows = PROBE_ROWS.min(values.len() - numbers.len());
            numbers.extend(table.add(&[values.slice(numbers.len(), rows)])?);
            self.rows += rows;
            if table.len() > max_values || (self.rows >= PROBE_ROWS && table.len() > self.rows / 10 * 9) {
                self.restart(true);
                return Ok(None);
            }
        }
        let known = self.places.len();
        if table.len() > known {
            let mut rows = vec![0; table.len() - known];
            for (row, &number) in (0..).zip(&numbers).filter(|(_, number)| **number as usize >= known) {
                rows[number as usize - known] = row;
            }
            let results = compact(function(take(values, &UInt32Array::from(rows))?)?);
            self.places.extend((0..results.len()).map(|row| (self.results.len(), row)));
            self.result_bytes += held_bytes(from_ref(&results)) + size_of_val(&self.places[known..]);
            self.results.push(results);
        }
        Ok(Some(numbers))
    }

    fn restart(&mut self, was_in_vain: bool) {
        *self = Self { rows_to_decline: usize::from(was_in_vain) * self.rows * DECLINED_PER_ROW, ..Self::default() };
    }

    fn arrays(&self) -> Vec<&dyn Array> {
        self.results.iter().map(AsRef::as_ref).collect()
    }

    fn joined(&mut self) -> Result<ArrayRef> {
        if self.results.len() > 1 {
            self.results = vec![concat(&self.arrays())?];
            self.places = (0..self.places.len()).map(|row| (0, row)).collect();
        }
        Ok(self.results[0].clone())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use arrow::array::{AsArray as _, Int64Array, StringArray};
    use arrow::datatypes::Int64Type;

    use super::*;

    /// Checks the results of 100 batches of 1,000 rows. Returns the number of values that were computed, and the cache.
    fn computed(width: usize, value: fn(i64) -> Option<i64>) -> (usize, ValueCache) {
        let texts = |values: &ArrayRef| -> ArrayRef {
            let text = |value: Option<i64>| (value != Some(3)).then(|| format!("{value:width$?}"));
            Arc::new(values.as_primitive::<Int64Type>().iter().map(text).collect::<StringArray>())
        };
        let count = Cell::new(0);
        let mut cache = ValueCache::default();
        for first in (0..100_000).step_by(1_000) {
            let values: ArrayRef = Arc::new((first..first + 1_000).map(value).collect::<Int64Array>());
            let found = cache.evaluate(&values, &|values| {
                count.set(count.get() + values.len());
                Ok(texts(&values))
            });
            assert_eq!(*found.unwrap(), *texts(&values));
            assert!(cache.result_bytes < 2 * MAX_BYTES);
        }
        (count.get(), cache)
    }

    #[test]
    fn each_value_and_null_are_computed_once() {
        assert_eq!(computed(1, |row| (row % 7 > 0).then_some(row % 300)).0, 301);
        assert_eq!(computed(1, |row| Some(row / 70)).0, 1_429);
    }

    #[test]
    fn values_that_do_not_repeat_are_not_kept() {
        let (count, cache) = computed(1, Some);
        assert_eq!(count, 100_000);
        assert!(cache.values.is_none());
    }

    #[test]
    fn a_full_cache_starts_again() {
        assert_eq!(computed(500, |row| Some(row / 10)).0, 10_000);
    }
}
