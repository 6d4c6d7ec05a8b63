//! Makes deep copies of record batches for caching. Without a copy, a single string view or dictionary key could keep a whole
//! column chunk in memory.

use arrow::array::{Array as _, ArrayData, RecordBatch, RecordBatchOptions, make_array};
use flightcache_piece::{copy, held_bytes};

/// Approximate bytes that an array takes in addition to its buffers' contents: the headers of the array and of its buffers.
const ARRAY_OVERHEAD_BYTES: usize = 256;

/// Returns a copy that shares no buffer with `batch`, and its size in bytes. Returns `None` if a column cannot be copied.
pub fn compacted(batch: &RecordBatch) -> Option<(RecordBatch, u64)> {
    let mut columns = Vec::with_capacity(batch.num_columns());
    let mut arrays = 0;
    for column in batch.columns() {
        let data = copy(&column.to_data()).ok()?;
        arrays += count_arrays(&data);
        let mut column = make_array(data);
        column.shrink_to_fit();
        columns.push(column);
    }
    let bytes = held_bytes(&columns) + arrays * ARRAY_OVERHEAD_BYTES;
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    Some((RecordBatch::try_new_with_options(batch.schema(), columns, &options).ok()?, bytes as u64))
}

fn count_arrays(data: &ArrayData) -> usize {
    1 + data.child_data().iter().map(count_arrays).sum::<usize>()
}
