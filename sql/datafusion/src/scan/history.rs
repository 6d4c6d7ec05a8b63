//! Records how many bytes scans have returned for each row that they read.

use parking_lot::{Mutex, MutexGuard};

/// Number of slots in the history of scan output sizes. A new entry replaces any earlier entry that hashes to the same slot.
const SLOTS: usize = 4 << 10;

/// The output sizes of recent scans. Scans that differ only in their filter constants share an entry.
///
/// All memory is allocated up front, so using the history is safe on threads whose allocations count against a statement's
/// limit.
#[derive(Debug)]
pub struct ScanHistory(Box<[Mutex<ScanShapeTotals>]>);

/// Total rows read and bytes returned by scans that differ only in their filter constants. The enclosing lock guards only these
/// fields.
#[derive(Debug, Default)]
struct ScanShapeTotals {
    shape: u64,
    rows_read: f64,
    bytes_returned: f64,
}

impl Default for ScanHistory {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Mutex::default()).collect())
    }
}

impl ScanHistory {
    fn slot(&self, shape: u64) -> MutexGuard<'_, ScanShapeTotals> {
        self.0[shape as usize % SLOTS].lock()
    }

    /// Records a request that was read to its end.
    pub(crate) fn record(&self, shape: u64, rows_read: u64, bytes_returned: usize) {
        let mut totals = self.slot(shape);
        if totals.shape != shape {
            *totals = ScanShapeTotals { shape, ..ScanShapeTotals::default() };
        }
        totals.rows_read += rows_read as f64;
        totals.bytes_returned += bytes_returned as f64;
    }

    /// Returns the mean output bytes per row read for earlier scans with the hash `shape`. Each call halves the weight of the
    /// scans recorded so far.
    pub(crate) fn bytes_per_row(&self, shape: u64) -> Option<f64> {
        let mut totals = Some(self.slot(shape)).filter(|totals| totals.shape == shape && totals.rows_read > 0.0)?;
        let ratio = totals.bytes_returned / totals.rows_read;
        totals.rows_read = (totals.rows_read / 2.0).max(1.0);
        totals.bytes_returned = ratio * totals.rows_read;
        Some(ratio)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_runs_outweigh_earlier_runs() {
        let history = ScanHistory::default();
        assert_eq!(history.bytes_per_row(7), None);
        history.record(7, 1_000, 0);
        assert_eq!(history.bytes_per_row(7), Some(0.0));
        history.record(7, 1_000, 9_000);
        assert_eq!(history.bytes_per_row(7), Some(6.0));
        assert!((0..2_000).all(|_| history.bytes_per_row(7) == Some(6.0)), "look-ups without a run change nothing");
        history.record(7 + SLOTS as u64, 1, 1);
        assert_eq!(history.bytes_per_row(7), None);
    }
}
