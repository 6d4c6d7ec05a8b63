//! Tracks the smallest sort keys (mapped to `u64`) of each window partition, which determine the rows that can still be among the
//! top rows.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::Schema;
use datafusion::common::Result;
use flightcache_grouping::arrays::{lower_least, mask_of, ordered_words};
use flightcache_grouping::keys::KeyTable;

use super::TopRows;
use crate::MAX_ROWS;
use crate::compact_batches::own;

/// Filtering for the top k rows stops once `partitions * k` exceeds the number of rows seen by this much. The average window
/// partition then has fewer than k rows, so little can be dropped.
const SPARE_PLACES: usize = 1 << 20;

/// The smallest sort keys, mapped to `u64`, seen so far in each window partition.
pub(super) struct Leaders {
    rows: TopRows,
    /// The table that numbers the partitions, or `None` if all rows are in one partition.
    partitions: Option<KeyTable>,
    /// The smallest sort keys of each partition in ascending order, with `rows.places` entries per partition.
    words: Vec<u64>,
    seen_rows: usize,
}

/// Rows that may still be among the top rows, and the partition number of each row.
pub(super) struct Candidates {
    pub(super) batch: RecordBatch,
    pub(super) partitions: Vec<u32>,
}

impl Leaders {
    pub(super) fn new(rows: TopRows, schema: &Schema) -> Self {
        let partitions = rows.partition_types(schema).filter(|types| !types.is_empty()).map(|types| KeyTable::new(&types));
        Self { rows, partitions, words: Vec::new(), seen_rows: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.partitions.as_ref().map_or(0, KeyTable::bytes) + self.words.capacity() * size_of::<u64>()
    }

    pub(super) fn is_worthwhile(&self) -> bool {
        self.words.len() <= (self.seen_rows + SPARE_PLACES).min(MAX_ROWS)
    }

    /// Maps each row's sort key to a `u64`, such that a row with a smaller value sorts earlier.
    pub(super) fn words(&self, batch: &RecordBatch) -> Result<Vec<u64>> {
        ordered_words(batch.column(self.rows.key), self.rows.options)
    }

    pub(super) fn add(&mut self, batch: &RecordBatch) -> Result<Candidates> {
        let places = self.rows.places;
        let keys: Vec<ArrayRef> = self.rows.partition.iter().map(|&column| Arc::clone(batch.column(column))).collect();
        let mut partitions = self.partitions.as_mut().map_or_else(|| Ok(vec![0; batch.num_rows()]), |table| table.add(&keys))?;
        self.words.resize(self.partitions.as_ref().map_or(1, KeyTable::len) * places, u64::MAX);
        self.seen_rows += batch.num_rows();
        let words = self.words(batch)?;
        let leading = if places == 1 {
            lower_least(&mut self.words, &partitions, |partition| partition as usize, &words).into()
        } else {
            self.insert(&partitions, &words);
            self.leading(&partitions, &words)
        };
        // If most rows remain candidates, filtering would cost more in copying than it saves in memory.
        if leading.true_count() > batch.num_rows() / 2 {
            return Ok(Candidates { batch: own(batch)?, partitions });
        }
        partitions = leading.values().set_indices().map(|row| partitions[row]).collect();
        Ok(Candidates { batch: own(&filter_record_batch(batch, &leading)?)?, partitions })
    }

    /// Updates each window partition's list of smallest sort keys with the keys in `words`.
    fn insert(&mut self, partitions: &[u32], words: &[u64]) {
        let TopRows { places, is_dense, .. } = self.rows;
        // Visit only the rows that can still rank high enough. Finding them also loads their partitions' entries into the CPU
        // caches.
        for row in self.leading(partitions, words).values().set_indices() {
            let least = &mut self.words[partitions[row] as usize * places..][..places];
            let word = words[row];
            if word < least[places - 1] && !(is_dense && least.contains(&word)) {
                let mut place = places - 1;
                while place > 0 && least[place - 1] > word {
                    least[place] = least[place - 1];
                    place -= 1;
                }
                least[place] = word;
            }
        }
    }

    /// Returns a mask of the rows that can still be among the top k of their partition, because their sort key is at most the
    /// k-th smallest seen so far.
    pub(super) fn leading(&self, partitions: &[u32], words: &[u64]) -> BooleanArray {
        let places = self.rows.places;
        let last_places = self.words.get(places - 1..).unwrap_or_default();
        mask_of(partitions, words, |partition, word| word <= last_places[(partition as usize).wrapping_mul(places)]).into()
    }
}
