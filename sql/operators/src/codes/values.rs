//! Numbers the distinct rows of some columns of a join's build side.
//!
//! The columns often include the primary key of their table. As long as an integer column has no repeated value, all rows are
//! distinct, so they are only buffered, and their strings are not hashed. The first repeated value moves them into a hash table.

use std::slice::from_ref;

use arrow::array::ArrayRef;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use flightcache_grouping::arrays::interleave;
use flightcache_grouping::keys::KeyTable;
use flightcache_size::{compact, held_bytes};

pub(super) struct NumberedRows {
    /// The distinct values of `unique_column` if there is such a column, and otherwise the distinct rows.
    table: KeyTable,
    unique_column: Option<usize>,
    /// The rows seen so far, as batches paired with the number of their first row. Used only while `unique_column` has no
    /// duplicates, which proves that all rows are distinct.
    batches: Vec<(u32, Vec<ArrayRef>)>,
    batch_bytes: usize,
    types: Vec<DataType>,
}

impl NumberedRows {
    pub(super) fn new(types: &[DataType]) -> Self {
        let unique_column = types.iter().position(DataType::is_integer);
        let table = KeyTable::new(unique_column.map_or(types, |at| from_ref(&types[at])));
        Self { table, unique_column, batches: Vec::new(), batch_bytes: 0, types: types.to_vec() }
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.table.bytes() + self.batch_bytes
    }

    /// Adds the rows of `columns`, and returns the id assigned to each row. Equal rows get the same id.
    pub(super) fn add(&mut self, columns: &[ArrayRef]) -> Result<Vec<u32>> {
        if let Some(at) = self.unique_column {
            let first = self.len();
            let numbers = self.table.add(from_ref(&columns[at]))?;
            if self.len() == first + numbers.len() {
                let columns: Vec<_> = columns.iter().cloned().map(compact).collect();
                self.batch_bytes += held_bytes(&columns);
                self.batches.push((first as u32, columns));
                return Ok(numbers);
            }
            // The column has a duplicate, so move the buffered rows into a hash table of whole rows. They keep their ids,
            // because they are distinct and the table assigns ids in insertion order.
            self.table = KeyTable::new(&self.types);
            self.unique_column = None;
            self.batch_bytes = 0;
            for (_, batch) in std::mem::take(&mut self.batches) {
                self.table.add(&batch)?;
            }
        }
        self.table.add(columns)
    }

    /// Returns the rows with the given numbers.
    pub(super) fn take(&self, numbers: &[u32]) -> Result<Vec<ArrayRef>> {
        if self.batches.is_empty() {
            return self.table.take(numbers);
        }
        let place = |&number: &u32| {
            let batch = self.batches.partition_point(|(first, _)| *first <= number) - 1;
            (batch, (number - self.batches[batch].0) as usize)
        };
        let places: Vec<_> = numbers.iter().map(place).collect();
        let column = |at: usize| interleave(&self.batches.iter().map(|(_, batch)| &*batch[at]).collect::<Vec<_>>(), &places);
        (0..self.types.len()).map(column).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Int32Array, LargeStringArray};

    use super::*;

    fn columns(names: &[&str], ids: &[i32]) -> Vec<ArrayRef> {
        vec![Arc::new(LargeStringArray::from(names.to_vec())), Arc::new(Int32Array::from(ids.to_vec()))]
    }

    #[test]
    fn rows_keep_their_numbers_when_an_id_repeats() {
        let mut rows = NumberedRows::new(&[DataType::LargeUtf8, DataType::Int32]);
        assert_eq!(rows.add(&columns(&["a", "a"], &[7, 5])).unwrap(), [0, 1]);
        assert!(rows.add(&columns(&[], &[])).unwrap().is_empty());
        assert_eq!(rows.add(&columns(&["b"], &[9])).unwrap(), [2]);
        assert_eq!(rows.unique_column, Some(1));
        assert_eq!(rows.take(&[2, 0]).unwrap(), columns(&["b", "a"], &[9, 7]));
        assert_eq!(rows.add(&columns(&["c", "c", "a"], &[1, 9, 5])).unwrap(), [3, 4, 1]);
        assert_eq!(rows.take(&[4, 2]).unwrap(), columns(&["c", "b"], &[9, 9]));
    }
}
