//! Prints the list of scratch datasets for `flightcache stats`.

use bytesize::ByteSize;
use flightcache::Result;
use flightcache::text::printable;
use flightcache::write::{SCRATCH_ROOT, ScratchStats};

use crate::list::time;
use crate::table::table;
use crate::terminal::print_line;

/// Prints a table of the scratch datasets, or nothing if there are none.
pub(crate) fn print(scratch: Option<&ScratchStats>) -> Result<()> {
    let Some(scratch) = scratch.filter(|scratch| !scratch.datasets.is_empty()) else { return Ok(()) };
    let mut rows = table(&["dataset", "owner", "health", "expires", "redundancy", "rows", "size", "stored"], 4);
    for dataset in &scratch.datasets {
        rows.add_row(vec![
            printable(&dataset.url),
            printable(&dataset.owner),
            dataset.health.as_str().to_owned(),
            time(dataset.expires_ms as i64),
            dataset.redundancy.to_string(),
            dataset.rows.to_string(),
            ByteSize(dataset.size_bytes).to_string(),
            ByteSize(dataset.stored_bytes).to_string(),
        ]);
    }
    print_line(&rows.to_string())?;
    match scratch.dataset_count.saturating_sub(scratch.datasets.len() as u64) {
        0 => Ok(()),
        more => print_line(&format!("and {more} more: `flightcache ls {SCRATCH_ROOT}` lists them")),
    }
}
