//! The files of a state that a scan needs.

use flightcache_object::MAX_OBJECTS;
use flightcache_proto::{Error, ErrorKind, Result};
use xxhash_rust::xxh3::xxh3_128;

use crate::DataFile;

/// Collects the files of a scan.
pub(crate) struct Selection {
    files: Vec<DataFile>,
    /// How many more rows are needed, if any rows will do.
    missing_rows: Option<u64>,
}

impl Selection {
    pub(super) fn new(rows: Option<u64>) -> Self {
        Self { files: Vec::new(), missing_rows: rows }
    }

    /// Adds a file that has at least `live_rows` rows that are not deleted.
    pub(crate) fn push(&mut self, file: DataFile, live_rows: u64) -> Result<()> {
        if self.files.len() == MAX_OBJECTS {
            let message = format!("a scan of more than {MAX_OBJECTS} files of one table; filter by its partition columns");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.files.push(file);
        self.missing_rows = self.missing_rows.map(|rows| rows.saturating_sub(live_rows));
        Ok(())
    }

    /// Whether the files have all the rows that are wanted.
    pub(crate) fn is_full(&self) -> bool {
        self.missing_rows == Some(0)
    }

    pub(super) fn into_files(self) -> Vec<DataFile> {
        self.files
    }
}

/// Stands for a file's URL in indexes. It is long enough that no two collide.
pub(crate) fn path_hash(url: &str) -> [u8; 16] {
    xxh3_128(url.as_bytes()).to_le_bytes()
}
