//! Finds the files of scans that refer to `folder_time` in tables where it is a hidden column.

use flightcache_proto::{Result, ScanRequest};
use flightcache_table::{FOLDER_TIME, Wanted};

use super::files::{FileSearch, Files, bare_limit};
use super::open::OpenTable;

/// Returns whether a text or an encoded predicate contains `folder_time` anywhere, in any letter case.
pub fn mentions_folder_time(text: &[u8]) -> bool {
    text.windows(FOLDER_TIME.len()).any(|word| word.eq_ignore_ascii_case(FOLDER_TIME.as_bytes()))
}

impl OpenTable {
    /// See `Table::with_hidden_folder_time`.
    pub fn with_hidden_folder_time(&self) -> Option<Self> {
        Some(Self { table: self.table.with_hidden_folder_time()?, footers: self.footers.for_same_request() })
    }

    /// Like [`OpenTable::files`], with the hidden column. Returns `None` if the scan does not mention it, or the table lacks it.
    pub(crate) async fn files_with_folder_time(&self, request: &ScanRequest, search: FileSearch) -> Result<Option<Files>> {
        let texts = request.columns.iter().flatten().chain(&request.filter).map(String::as_bytes);
        let is_mentioned = texts.chain(request.predicate.as_deref()).any(mentions_folder_time);
        let Some(table) = is_mentioned.then(|| self.table.with_hidden_folder_time()).flatten() else { return Ok(None) };
        let filter = self.filter(request, search.asked_at_us);
        let wanted = Wanted { names_columns: !search.needs_all_columns, ..search.wanted(&filter) };
        let snapshot = match table.partial_directory() {
            Some(directory) => directory.snapshot(wanted, &self.footers).await?,
            None => table.snapshot(wanted, &self.footers).await?,
        };
        // The files have their own column of that name, which takes precedence.
        if !snapshot.header().partitions.iter().any(|name| name == FOLDER_TIME) {
            return Ok(None);
        }
        Files::read(snapshot, Some(table.definition()), bare_limit(request), search.is_lenient, &self.footers).await.map(Some)
    }
}
