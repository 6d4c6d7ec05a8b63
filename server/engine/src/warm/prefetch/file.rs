//! `scans.json` in the data directory. Each write replaces the whole file, and only the server's user may read it.
//!
//! The file holds only hints, so one that cannot be read is ignored, and one that cannot be updated is deleted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::history::{Removals, TableRecord};

pub(super) const FORMAT: u32 = 1;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) format: u32,
    /// Number of nodes when a table was last used.
    pub(super) nodes: usize,
    /// Each table with this node's credit for its checks.
    pub(super) tables: Vec<(TableRecord, i64)>,
    pub(super) removals: Removals,
    /// The id of each table's last known state, by its definition.
    #[serde(default)]
    pub(super) states: BTreeMap<String, u64>,
}

/// All methods perform blocking I/O.
pub(super) struct ScanFile {
    path: PathBuf,
    is_failing: bool,
}

impl ScanFile {
    pub(super) fn open(directory: &Path) -> (Self, Stored) {
        let path = directory.join("scans.json");
        // The parser's message is not logged, because it may quote a filter.
        let parse = |bytes: Vec<u8>| serde_json::from_slice::<Stored>(&bytes).ok().filter(|stored| stored.format == FORMAT);
        let stored = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Stored::default(),
            read => read.ok().and_then(parse).unwrap_or_else(|| {
                flightcache_base::log!(warn, path = %path.display(), "the remembered scans are unreadable, and will be learned again");
                Stored::default()
            }),
        };
        (Self { path, is_failing: false }, stored)
    }

    pub(super) fn store(&mut self, stored: &Stored) {
        let next = self.path.with_extension("json.new");
        let is_empty = stored.tables.is_empty() && stored.removals.is_empty();
        let write = || flightcache_base::private_files::replace(&self.path, &serde_json::to_vec(stored)?).map(drop);
        let error = if is_empty { None } else { write().err() };
        if is_empty || error.is_some() {
            let _absent = [&self.path, &next].map(fs::remove_file);
        }
        if !std::mem::replace(&mut self.is_failing, error.is_some())
            && let Some(error) = error
        {
            flightcache_base::log!(warn, path = %self.path.display(), %error, "the remembered scans cannot be stored");
        }
    }
}
