//! Rows that a file still has and its table no longer does.

use std::ops::Range;
use std::sync::Arc;

use arrow::buffer::BooleanBuffer;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::future::BoxFuture;

/// A file with more rows cannot have deletes: its bitmap would take more than 256 MiB.
const MAX_ROWS: u64 = 1 << 31;

/// Finds the deleted rows of a file. It is asked only for files that a scan reads.
pub trait DeletedRowsSource: Send + Sync {
    /// The deleted rows of the file, which has so many rows in all.
    fn load(&self, rows: u64) -> BoxFuture<'_, Result<Arc<DeletedRows>>>;
}

/// The deleted rows of one file.
#[derive(Debug)]
pub struct DeletedRows {
    /// A bit for each row of the file, set where the row is still in the table.
    live: BooleanBuffer,
    live_rows: u64,
}

impl DeletedRows {
    /// The rows at these positions of a file of `rows` rows. Positions beyond its end delete nothing.
    pub fn at(positions: impl IntoIterator<Item = u64>, rows: u64) -> Self {
        let mut live = arrow::array::BooleanBufferBuilder::new(rows as usize);
        live.append_n(rows as usize, true);
        positions.into_iter().filter(|&position| position < rows).for_each(|position| live.set_bit(position as usize, false));
        let live = live.finish();
        Self { live_rows: live.count_set_bits() as u64, live }
    }

    /// Refuses a file that is too long for a bitmap.
    pub(super) fn check_rows(url: &str, rows: u64) -> Result<()> {
        if rows <= MAX_ROWS {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::ResourceExhausted,
            format!("{url}: it has {rows} rows; a file with deletes may have {MAX_ROWS}"),
        ))
    }

    /// For each row of a range of the file, whether it is still in the table.
    pub fn live(&self, rows: Range<u64>) -> BooleanBuffer {
        self.live.slice(rows.start as usize, (rows.end - rows.start) as usize)
    }

    pub fn live_rows(&self) -> u64 {
        self.live_rows
    }

    /// The positions in the file of rows that are numbered without the deleted ones. `rows` are ascending, distinct and fewer than
    /// [`DeletedRows::live_rows`].
    pub fn positions(&self, rows: &[u64]) -> Vec<u64> {
        let mut live = self.live.set_indices();
        let mut passed = 0;
        let position = |&row: &u64| live.nth((row - std::mem::replace(&mut passed, row + 1)) as usize).map(|at| at as u64);
        rows.iter().map_while(position).collect()
    }

    /// Bytes of memory that it takes.
    pub fn weight_bytes(&self) -> usize {
        self.live.inner().capacity()
    }
}
