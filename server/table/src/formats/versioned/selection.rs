//! Collects the files of a table state that a scan needs.

use flightcache_object::MAX_OBJECTS;
use flightcache_proto::{Error, ErrorKind, Result};
use xxhash_rust::xxh3::xxh3_128;

use crate::snapshot::DataFile;

/// The row counts that metadata states for a file.
#[derive(Clone, Copy)]
pub(crate) struct StatedRows {
    /// Number of rows in the file, including deleted rows.
    pub(crate) stored: Option<u64>,
    pub(crate) max_deleted: u64,
    /// Whether exactly `max_deleted` rows are deleted.
    pub(crate) is_exact: bool,
}

/// Receives the files of a table state that may have matching rows.
pub(crate) trait Selection: Send {
    fn push(&mut self, file: DataFile, rows: StatedRows) -> Result<()>;

    /// Returns whether the selection needs no more files.
    fn is_full(&self) -> bool;
}

/// Collects the files of a scan.
pub(super) struct ScannedFiles {
    pub(super) files: Vec<DataFile>,
    /// Number of rows that are still needed to reach the scan's row limit. It is set only if it does not matter which rows are
    /// returned.
    pub(super) missing_rows: Option<u64>,
}

impl Selection for ScannedFiles {
    fn push(&mut self, file: DataFile, rows: StatedRows) -> Result<()> {
        check_room(self.files.len())?;
        self.files.push(file);
        let live_rows = rows.stored.unwrap_or_default().saturating_sub(rows.max_deleted);
        self.missing_rows = self.missing_rows.map(|rows| rows.saturating_sub(live_rows));
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.missing_rows == Some(0)
    }
}

/// Fails if a request that already holds `files` files may not add another file.
pub(super) fn check_room(files: usize) -> Result<()> {
    if files < MAX_OBJECTS {
        return Ok(());
    }
    let message = format!("a scan of more than {MAX_OBJECTS} files of one table; filter by its partition columns");
    Err(Error::new(ErrorKind::ResourceExhausted, message))
}

/// Returns a hash that represents a file's URL in indexes. With 128 bits, collisions are negligible.
pub(crate) fn path_hash(url: &str) -> [u8; 16] {
    xxh3_128(url.as_bytes()).to_le_bytes()
}
