//! Rows that are deleted from a table but still present in one of its data files.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use arrow::buffer::BooleanBuffer;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::future::BoxFuture;
use parking_lot::Mutex;

/// Maximum number of rows in a file with deletes. The bitmap of a larger file would take more than 256 MiB.
const MAX_ROWS: u64 = 1 << 31;

/// Loads the deleted rows of one file. It is called only for files that a scan reads.
pub trait DeletedRowsSource: Send + Sync {
    /// Loads the deleted rows of the file. `rows` is the file's total number of rows.
    fn load(&self, rows: u64) -> BoxFuture<'_, Result<Arc<DeletedRows>>>;
}

/// The deleted rows of one file.
#[derive(Debug)]
pub struct DeletedRows {
    /// A bit for each row of the file, set where the row is still in the table.
    live: BooleanBuffer,
    /// The position of the first row that `live` describes. It is zero unless only one row group is described.
    first_row: u64,
    live_rows: u64,
    /// See [`DeletedRows::digest`]. The lock is held while a digest is computed.
    digests: Mutex<HashMap<Range<u64>, [u8; 32]>>,
}

impl DeletedRows {
    /// Marks the rows at `positions` as deleted, in a file of `rows` rows. Positions beyond the end of the file are ignored.
    pub fn at(positions: impl IntoIterator<Item = u64>, rows: u64) -> Self {
        Self::all_but(0, BooleanBuffer::new_set(rows as usize)).and(positions)
    }

    /// Returns these deleted rows of a whole file together with the rows at `positions`.
    pub(crate) fn and(&self, positions: impl IntoIterator<Item = u64>) -> Self {
        let mut live = arrow::array::BooleanBufferBuilder::new(self.live.len());
        live.append_buffer(&self.live);
        positions.into_iter().filter(|&at| at < self.live.len() as u64).for_each(|at| live.set_bit(at as usize, false));
        Self::all_but(0, live.finish())
    }

    /// Describes the rows from `first_row` on, of which only those in `live` are not deleted.
    pub fn all_but(first_row: u64, live: BooleanBuffer) -> Self {
        Self { live_rows: live.count_set_bits() as u64, live, first_row, digests: Mutex::default() }
    }

    /// Returns what `hash` gives for the live rows of a range. Each range is hashed only once.
    pub fn digest(&self, rows: Range<u64>, hash: impl FnOnce(BooleanBuffer) -> [u8; 32]) -> [u8; 32] {
        *self.digests.lock().entry(rows.clone()).or_insert_with(|| hash(self.live(rows)))
    }

    /// Fails if a file has too many rows for a bitmap of deleted rows.
    pub(crate) fn check_rows(url: &str, rows: u64) -> Result<()> {
        if rows <= MAX_ROWS {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::ResourceExhausted,
            format!("{url}: it has {rows} rows; a file with deletes may have {MAX_ROWS}"),
        ))
    }

    /// Returns one bit for each row in the range `rows` of the file. A bit is set if the row is not deleted.
    pub fn live(&self, rows: Range<u64>) -> BooleanBuffer {
        self.live.slice((rows.start - self.first_row) as usize, (rows.end - rows.start) as usize)
    }

    pub fn live_rows(&self) -> u64 {
        self.live_rows
    }

    /// Converts row numbers that skip the deleted rows into positions in the file. `rows` must be ascending, distinct and less
    /// than [`DeletedRows::live_rows`].
    pub fn positions(&self, rows: &[u64]) -> Vec<u64> {
        let mut live = self.live.set_indices();
        let mut passed = 0;
        let position = |&row: &u64| live.nth((row - std::mem::replace(&mut passed, row + 1)) as usize).map(|at| at as u64);
        rows.iter().map_while(position).collect()
    }

    /// Returns the memory size of the bitmap, in bytes.
    pub fn weight_bytes(&self) -> usize {
        self.live.inner().capacity()
    }
}
